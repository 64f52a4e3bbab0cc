package tenure

// JSON in the forms that all clients agree on, so that equal values have equal bytes.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

const (
	depthMax = 100
	exactMax = 1 << 53 // a float64 cannot represent all integers above 2^53
)

// unescapeSeparators undoes the two escapes that only Go's JSON encoder makes.
var unescapeSeparators = strings.NewReplacer(`\\`, `\\`, `\u2028`, "\u2028", `\u2029`, "\u2029").Replace

// sortedJSON returns compact JSON with sorted keys, as the clients for other languages write it.
func sortedJSON(value any) ([]byte, error) {
	text, err := json.Marshal(value)
	if err != nil {
		return nil, err
	}

	// The round trip turns structs into maps, whose keys the encoder sorts.
	var plain any
	var sorted strings.Builder
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	encoder := json.NewEncoder(&sorted)
	encoder.SetEscapeHTML(false)
	if err = decoder.Decode(&plain); err == nil {
		err = encoder.Encode(plain)
	}
	return []byte(unescapeSeparators(strings.TrimSpace(sorted.String()))), err
}

// canonical returns the canonical form of a JSON document (RFC 8785), if it has one. A number of
// 2^53 or more keeps all of its digits.
func canonical(body []byte) (string, bool) {
	// The decoder would replace unpaired surrogates, and different documents would become the same.
	if !utf8.Valid(body) || !json.Valid(body) || hasLoneSurrogate(body) {
		return "", false
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.UseNumber()
	var text strings.Builder
	ok := writeValue(&text, decoder, 0)
	return text.String(), ok
}

func writeValue(text *strings.Builder, decoder *json.Decoder, depth int) bool {
	token, err := decoder.Token()
	if err != nil || depth > depthMax {
		return false
	}
	switch token := token.(type) {
	case json.Delim:
		if token == '[' {
			return writeArray(text, decoder, depth)
		}
		return writeObject(text, decoder, depth)
	case json.Number:
		number, ok := canonicalNumber(string(token))
		text.WriteString(number)
		return ok
	case string:
		writeString(text, token)
	case bool:
		text.WriteString(strconv.FormatBool(token))
	default:
		text.WriteString("null")
	}
	return true
}

func writeArray(text *strings.Builder, decoder *json.Decoder, depth int) bool {
	text.WriteByte('[')
	for i := 0; decoder.More(); i++ {
		if i > 0 {
			text.WriteByte(',')
		}
		if !writeValue(text, decoder, depth+1) {
			return false
		}
	}
	text.WriteByte(']')
	_, err := decoder.Token()
	return err == nil
}

func writeObject(text *strings.Builder, decoder *json.Decoder, depth int) bool {
	fields := map[string]string{}
	for decoder.More() {
		name, err := decoder.Token()
		var value strings.Builder
		if err != nil || !writeValue(&value, decoder, depth+1) {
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
		writeString(text, name)
		text.WriteByte(':')
		text.WriteString(fields[name])
	}
	text.WriteByte('}')
	_, err := decoder.Token()
	return err == nil
}

var shortEscapes = map[rune]string{'"': `\"`, '\\': `\\`, '\b': `\b`, '\f': `\f`, '\n': `\n`, '\r': `\r`, '\t': `\t`}

func writeString(text *strings.Builder, value string) {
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

// canonicalNumber writes a number as JavaScript does.
func canonicalNumber(text string) (string, bool) {
	value, err := strconv.ParseFloat(text, 64)
	if err != nil && math.IsInf(value, 0) {
		return "", false
	}
	written := strings.ToLower(text)
	if math.Abs(value) < exactMax {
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
