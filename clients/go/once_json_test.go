package tenure

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf16"
	"unicode/utf8"
)

func TestGeneratedBodiesHaveTheCanonicalFormOfTheReference(t *testing.T) {
	t.Parallel()
	const bodies = 20_000
	accepted := 0

	for seed := range uint64(bodies) {
		body := bodyGenerator{rand.New(rand.NewPCG(seed, 0))}.body()
		original := bytes.Clone(body)

		got, ok := canonical(body, depthMax)

		wanted, hasForm := referenceCanonical(original)
		if ok != hasForm || ok && string(got) != wanted || !bytes.Equal(body, original) {
			t.Fatalf("seed %d: %q became %q (%v), not %q (%v)", seed, original, got, ok, wanted, hasForm)
		}
		if ok {
			accepted++
		}
	}

	if accepted < bodies/4 || accepted > bodies*3/4 {
		t.Fatalf("the bodies are one-sided: %d of %d have a canonical form", accepted, bodies)
	}
}

// bodyGenerator writes JSON, and nearly JSON, with the forms on which encoders disagree.
type bodyGenerator struct{ *rand.Rand }

var (
	edgeNumbers = strings.Fields(`0 -0 0.0 -0.0e5 10.0 1E2 1e+2 0.00001 0.000001 0.0000001 1e-7 1e-400 5e-324
		0.1 0.30000000000000004 999999999999999 9007199254740991 9007199254740991.5 9007199254740992
		9007199254740993 -9007199254740993.50 1e20 1e21 10e20 0.001E+24 123456789012345678901
		1234567890123456789012 1.7976931348623157e308 1.8e308 -1e999 1e0000000000000000000000020`)
	stringPieces = []string{"a", "b", "A", "1", "10", " ", "!", "#", "<", "/", "{", ",", "\x7f", "é", "\u2028",
		"\ue000", "\uffff", "\ufffd", "😀", `\"`, `\\`, `\/`, `\b`, `\f`, `\n`, `\r`, `\t`, `\u0000`, `\u001F`,
		`\u0061`, `\u0022`, `\u007f`, `\u00E9`, `\u2028`, `\uFFFD`, `\ud83d\ude00`, `\uD83D\uDE00`, `\\ud800`}
	flaws = []string{`\ud800`, `\udc00`, `\ude00\ud83d`, `\x`, "\xff", "\xed\xa0\x80", "\xc0\x80", "\ufeff", "\n",
		"\x00", "\u00a0", `"`, ",", ":", "[", "]", "{", "}", "0", "-", ".", "e", " 1", "null"}
)

func (g bodyGenerator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

func (g bodyGenerator) body() []byte {
	text := g.value(3)
	if g.IntN(10) == 0 {
		for range 96 + g.IntN(7) {
			text = fmt.Sprintf(g.pick(`[%s]`, `{"b":%s,"a":1}`), text)
		}
	}

	if g.IntN(3) == 0 {
		at := g.IntN(len(text) + 1)
		text = text[:at] + g.pick(g.pick(flaws...), "") + text[min(at+g.IntN(2), len(text)):]
	}
	return []byte(text)
}

func (g bodyGenerator) value(depth int) string {
	var text string
	switch kind := g.IntN(4 + 2*depth); {
	case kind < 2:
		text = g.number()
	case kind == 2:
		text = g.text()
	case kind == 3:
		text = g.pick("true", "false", "null", "[]", "{ }")
	case kind%2 == 0:
		text = "[" + g.repeat(5, ",", func() string { return g.value(depth - 1) }) + "]"
	case g.IntN(20) == 0: // the search for duplicates may depend on an object's size
		text = "{" + g.repeat(150, ",", func() string { return fmt.Sprintf(`"%d":1`, g.IntN(5000)) }) + "}"
	default:
		text = "{" + g.repeat(5, ",", func() string { return g.text() + g.space() + ":" + g.value(depth-1) }) + "}"
	}
	return g.space() + text + g.space()
}

func (g bodyGenerator) number() string {
	digits := func() string {
		return g.pick("0", "1", "9") + g.repeat(12, "", func() string { return g.pick("0", fmt.Sprint(g.IntN(10))) })
	}

	switch g.IntN(4) {
	case 0:
		return g.pick(edgeNumbers...)
	case 1:
		return strconv.FormatFloat(math.Float64frombits(g.Uint64()), 'g', -1, 64)
	}
	whole := g.pick("0", "7", "1"+digits(), "9"+digits()+digits())
	exponent := g.pick("e", "E+", "e-") + fmt.Sprint(g.IntN(30))
	return g.pick("", "-") + whole + g.pick("", "."+digits()) + g.pick("", "", exponent)
}

func (g bodyGenerator) text() string {
	return `"` + g.repeat(4, "", func() string { return g.pick(stringPieces...) }) + `"`
}

func (g bodyGenerator) space() string { return g.pick("", "", "", " ", "\r\n\t") }

func (g bodyGenerator) repeat(limit int, separator string, next func() string) string {
	parts := make([]string, g.IntN(limit))
	for i := range parts {
		parts[i] = next()
	}
	return strings.Join(parts, separator)
}

// referenceCanonical defines the form from which stored fingerprints were computed. Do not change it.
func referenceCanonical(body []byte) (string, bool) {
	// The decoder would replace unpaired surrogates, and different documents would become the same.
	if !utf8.Valid(body) || !json.Valid(body) || hasLoneSurrogate(body) {
		return "", false
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.UseNumber()
	var text strings.Builder
	ok := referenceValue(&text, decoder, 0)
	return text.String(), ok
}

func referenceValue(text *strings.Builder, decoder *json.Decoder, depth int) bool {
	token, err := decoder.Token()
	if err != nil || depth > 100 {
		return false
	}
	switch token := token.(type) {
	case json.Delim:
		if token == '[' {
			return referenceArray(text, decoder, depth)
		}
		return referenceObject(text, decoder, depth)
	case json.Number:
		number, ok := referenceNumber(string(token))
		text.WriteString(number)
		return ok
	case string:
		referenceString(text, token)
	case bool:
		text.WriteString(strconv.FormatBool(token))
	default:
		text.WriteString("null")
	}
	return true
}

func referenceArray(text *strings.Builder, decoder *json.Decoder, depth int) bool {
	text.WriteByte('[')
	for i := 0; decoder.More(); i++ {
		if i > 0 {
			text.WriteByte(',')
		}
		if !referenceValue(text, decoder, depth+1) {
			return false
		}
	}
	text.WriteByte(']')
	_, err := decoder.Token()
	return err == nil
}

func referenceObject(text *strings.Builder, decoder *json.Decoder, depth int) bool {
	fields := map[string]string{}
	for decoder.More() {
		name, err := decoder.Token()
		var value strings.Builder
		if err != nil || !referenceValue(&value, decoder, depth+1) {
			return false
		}
		// Services disagree on which of two duplicate keys wins, so there is no canonical form.
		if _, isThere := fields[name.(string)]; isThere {
			return false
		}
		fields[name.(string)] = value.String()
	}
	names := make([]string, 0, len(fields))
	for name := range fields {
		names = append(names, name)
	}
	slices.SortFunc(names, func(a, b string) int {
		return slices.Compare(utf16.Encode([]rune(a)), utf16.Encode([]rune(b)))
	})
	text.WriteByte('{')
	for i, name := range names {
		if i > 0 {
			text.WriteByte(',')
		}
		referenceString(text, name)
		text.WriteByte(':')
		text.WriteString(fields[name])
	}
	text.WriteByte('}')
	_, err := decoder.Token()
	return err == nil
}

var shortEscapes = map[rune]string{'"': `\"`, '\\': `\\`, '\b': `\b`, '\f': `\f`, '\n': `\n`, '\r': `\r`, '\t': `\t`}

func referenceString(text *strings.Builder, value string) {
	text.WriteByte('"')
	for _, c := range value {
		if short, ok := shortEscapes[c]; ok {
			text.WriteString(short)
		} else if c < ' ' {
			fmt.Fprintf(text, `\u%04x`, c)
		} else {
			text.WriteRune(c)
		}
	}
	text.WriteByte('"')
}

// hasLoneSurrogate reports whether valid JSON contains an escaped, unpaired UTF-16 surrogate.
func hasLoneSurrogate(body []byte) bool {
	unit := func(at int) rune {
		if at+6 > len(body) || body[at] != '\\' || body[at+1] != 'u' {
			return 0
		}
		value, _ := strconv.ParseUint(string(body[at+2:at+6]), 16, 16)
		return rune(value)
	}
	for at := 0; at < len(body); at++ {
		if body[at] != '\\' {
			continue
		}
		if half := unit(at); utf16.IsSurrogate(half) {
			if utf16.DecodeRune(half, unit(at+6)) == utf8.RuneError {
				return true
			}
			at += 6
		}
		at++ // the escaped character may be a backslash
	}
	return false
}

// referenceNumber writes a number as JavaScript does.
func referenceNumber(text string) (string, bool) {
	value, err := strconv.ParseFloat(text, 64)
	if err != nil && math.IsInf(value, 0) {
		return "", false
	}
	written := strings.ToLower(text)
	if math.Abs(value) < 1<<53 {
		written = strconv.FormatFloat(value, 'e', -1, 64)
	}
	written, isNegative := strings.CutPrefix(written, "-")
	written, power, _ := strings.Cut(written, "e")
	whole, fraction, _ := strings.Cut(written, ".")
	exponent, _ := strconv.Atoi(power)
	significant := strings.TrimLeft(whole+fraction, "0")
	digits := strings.TrimRight(significant, "0")
	if digits == "" {
		return "0", true
	}
	// The position of the decimal point, counted from the first digit.
	point := exponent + len(significant) - len(fraction)
	switch {
	case point > 21 || point <= -6:
		text = digits[:1]
		if len(digits) > 1 {
			text += "." + digits[1:]
		}
		text += fmt.Sprintf("e%+d", point-1)
	case point <= 0:
		text = "0." + strings.Repeat("0", -point) + digits
	case len(digits) > point:
		text = digits[:point] + "." + digits[point:]
	default:
		text = digits + strings.Repeat("0", point-len(digits))
	}
	if isNegative {
		text = "-" + text
	}
	return text, true
}
