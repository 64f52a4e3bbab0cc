package tenure

// The stored form of a result. The first caller and all later ones must get equal values.

import (
	"bytes"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"
)

func replayedResult[T any](name string, replay *replay) (Done[T], error) {
	media, _, _ := strings.Cut(replay.header("Content-Type"), ";")
	result, err := decodeResult[T](media, []byte(replay.body()))
	if err != nil {
		return Done[T]{}, undecodable[T](name, readable(err))
	}
	return Done[T]{Result: result, Unconfirmed: replay.Unconfirmed}, nil
}

// valueHeader is "none" in the result of a step that was declared done without a value.
const valueHeader = "Tenure-Value"

var errNoValue = errors.New("the step is done, but has no stored value")

// replayedValue decodes the value of a step. Unlike Once, it never takes a missing value for the
// zero value, because false may mean "sold out".
func replayedValue[T any](name string, replay *replay) (done Done[T], _ error) {
	// Only struct{} and any can do without a value.
	valueType := reflect.TypeFor[T]()
	if valueType.Kind() == reflect.Struct && valueType.NumField() == 0 {
		return done, nil
	}
	if replay.header(valueHeader) == "none" {
		if valueType == reflect.TypeFor[any]() {
			return done, nil
		}
		return done, errNoValue
	}

	done, err := replayedResult[T](name, replay)
	if err != nil || replay.Unconfirmed {
		return done, err
	}
	switch any(&done.Result).(type) {
	case *string, *[]byte, *any: // these can hold any text
		return done, nil
	}

	// encoding/json accepts null for every type, so check that a T can really be null.
	if body := strings.TrimSpace(replay.body()); body == "" || body == "null" {
		if encoded, _ := json.Marshal(done.Result); string(encoded) != body {
			return done, undecodable[T](name, fmt.Errorf("it is %q", body))
		}
	}
	return done, nil
}

// undecodableError means that a stored result does not have the type that the work returns now.
type undecodableError struct{ error }

func (e undecodableError) Unwrap() error { return e.error }

func undecodable[T any](name string, cause error) error {
	return undecodableError{
		fmt.Errorf("tenure: %s was done before, but its result is not a %v: %w", name, reflect.TypeFor[T](), cause),
	}
}

// The media types of results. Text has none.
const mediaJSON, mediaBytes = "application/json", "application/octet-stream"

func resultContent(media string, body []byte) Fields {
	content := Fields{}.set("body", body)
	if media != "" {
		content["headers"] = []Fields{{"name": "Content-Type", "value": media}}
	}
	return content
}

// encodeResult returns the stored form of a result, and the value that later callers get from it.
func encodeResult[T any](result T) (media string, body []byte, decoded T, err error) {
	defer catchPanic(&err) // of a MarshalJSON method

	switch result := any(result).(type) {
	case string:
		body = []byte(result)
		if !utf8.Valid(body) {
			media = mediaBytes
		}
	case []byte:
		media = mediaBytes
		body = result
	default:
		media = mediaJSON
		if hasOnlyUnexportedFields(reflect.ValueOf(result)) {
			err = fmt.Errorf("%T has no exported fields", result)
		} else {
			body, err = json.Marshal(result)
		}
	}
	if err != nil {
		return media, body, decoded, err
	}
	if len(body) > resultMax {
		return media, body, decoded, fmt.Errorf("it has %d bytes, and the limit is %d", len(body), resultMax)
	}

	decoded, err = decodeResult[T](media, body)
	if err == nil && media == mediaJSON && !encodesTo(decoded, body) {
		err = fmt.Errorf("a %T changes when it is decoded from JSON", result)
	}
	return media, body, decoded, err
}

// encodesTo reports whether a decoded value still has the JSON that it came from. For example, an
// int64 in an `any` is decoded as a float64, and loses its last digits.
func encodesTo(decoded any, original []byte) bool {
	encoded, _ := json.Marshal(decoded)
	if bytes.Equal(encoded, original) {
		return true
	}

	// A struct in an `any` is decoded as a map, which has another order.
	before, _ := canonical(original, math.MaxInt)
	after, _ := canonical(encoded, math.MaxInt)
	return bytes.Equal(after, before)
}

// hasOnlyUnexportedFields reports whether JSON would reduce a value with content to {}.
func hasOnlyUnexportedFields(value reflect.Value) bool {
	content := reflect.Indirect(value)
	if content.Kind() != reflect.Struct || content.IsZero() ||
		slices.ContainsFunc(reflect.VisibleFields(content.Type()), reflect.StructField.IsExported) {
		return false
	}

	switch value.Interface().(type) {
	case json.Marshaler, jsonv2.MarshalerTo: // its {} is deliberate, as for an empty set
		return false
	}
	encoded, _ := json.Marshal(value.Interface())
	return string(encoded) == "{}"
}

// decodeResult reads a stored result. If T cannot hold text, the result is parsed as JSON, so that
// decoding also works with the output of a command, or with a result that an operator has entered.
func decodeResult[T any](media string, body []byte) (result T, err error) {
	defer catchPanic(&err) // of an UnmarshalJSON method

	switch target := any(&result).(type) {
	case *string:
		if media != mediaJSON || json.Unmarshal(body, target) != nil {
			*target = string(body)
		}
		return result, nil
	case *[]byte:
		*target = body
		return result, nil
	case *any:
		if media != mediaJSON {
			*target = body
			if media != mediaBytes && utf8.Valid(body) {
				*target = string(body)
			}
			return result, nil
		}
	}

	if len(body) > 0 {
		err = json.Unmarshal(body, &result)
	}
	return result, err
}
