package tenure

// JSON in the forms that all clients agree on, so that equal values have equal bytes.

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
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
// 2^53 or more keeps all of its digits. No value may be inside more than depthLimit others.
//
// Services disagree on which of two duplicate names wins, and on the meaning of invalid UTF-8 and
// unpaired surrogates. So these have no canonical form, and jsontext refuses them.
func canonical(body []byte, depthLimit int) ([]byte, bool) {
	text, ok := withCanonicalNumbers(body, depthLimit)
	if !ok {
		return nil, false
	}
	if err := (*jsontext.Value)(&text).Format(jsontext.ReorderRawObjects(true)); err != nil {
		return nil, false
	}
	return text, true
}

// withCanonicalNumbers returns a copy of a document in which only the numbers have changed. Left to
// jsontext, large numbers would be rounded, and different documents would become the same.
func withCanonicalNumbers(body []byte, depthLimit int) (_ []byte, ok bool) {
	// The caller finds duplicates, and a Buffer is read in place.
	decoder := jsontext.NewDecoder(bytes.NewBuffer(body), jsontext.AllowDuplicateNames(true))
	text := make([]byte, 0, len(body))
	copied := 0

	for {
		kind := decoder.PeekKind()
		if decoder.StackDepth() > depthLimit && kind != '}' && kind != ']' {
			return nil, false
		}

		if kind == '0' {
			number, err := decoder.ReadValue()
			if err != nil {
				return nil, false
			}
			end := int(decoder.InputOffset())
			text = append(text, body[copied:end-len(number)]...)
			if text, ok = appendNumber(text, number); !ok {
				return nil, false
			}
			copied = end
		} else if _, err := decoder.ReadToken(); err != nil {
			return nil, false
		}

		if decoder.StackDepth() == 0 {
			// Anything after the value could become a part of a rewritten number.
			_, err := decoder.ReadToken()
			return append(text, body[copied:]...), err == io.EOF
		}
	}
}

// appendNumber writes a number as JavaScript does. It fails if the number is too large for that.
func appendNumber(text, number []byte) (_ []byte, ok bool) {
	value, err := strconv.ParseFloat(string(number), 64)
	switch {
	case err != nil:
		return nil, false
	case value == 0: // even -0
		return append(text, '0'), true
	case math.Abs(value) < exactMax:
		return jsontext.AppendFloat(text, value, 64), true
	case value < 0:
		return append(append(text, '-'), largeNumber(string(number[1:]))...), true
	}
	return append(text, largeNumber(string(number))...), true
}

// largeNumber writes a number of 2^53 or more as JavaScript does, but with all of its digits.
func largeNumber(written string) string {
	written, power, hasPower := strings.Cut(strings.ToLower(written), "e")
	whole, fraction, _ := strings.Cut(written, ".")
	significant := strings.TrimLeft(whole+fraction, "0")
	digits := strings.TrimRight(significant, "0")

	// The position of the decimal point, counted from the first digit.
	point := len(significant) - len(fraction)
	if hasPower {
		exponent, _ := strconv.Atoi(power)
		point += exponent
	}

	switch {
	case point > 21:
		return fmt.Sprintf("%se+%d", strings.TrimSuffix(digits[:1]+"."+digits[1:], "."), point-1)
	case len(digits) > point:
		return digits[:point] + "." + digits[point:]
	}
	return digits + strings.Repeat("0", point-len(digits))
}
