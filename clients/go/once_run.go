package tenure

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Done is the outcome of work that happens once.
type Done[T any] struct {
	Result T    // what the work returned, now or the first time
	Ran    bool // true if this call ran the work
	// Unconfirmed means that the work's process died or lost contact, and Skip treats it as done.
	// The work may never have happened, and Result is empty.
	Unconfirmed bool
}

// Once does work once, in whichever process calls it first, and stores its result for 30 days, or
// as long as Retention specifies. Later callers get the result. If it has more than 256 KiB, they
// get ErrResultNotRetained. An error that [FailsWith] declares is stored too, and all callers get
// it as a *FailedError.
//
// If another process is doing the work, Once returns ErrInFlight at once, or waits as long as Wait
// allows.
//
// After any other error, a panic or the death of the process, the outcome is unknown. OnUnknown or
// Settle decides what the next caller gets. Only the work can say that nothing was done, with
// ErrRetryable, RetryableIfRefused or Snooze. The next caller then runs it again.
//
// The context passed to work ends when ctx ends, or when another process may have restarted the
// work. To give up, return an error. Once the context's Err has reported the end, even nil leaves
// the outcome unknown, and Once returns the context's error.
func (c *Client) Once(
	ctx context.Context, key Key, work func(context.Context, Attempt) (string, error), options ...OnceOption,
) (Done[string], error) {
	return OnceJSON(ctx, c, key, work, options...)
}

// OnceJSON is [Client.Once] for results of any type.
//
//	done, err := tenure.OnceJSON(ctx, client, order.ID, func(context.Context, tenure.Attempt) (Receipt, error) { ... })
//
// A string and a []byte are stored unchanged, and other values as JSON, which clients in other
// languages can read. The first caller gets the decoded result too, so all callers get equal ones,
// without unexported fields.
//
// If JSON cannot hold the result, such as NaN or a channel, the work still counts as done. The
// first caller gets its own value, a warning is logged, and later callers get ErrResultNotRetained.
func OnceJSON[T any](
	ctx context.Context, c *Client, key Key, work func(context.Context, Attempt) (T, error), options ...OnceOption,
) (Done[T], error) {
	o, err := collect(options)
	if err != nil {
		return Done[T]{}, err
	}
	name, err := KeyText(key)
	if err != nil {
		return Done[T]{}, err
	}
	if work == nil {
		return Done[T]{}, invalid("the work of %s is nil", name)
	}

	scope, err := workScopeOf(ctx).begin(ctx, onceKind, name)
	if err != nil {
		return Done[T]{}, err
	}
	defer scope.finish()
	return tracedOnce(ctx, c, scope, name, o, work)
}

// tracedOnce calls runOnce in its own span and work scope, and in a handler as a supervised task.
func tracedOnce[T any](
	ctx context.Context, c *Client, scope *workScope, name string, o options,
	work func(context.Context, Attempt) (T, error),
) (Done[T], error) {
	// The deferred calls see errPanicked unless runOnce returns.
	failure := errPanicked
	defer observeFailure(ctx, &failure)

	task, err := scope.supervisor().enter(ctx, o)
	if err != nil {
		return Done[T]{}, err
	}
	defer func() { task.leave(unobserved(ctx), failure) }()
	o.task = task

	ran := false
	traced, endSpan := c.tracer.StartOnce(unobserved(ctx), name)
	defer func() { endSpan(ran, failure) }()
	scoped := context.WithValue(traced, taskKey{}, task)
	scoped = context.WithValue(scoped, workScopeKey{}, scope)

	done, failure := runOnce(scoped, c, name, o, func(working context.Context, a Attempt) (T, error) {
		ran = true
		defer task.endWork()

		// How the work uses its context shows whether it may have stopped early. That also counts
		// for the enclosing handler, except for a step that has finished undisturbed.
		var use contextUse
		result, err := work(observedContext{working, &use}, a)
		isFinishedStep := o.step != "" && working.Err() == nil
		if use.isListening.Load() && !isFinishedStep {
			observeListening(ctx)
		}

		if err == nil && use.readErr.Load() {
			err = fmt.Errorf("tenure: %s returned after it was asked to stop, and may not have finished: %w",
				workName(name, o.step), working.Err())
		}
		return result, o.withoutForeignCause(working, readable(err))
	})
	return done, failure
}

// Fingerprint describes the content of the work, such as the amount of a charge. A call with the
// same key and another fingerprint gets ErrMismatch. A string and a []byte count unchanged, and
// other values as compact JSON with sorted keys, as in the clients for other languages. A value
// that JSON cannot hold is refused with ErrInvalid.
func Fingerprint(content any) OnceOption { return fingerprintOption{content} }

type fingerprintOption struct{ content any }

func (fingerprintOption) forOnce() {}

func (f fingerprintOption) apply(o *options) error {
	content, err := fingerprintBytes(reflect.ValueOf(f.content))
	if err != nil {
		return invalid("cannot use a %T as a fingerprint: %v", f.content, err)
	}
	digest := sha256.Sum256(content)
	o.fields["fingerprint"] = Fields{"algorithm": "sha256-1", "digest": digest[:]}
	return nil
}

// unescapeSeparators undoes the two escapes that only Go's JSON encoder makes.
var unescapeSeparators = strings.NewReplacer(`\\`, `\\`, `\u2028`, "\u2028", `\u2029`, "\u2029").Replace

func fingerprintBytes(value reflect.Value) ([]byte, error) {
	switch {
	case !value.IsValid() || hasOnlyUnexportedFields(value):
		return nil, errors.New("it has no exported content")
	case value.Kind() == reflect.String:
		return []byte(value.String()), nil
	case value.Kind() == reflect.Slice && value.Type().Elem().Kind() == reflect.Uint8:
		return value.Bytes(), nil
	}
	return sortedJSON(value.Interface())
}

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

// workName names work in a message. The key of a step would mean nothing to its reader.
func workName(key, step string) string {
	if step != "" {
		return "the step `" + step + "`"
	}
	return key
}

// errPanicked ends the span of work that never returns.
var errPanicked = errors.New("the work has panicked or ended its goroutine")

// runOnce begins the key, and then either runs the work or returns an earlier attempt's outcome.
// workFrame has its name.
func runOnce[T any](
	ctx context.Context, c *Client, name string, o options,
	work func(context.Context, Attempt) (T, error),
) (Done[T], error) {
	o.encodeSettled = func(v Verdict) (Fields, error) { return encodeSettledResult[T](v, o.step != "") }
	key := Fields{"key": name}
	if o.scope != "" {
		key["scope"] = o.scope
	}
	a, replay, err := c.begin(ctx, ctx, key, o.fields.with(Fields{"note": processName()}), o)

	// An earlier attempt may have ended with a result or a failure whose content was not stored.
	var refused *RefusedError
	isDropped := errors.As(err, &refused) && refused.Code == ErrResultNotRetained
	switch {
	case isDropped && refused.Facts["failed"] == "true":
		status, _ := strconv.Atoi(refused.Facts["status"])
		return Done[T]{}, &FailedError{Key: name, Step: o.step, Status: status}
	case isDropped && o.step != "":
		return Done[T]{}, errNoValue
	case err != nil:
		return Done[T]{}, withCallName("once", err)
	case replay == nil:
		return runWork(ctx, a, name, o, work)
	case replay.Failed:
		return Done[T]{}, &FailedError{Key: name, Step: o.step, Status: replay.Result.Status,
			Type: replay.header("Error-Type"), Code: replay.header("Error-Code"), Message: replay.body()}
	case o.step != "":
		return replayedValue[T](workName(name, o.step), replay)
	}
	return replayedResult[T](name, replay)
}

// runWork runs the work of an attempt, and reports its outcome.
func runWork[T any](
	ctx context.Context, a *attempt, name string, o options, work func(context.Context, Attempt) (T, error),
) (Done[T], error) {
	working, returned := a.start(ctx, endWithRecord)
	defer returned()
	defer a.release()

	if err := a.task.startWork(working, a.lease, a.cancelWork); err != nil {
		a.end(ctx, "fail", Fields{"nothing_ran": true})
		return Done[T]{}, fmt.Errorf("tenure: the work has not begun: %w", err)
	}

	// Every exit that has not reported an outcome gives the attempt up, even a panic or Goexit.
	isReported := false
	reason := "the goroutine has exited"
	didNothing := false
	defer func() {
		if !isReported {
			a.giveUp(ctx, reason, didNothing)
		}
	}()
	defer notePanic(&reason, &didNothing)

	result, err := work(working, a.Attempt)

	// Work that has continued without the outcome of a step inside it proves nothing.
	if ended := workScopeOf(ctx).endedBy(); ended != nil {
		reason = reasonOf(ended)
		return Done[T]{}, fmt.Errorf("tenure: %w inside %s: %w", ErrAttemptEnded, workName(name, o.step), ended)
	}

	switch {
	case a.client.mustCrash(o.step):
		isReported = true
		return Done[T]{}, a.crash(ctx, o.onUnknown)
	case err == nil:
		isReported = true
		return storeResult(ctx, a, name, result)
	case nothingWasDone(err):
		didNothing = true
		return Done[T]{}, releasedError{o.unstored(err)}
	case !a.client.isFinal(err, name, o): // the outcome is unknown
		reason = reasonOf(err)
		return Done[T]{}, o.unstored(err)
	case a.isAfterUnknown && !o.coversEarlierAttempts(err):
		reason = truncate(reasonOf(err), recordReasonMax-len(unprovenHint)) + unprovenHint
		return Done[T]{}, unprovenError{inconclusiveError{err}}
	default:
		isReported = true
		return Done[T]{}, a.storeFailure(ctx, name, o.step, err)
	}
}

// giveUp ends an attempt that has neither a result nor a declared failure.
func (a *attempt) giveUp(ctx context.Context, reason string, didNothing bool) {
	outcome := unknownOutcome(reason)
	if didNothing {
		outcome = Fields{"retryable": true}
	}

	ctx, cancel := context.WithTimeout(ctx, a.client.timeout)
	defer cancel()
	if err := a.end(ctx, "fail", outcome); err != nil {
		a.client.log.Warn("tenure: could not store that an attempt failed", "key", a.ref["key"], "error", err)
	}
}

// storeResult completes an attempt, and returns the result as later callers will get it.
func storeResult[T any](ctx context.Context, a *attempt, name string, result T) (Done[T], error) {
	var content Fields
	media, body, decoded, err := encodeResult(result)
	if err != nil {
		a.client.log.Warn("tenure: the work is done, but its result cannot be stored", "key", name, "error", readable(err))
	} else {
		result = decoded
		content = resultContent(media, body)
	}

	digest := sha256.Sum256(body)
	isRetained, err := a.complete(ctx, Fields{}, content, len(body), digest[:])
	if err != nil {
		return Done[T]{}, fmt.Errorf("tenure: %s was done, but this could not be stored: %w", workName(name, a.step), err)
	}
	if a.step != "" && !isRetained {
		return Done[T]{}, errNoValue
	}
	return Done[T]{Result: result, Ran: true}, nil
}

// storeFailure ends an attempt for good, and returns the failure as later callers will get it.
func (a *attempt) storeFailure(ctx context.Context, name, step string, cause error) error {
	failed := describeFailure(cause)
	isRetained, err := a.store(ctx, "fail", Fields{"final": failed.encode()})
	if err != nil {
		return fmt.Errorf("tenure: %s has failed (%s), but this could not be stored: %w",
			workName(name, step), failed.Message, err)
	}

	if !isRetained {
		failed = FailedError{Status: failed.Status}
	}
	failed.Key = name
	failed.Step = step
	return &failed
}

func replayedResult[T any](name string, replay *replay) (Done[T], error) {
	media, _, _ := strings.Cut(replay.header("Content-Type"), ";")
	result, err := decodeResult[T](media, []byte(replay.body()))
	if err != nil {
		return Done[T]{}, undecodable[T](name, readable(err))
	}
	return Done[T]{Result: result, Unconfirmed: replay.Unconfirmed}, nil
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
	before, _ := canonical(original)
	after, _ := canonical(encoded)
	return after == before
}

// hasOnlyUnexportedFields reports whether JSON would reduce a value with content to {}.
func hasOnlyUnexportedFields(value reflect.Value) bool {
	value = reflect.Indirect(value)
	if value.Kind() != reflect.Struct || value.IsZero() {
		return false
	}

	pointer := reflect.PointerTo(value.Type())
	_, isJSON := pointer.MethodByName("MarshalJSON")
	_, isText := pointer.MethodByName("MarshalText")
	return !isJSON && !isText &&
		!slices.ContainsFunc(reflect.VisibleFields(value.Type()), reflect.StructField.IsExported)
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
