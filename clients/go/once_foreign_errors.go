package tenure

// How the client reads the errors of a program and of its libraries.
//
// An error's methods are foreign code: they may panic, as those of a nil pointer usually do, or
// wrap in a circle. So every error passes through readable before anything else looks at it.

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
)

// causesMax limits the search through the causes of an error.
const causesMax = 10_000

// errProbe is an error that says nothing about its cause.
var errProbe = errors.New("something went wrong")

// unreadableError replaces an error that is not safe to inspect.
type unreadableError string

func (e unreadableError) Error() string { return string(e) }

// readable returns err, or a replacement if printing it or searching it would panic or never end.
func readable(err error) error {
	if err == nil {
		return nil
	}

	// Look for a circle first. Printing one may overflow the stack, which cannot be recovered.
	isFinite := true
	canUnwrap := survives(func() { _, isFinite = flatten(err, causesOf) })
	if !isFinite {
		return unreadableError(fmt.Sprintf("a %T that wraps itself, or too many other errors", err))
	}

	var text string
	if !survives(func() { text = err.Error() }) {
		if isNil(err) {
			return unreadableError(fmt.Sprintf("a nil %T was returned as an error", err))
		}
		return unreadableError(fmt.Sprintf("a %T whose Error method panics", err))
	}

	search := func() { _ = errors.Is(err, errProbe) || errors.As(err, new(unreadableError)) }
	if !canUnwrap || !survives(search) {
		return unreadableError(text)
	}
	return err
}

// survives runs a function, and reports whether it has returned without a panic.
func survives(run func()) (hasReturned bool) {
	defer func() { recover() }()
	run()
	return true
}

// panicText describes the value of a panic.
func panicText(value any) string {
	if err, isError := value.(error); isError {
		value = readable(err)
	}
	text := fmt.Sprintf("a %T", value)
	survives(func() { text = fmt.Sprint(value) })
	return text
}

// flatten returns an error and everything that it wraps, the outermost first.
func flatten(err error, unwrap func(error) []error) (all []error, isComplete bool) {
	for queue := []error{err}; len(queue) > 0; queue = queue[1:] {
		if len(all)+len(queue) > causesMax {
			return all, false
		}
		if next := queue[0]; next != nil {
			all = append(all, next)
			queue = append(queue, unwrap(next)...)
		}
	}
	return all, true
}

func causesOf(err error) []error {
	switch err := err.(type) {
	case interface{ Unwrap() []error }:
		return err.Unwrap()
	case interface{ WrappedErrors() []error }: // hashicorp/go-multierror
		return err.WrappedErrors()
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}
	}
	return nil
}

// possibleCausesOf is like causesOf, but also finds the causes of an error that has no Unwrap.
func possibleCausesOf(err error) []error {
	if causes := causesOf(err); causes != nil {
		return causes
	}
	switch err := err.(type) {
	case interface{ Cause() error }:
		return []error{err.Cause()}
	case interface{ OrigErr() error }: // aws-sdk-go
		return []error{err.OrigErr()}
	}

	value := reflect.Indirect(reflect.ValueOf(err))
	if value.Kind() != reflect.Struct {
		return nil
	}
	var causes []error
	for i := range value.NumField() {
		if !value.Field(i).CanInterface() || value.Field(i).IsZero() {
			continue
		}
		switch field := value.Field(i).Interface().(type) {
		case error:
			causes = append(causes, field)
		case []error:
			causes = append(causes, field...)
		}
	}
	return causes
}

// fieldOf returns an exported field of a struct, or of a pointer to one. It is nil if absent.
func fieldOf(object any, name string) any {
	value := reflect.Indirect(reflect.ValueOf(object))
	if value.Kind() != reflect.Struct {
		return nil
	}
	declared, exists := value.Type().FieldByName(name)
	field, err := value.FieldByIndexErr(declared.Index)
	if !exists || err != nil {
		return nil
	}
	return field.Interface()
}

// fieldsIn returns the fields of a struct by their lowercase names, even the unexported ones.
func fieldsIn(object reflect.Value) map[string]reflect.Value {
	object = concrete(object)
	if object.Kind() != reflect.Struct {
		return nil
	}

	fields := map[string]reflect.Value{}
	for _, declared := range reflect.VisibleFields(object.Type()) {
		if field, err := object.FieldByIndexErr(declared.Index); err == nil {
			fields[strings.ToLower(declared.Name)] = field
		}
	}
	return fields
}

// integerIn returns the integer that a value holds or points to, or 0.
func integerIn(value reflect.Value) int {
	switch value = concrete(value); {
	case value.CanInt():
		return int(value.Int())
	case value.CanUint():
		return int(value.Uint())
	}
	return 0
}

// concrete looks through an interface, and then through a pointer.
func concrete(value reflect.Value) reflect.Value {
	if value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	return reflect.Indirect(value)
}

// jsonError is the useful part of an error whose text is a JSON object, like those of stripe-go.
// The rest may contain secrets, such as the client_secret of a payment.
type jsonError struct {
	Message, Code string
	Status        int
}

func parseJSONError(err error) (parsed jsonError) {
	survives(func() { json.Unmarshal([]byte(err.Error()), &parsed) }) // other text leaves the fields empty
	return parsed
}

// messageOf returns the text of an error, in which each jsonError is reduced to its message.
func messageOf(err error) string {
	text := fmt.Sprint(err)
	all, _ := flatten(err, causesOf)
	for _, cause := range all {
		if message := parseJSONError(cause).Message; message != "" {
			text = strings.Replace(text, fmt.Sprint(cause), message, 1)
		}
	}
	return text
}

// codeOf returns the code that a provider has given an error, or "".
func codeOf(err error) string {
	if coded, ok := err.(interface{ ErrorCode() string }); ok {
		return coded.ErrorCode()
	}

	code := reflect.ValueOf(fieldOf(err, "Code"))
	method := reflect.ValueOf(err).MethodByName("Code") // each library has its own result type
	if method.IsValid() && method.Type().NumIn() == 0 && method.Type().NumOut() == 1 {
		code = method.Call(nil)[0]
	}
	if code = reflect.Indirect(code); code.IsValid() && !code.IsZero() {
		return fmt.Sprint(code)
	}
	return parseJSONError(err).Code
}

// isPlain reports whether the type of an error says nothing, because any program uses it.
func isPlain(err error) bool {
	switch err.(type) {
	case verdict, unsentMailError:
		return true
	}
	return isFrom("fmt", err) || isFrom("errors", err)
}

func isFrom(packageName string, err error) bool {
	return strings.HasPrefix(fmt.Sprintf("%T", err), "*"+packageName+".")
}

func isNil(err error) bool {
	value := reflect.ValueOf(err)
	return err == nil || value.Kind() == reflect.Pointer && value.IsNil()
}

// truncate returns the beginning of a text, as valid UTF-8 of at most size bytes.
func truncate(text string, size int) string {
	text = strings.ToValidUTF8(text, "\ufffd")
	return strings.ToValidUTF8(text[:min(len(text), size)], "")
}
