package tenure

// How the client reads the errors of a program and of its libraries.
//
// An error's methods are foreign code: they may panic, as those of a nil pointer usually do, or
// wrap in a circle. So every error passes through readable before anything else looks at it.
//
// "Nothing was done" and a stored failure need a positive sign: one of a few known types, or the
// program's own declaration. Messages and unexported fields only cast doubt on such a sign.

import (
	"cmp"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/textproto"
	"net/url"
	"os"
	"reflect"
	"regexp"
	"slices"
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

// earlierTry matches the message of a wrapper that mentions another try without wrapping its error,
// as fmt.Errorf does with %v.
var earlierTry = regexp.MustCompile(`context (deadline exceeded|canceled)|i/o timeout|\bEOF\b|` +
	`connection reset|broken pipe|giving up after`)

// isRefusal reports whether an error is known to come from a single call that did nothing. It looks
// at no cause: whatever has wrapped a refusal may have sent an earlier request, as net/http does.
func isRefusal(err error) bool {
	switch err := err.(type) {
	case *net.DNSError, unsentMailError:
		return true
	case *net.OpError:
		return err.Op == "dial" || err.Op == "proxyconnect"
	}
	return false
}

// nothingWasDone reports whether all causes of an error are marked with ErrRetryable or Snooze.
// errors.Is is satisfied with one of several causes, and looks into Tenure's own errors.
func nothingWasDone(err error) bool {
	left := causesMax
	var isMarked func(error) bool
	isMarked = func(err error) bool {
		if left--; left < 0 || isNil(err) {
			return false
		}
		switch err.(type) {
		case *failure, *RefusedError, *FailedError, releasedError, *net.DNSError, *net.OpError, unsentMailError:
			return false
		}

		causes := slices.DeleteFunc(slices.Clone(causesOf(err)), isNil)
		status := statusOf(err)
		if slices.Contains(causes, ErrUnknown) || status != 0 && status != http.StatusTooManyRequests {
			return false
		}

		// In a group such as errors.Join, the marker speaks only for itself.
		wrapsMarker := slices.ContainsFunc(causes, isMarker) && (len(causes) == 1 || isFrom("fmt", err))
		if isMarker(err) || wrapsMarker {
			return true
		}

		ownText := fmt.Sprint(err)
		for _, cause := range causes {
			if !isMarked(cause) {
				return false
			}
			ownText = strings.Replace(ownText, fmt.Sprint(cause), "", 1)
		}
		return len(causes) > 0 && !earlierTry.MatchString(ownText)
	}
	return accepts(isMarked, err)
}

// transportErrors stand for the types that mean a failed connection or an unreadable response.
var transportErrors = []error{new(url.Error), new(net.OpError), new(net.DNSError),
	new(json.SyntaxError), new(json.UnmarshalTypeError), new(jsontext.SyntacticError), new(jsonv2.SemanticError),
	new(xml.SyntaxError), textproto.ProtocolError("")}

// lostResponse matches errors that have no public type, or whose type was lost by a %v.
var lostResponse = regexp.MustCompile(strings.Join([]string{
	earlierTry.String(),
	`connection (refused|aborted|timed out)|no such host|network is unreachable|no route to host`,
	`closed network connection|bad connection|Client\.Timeout|net/http: |http2: |stream error: |tls: `,
	`(?i:request timed out|gateway time-?out|bad gateway|service unavailable|internal server error)`,
	`unexpected end of JSON|looking for beginning of value|jsontext: |json: (cannot|unable to) unmarshal`,
	`rpc error: code = (Canceled|Unknown|DeadlineExceeded|ResourceExhausted|Aborted|Internal|Unavailable|DataLoss)`,
	`Couldn't deserialize JSON|"status":(5\d\d|408|429)\b|idempotency_(key_in_use|error)`, // stripe-go
}, "|"))

// doubtAbout returns the first sign in an error or its causes that the outcome is unknown, or "".
func doubtAbout(err error) string {
	doubt := "an error that cannot be inspected"
	survives(func() {
		all, isComplete := flatten(err, possibleCausesOf)
		if !isComplete || errors.As(err, new(unreadableError)) {
			return
		}
		sign := ""
		for _, cause := range all {
			sign = cmp.Or(sign, signOfDoubt(cause))
		}
		doubt = sign
	})
	return doubt
}

func signOfDoubt(err error) string {
	hasTypeOf := func(sample error) bool { return reflect.TypeOf(sample) == reflect.TypeOf(err) }
	status := cmp.Or(statusOf(err), parseJSONError(err).Status)

	switch {
	case slices.ContainsFunc(ownErrors, hasTypeOf) || slices.Contains(ownSentinels, err):
		return "a panic or an error of Tenure"
	case os.IsTimeout(err) || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled):
		return "a timeout or a cancellation"
	case slices.ContainsFunc(transportErrors, hasTypeOf) || err == io.ErrClosedPipe:
		return "a failed connection or an unreadable response"
	case status/100 == 5 || status == http.StatusRequestTimeout || status == http.StatusTooManyRequests:
		return fmt.Sprint("the HTTP status ", status)
	case status/100 == 3:
		return "a redirect"
	case codeOf(err) == "idempotency_key_in_use" || shortTypeName(err) == "IdempotencyError":
		return "an earlier request with the same key, which may have succeeded"
	}
	return cmp.Or(lostResponse.FindString(messageOf(err)), lostResponse.FindString(grpcCodeText(err)))
}

// refusedRepeat matches errors that a repeat can get although an earlier attempt has succeeded.
var refusedRepeat = regexp.MustCompile(strings.Join([]string{
	// gRPC, connect-go, and stripe-go after a %v.
	`rpc error: code = (AlreadyExists|Unauthenticated|PermissionDenied)`,
	`^(already_exists|aborted|unauthenticated|permission_denied)(:|$)`,
	`"status":4(0[013-9]|[1-9]\d)\b`,
	// SQLSTATE class 23, as pgx, bun, go-pg and MySQL's driver print it.
	`(SQLSTATE[ =]|ERROR #|Error \d+ \()23\w{3}\b`,
	// The messages of SQLite, MongoDB, SQL Server, Oracle, GORM and ent.
	`(?i:duplicated? (key|entry)|unique constraint)`,
	`violates [\w -]+ constraint|constraint (failed|fails)`,
}, "|"))

func isRefusedRepeat(err error) bool {
	database, hasState := err.(interface{ SQLState() string })
	violatesConstraint := hasState && strings.HasPrefix(database.SQLState(), "23")
	return violatesConstraint || refusedRepeat.MatchString(messageOf(err)) ||
		refusedRepeat.MatchString(grpcCodeText(err))
}

// grpcCodeText returns the public code of a gRPC error in the form that the patterns above expect,
// whatever its message says. For other errors, it returns "".
func grpcCodeText(err error) string {
	status := callGetter(reflect.ValueOf(err), "GRPCStatus")
	code := callGetter(status, "Code")
	if !code.IsValid() {
		return ""
	}
	return fmt.Sprint("rpc error: code = ", code)
}

// statusOf returns the HTTP status of an error, or 0. Go has no common type for such errors. If a
// redirect was followed, its status counts, because the first request may have had an effect.
func statusOf(err error) int {
	switch err := err.(type) {
	case interface{ StatusCode() int }:
		return err.StatusCode()
	case interface{ HTTPStatusCode() int }:
		return err.HTTPStatusCode()
	}

	if response, _ := fieldOf(err, "Response").(*http.Response); response != nil {
		if response.Request != nil && response.Request.Response != nil {
			response = response.Request.Response
		}
		return response.StatusCode
	}

	fields := []any{
		fieldOf(err, "StatusCode"), fieldOf(err, "HTTPStatusCode"), fieldOf(err, "HTTPStatus"), fieldOf(err, "Status"),
		fieldOf(fieldOf(err, "LastResponse"), "StatusCode"), // stripe-go
	}
	// Code is the status in Google's libraries, but not in net/smtp.
	if _, isHTTP := fieldOf(err, "Header").(http.Header); isHTTP {
		if code := integerIn(reflect.ValueOf(fieldOf(err, "Code"))); code >= 400 && code < 600 {
			fields = append(fields, code)
		}
	}
	for _, field := range fields {
		if status := reflect.Indirect(reflect.ValueOf(field)); status.CanInt() && !status.IsZero() {
			return int(status.Int())
		}
	}
	return 0
}

// possibleStatusesOf is like statusOf, but also guesses from the names of fields.
func possibleStatusesOf(err error) []int {
	var statuses []int
	if status := cmp.Or(statusOf(err), parseJSONError(err).Status); status >= 100 && status < 600 {
		statuses = append(statuses, status)
	}

	own := fieldsIn(reflect.ValueOf(err))
	for _, fields := range []map[string]reflect.Value{own, fieldsIn(own["response"])} {
		for name, field := range fields {
			number := integerIn(field)
			isStatus := strings.Contains(name, "status") && number >= 300 && number < 600
			isCode := name == "code" && number >= 400 && number < 500
			if isStatus || isCode {
				statuses = append(statuses, number)
			}
		}
	}
	return statuses
}

// These match the names of the fields and types that hold a status or a response.
var (
	statusName   = regexp.MustCompile(`(?i)status(code)?$|^(http|err|error|resp|response)?code$`)
	responseName = regexp.MustCompile(`(?i)resp(onse)?$`)
)

// mayHideStatus reports whether an error without a public status has another status than the
// expected one in an unexported field, or in a response. The field's name or type must say that it
// is a status, because a program's own decline often has an amount.
func mayHideStatus(err error, expected int) bool {
	statuses := fieldsNamed(reflect.ValueOf(err), statusName)
	for _, response := range fieldsNamed(reflect.ValueOf(err), responseName) {
		statuses = append(statuses, fieldsNamed(response, statusName)...)
	}

	isUnexpected := func(field reflect.Value) bool {
		status := integerIn(field)
		return !field.CanInterface() && status >= 300 && status < 600 && status != expected
	}
	return statusOf(err) == 0 && slices.ContainsFunc(statuses, isUnexpected)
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

// callGetter returns the result of a method without arguments. It is invalid if there is none.
func callGetter(object reflect.Value, name string) reflect.Value {
	if !object.IsValid() {
		return object
	}
	method := object.MethodByName(name)
	if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
		return reflect.Value{}
	}
	return method.Call(nil)[0]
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

// fieldsNamed returns the fields of a struct whose name, or whose type's name, matches a pattern.
func fieldsNamed(object reflect.Value, pattern *regexp.Regexp) []reflect.Value {
	var matches []reflect.Value
	for name, field := range fieldsIn(object) {
		value := concrete(field)
		if value.IsValid() && (pattern.MatchString(name) || pattern.MatchString(value.Type().Name())) {
			matches = append(matches, value)
		}
	}
	return matches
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

	code := callGetter(reflect.ValueOf(err), "Code") // each library has its own result type
	if !code.IsValid() {
		code = reflect.ValueOf(fieldOf(err, "Code"))
	}
	if code = reflect.Indirect(code); code.IsValid() && !code.IsZero() {
		return fmt.Sprint(code)
	}
	return parseJSONError(err).Code
}

// reasonOf describes an error by its type and its message.
func reasonOf(err error) string {
	return strings.TrimPrefix(typeOf(err), "*") + ": " + messageOf(err)
}

// typeOf returns the first type among the causes of an error that is not a plain wrapper.
func typeOf(err error) string {
	all, _ := flatten(err, causesOf)
	for _, cause := range all {
		if !isPlain(cause) {
			return fmt.Sprintf("%T", cause)
		}
	}
	return "error"
}

// mostSpecific returns the outermost cause whose type has a telling name. For example, a
// *stripe.Error wraps a *stripe.CardError.
func mostSpecific(err error) error {
	all, _ := flatten(err, causesOf)
	typed := slices.DeleteFunc(all, isPlain)
	for _, cause := range typed {
		if shortTypeName(cause) != "Error" {
			return cause
		}
	}
	if len(typed) > 0 {
		return typed[0]
	}
	return err
}

func shortTypeName(err error) string {
	if isPlain(err) {
		return "error"
	}
	named := reflect.TypeOf(err)
	if named.Kind() == reflect.Pointer {
		named = named.Elem()
	}
	return named.Name()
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
