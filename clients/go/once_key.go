package tenure

import (
	"errors"
	"fmt"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Key identifies work that happens once. It is a string, an integer, a UUID (any array of 16 bytes)
// or an Effect.
//
// Other values are refused with ErrInvalid. So are strings that show a mistake, such as "user=",
// "user=<nil>", "order-%!d(string=7)" or the address of a pointer, because different work would
// share such a key, or the same work would get a new one each time.
type Key = any

// Effect is a key that consists of fields, such as {"type": "welcome", "user": 42}. Each value is a
// string, an integer or a UUID.
type Effect map[string]any

var errEmptyValue = errors.New("has an empty value: is a variable not set?")

var escapeField = strings.NewReplacer("%", "%25", ",", "%2C", "=", "%3D").Replace

// KeyText returns a key in the text form that the server and `tenure once` use, such as
// type=welcome,user=42.
func KeyText(key Key) (string, error) {
	text, err := keyText(reflect.ValueOf(key))
	if err != nil {
		return "", invalid("%v", err)
	}
	return text, nil
}

func keyText(key reflect.Value) (string, error) {
	if key.Kind() != reflect.Map || key.Type().Key().Kind() != reflect.String {
		text, err := keyValue(key)
		if err != nil {
			return "", fmt.Errorf("the key %w", err)
		}
		if found := emptyField.FindStringSubmatch(text); found != nil {
			return "", fmt.Errorf("the key's field %q %w", strings.TrimSpace(found[1]), errEmptyValue)
		}
		if cutShort.MatchString(text) {
			return "", fmt.Errorf("the key %q ends where a value should follow: is a variable not set?", text)
		}
		return text, nil
	}
	var fields []string
	for name, value := range key.Seq2() {
		if _, err := keyValue(name); err != nil {
			return "", fmt.Errorf("a field name of the key %w", err)
		}
		text, err := keyValue(value)
		if err != nil {
			return "", fmt.Errorf("the key's field %q %w", name.String(), err)
		}
		fields = append(fields, escapeField(name.String())+"="+escapeField(text))
	}
	if len(fields) == 0 {
		return "", errors.New("the key has no fields")
	}
	slices.Sort(fields)
	return strings.Join(fields, ","), nil
}

// keyValue returns the text of a key without fields, or of one field.
func keyValue(value reflect.Value) (string, error) {
	if value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	switch kind := value.Kind(); {
	case kind == reflect.Invalid:
		return "", errors.New("is nil: is a variable not set?")
	case kind == reflect.String:
		return value.String(), checkKeyText(value.String())
	case value.CanInt():
		return strconv.FormatInt(value.Int(), 10), nil
	case value.CanUint() && kind != reflect.Uintptr:
		return strconv.FormatUint(value.Uint(), 10), nil
	case kind == reflect.Float64: // encoding/json decodes integers as float64
		if number := value.Float(); number == math.Trunc(number) && math.Abs(number) < exactMax {
			return strconv.FormatInt(int64(number), 10), nil
		}
	case kind == reflect.Array && value.CanConvert(reflect.TypeFor[[16]byte]()):
		id := value.Convert(reflect.TypeFor[[16]byte]()).Interface().([16]byte)
		if id == [16]byte{} {
			return "", errors.New("is a UUID of zeros: is a variable not set?")
		}
		return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:]), nil
	}
	return "", fmt.Errorf("is a %v, not a string, an integer or a UUID: pass its id", value.Type())
}

var (
	keyWords    = regexp.MustCompile(`[A-Za-z0-9\x{80}-\x{10ffff}]+`)
	keyAddress  = regexp.MustCompile(`^0x[0-9a-fA-F]{10,12}$`)
	mailAddress = regexp.MustCompile(`[A-Za-z0-9._+]+@([A-Za-z0-9-]+\.)+[A-Za-z]+`)
	emptyField  = regexp.MustCompile(`(?:^|,)([a-z_. -]*)=\s*(?:,|$)`)
	// Matches a key that ends in a separator. Random ids can also end with "-", but they contain
	// capitals or digits.
	cutShort = regexp.MustCompile(`^[-a-z_:/.]*[-:]$`)

	keyMistakes = []struct {
		pattern *regexp.Regexp
		advice  string
	}{
		{regexp.MustCompile(`<nil>`), "is a variable not set?"},
		{regexp.MustCompile(`%!`), "check the arguments of fmt.Sprintf"},
		{regexp.MustCompile(`\[object | at 0x`), "use the id of the object"},
		{regexp.MustCompile(`\$\{|\$\(|\{\{|^\$[A-Za-z]`), "was a placeholder not replaced?"},
		{regexp.MustCompile(`\{[^{}:]*, [^{}:]*\}`), "a set has no fixed order, so sort its items"},
	}
)

// checkKeyText rejects keys that contain signs of a bug, such as "undefined". Keys may come from
// programs in other languages, so the rules are the same in all clients.
func checkKeyText(text string) error {
	if strings.TrimSpace(text) == "" {
		return errEmptyValue
	}
	contains := func(part, advice string) error { return fmt.Errorf("contains %q: %s", part, advice) }
	for _, mistake := range keyMistakes {
		if part := mistake.pattern.FindString(text); part != "" {
			return contains(part, mistake.advice)
		}
	}

	previous := ""
	text = mailAddress.ReplaceAllStringFunc(text, allowNullAsName)
	for _, word := range keyWords.FindAllString(text, -1) {
		if word == "undefined" || word == "None" || word == "NaN" || word == "null" && previous != "not" {
			return contains(word, "is a variable not set?")
		}
		if keyAddress.MatchString(word) {
			return contains(word, "this looks like the address of a pointer, so use the value that it points to")
		}
		previous = word
	}
	return nil
}

// allowNullAsName hides the word "null" in an address such as jane.null@example.org. If nothing
// else precedes the @, it is more likely a variable that was not set.
func allowNullAsName(address string) string {
	local, _, _ := strings.Cut(address, "@")
	isOtherWord := func(word string) bool { return word != "null" }
	if !slices.ContainsFunc(keyWords.FindAllString(local, -1), isOtherWord) {
		return address
	}
	return strings.ReplaceAll(address, "null", "name")
}
