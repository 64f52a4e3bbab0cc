package tenure

import (
	"crypto/sha256"
	"errors"
	"reflect"
	"time"
)

type (
	// OnceOption is an option of Once.
	OnceOption interface {
		workOption
		forOnce()
	}
	// StepOption is an option of Step.
	StepOption interface {
		workOption
		forStep()
	}
	// WorkOption is an option of both Once and Step.
	WorkOption interface {
		OnceOption
		StepOption
	}

	workOption interface{ applyToWork(*workOptions) error }
)

// workOptions describe work that runs once: a Once, a step or a web request.
type workOptions struct {
	options
	onUnknown    OnUnknown
	hasOnUnknown bool
	retryFor     time.Duration // 0 selects the server's default
	failsWith    []func(error) bool
	settle       Settle
	scope        string // of the record; a step has that of its queue
	hasScope     bool

	// The client sets these itself.
	step   string         // the name of a step; empty for other work
	task   supervisedTask // unsupervised outside of a handler
	budget *waitBudget    // set for each web request

	encodeSettled func(Verdict) (Fields, error) // returns the stored form of WasDone or Failed
	afterFailure  func(cause error)             // is called when a failure is stored; may be nil
}

var errUnusedSettle = invalid("with Retry, Skip or Webhook, Settle is never called: remove one of the options")

var errUnusedRetryFor = invalid("RetryFor has no effect without Retry: remove it")

func defaultWorkOptions() workOptions {
	return workOptions{options: defaultOptions(), onUnknown: Ask, task: unsupervised{}}
}

func collectWorkOptions[O workOption](all []O) (workOptions, error) {
	o := defaultWorkOptions()
	for _, option := range all {
		if err := option.applyToWork(&o); err != nil {
			return o, err
		}
	}

	if o.settle != nil && o.onUnknown != Ask {
		return o, errUnusedSettle
	}
	if o.retryFor > 0 && o.onUnknown != Retry {
		return o, errUnusedRetryFor
	}
	return o, nil
}

func (t TTL) applyToWork(o *workOptions) error        { return t.apply(&o.options) }
func (w WaitOption) applyToWork(o *workOptions) error { return w.apply(&o.options) }
func (r Retention) applyToWork(o *workOptions) error  { return r.apply(&o.options) }

// Scope names the kind of work, such as "charge". Once requires it, so that a refund never gets the
// result of a charge with the same key. The same key in another scope is other work, so never change
// a scope. Keys that were stored without a scope are in Scope("").
type Scope string

var errNoScope = invalid(`Once needs a scope that names the kind of work. If this call has run before, ` +
	`pass tenure.Scope(""), so that its keys still count. Otherwise pass a name that never changes, ` +
	`such as tenure.Scope("charge")`)

func (s Scope) applyToWork(o *workOptions) error {
	o.scope, o.hasScope = string(s), true
	return nil
}

func (Scope) forOnce() {}

// OnUnknown decides what the next caller gets if the work may or may not have been done, because it
// returned an error or its process died.
type OnUnknown string

const (
	// Ask refuses the next caller with ErrNeedsReconcile until a person or Settle has decided. It
	// is the default.
	Ask OnUnknown = "ASK"
	// Retry repeats the work, so it may happen twice. After 23 hours, or after [RetryFor], it is
	// like Ask.
	Retry OnUnknown = "RETRY"
	// Skip counts the work as done if its process died or lost contact, so it may never have
	// happened. After an error of the work, it is like Ask. Only Once and Step accept it.
	Skip OnUnknown = "SKIP"
)

func (d OnUnknown) applyToWork(o *workOptions) error {
	if d != Ask && d != Retry && d != Skip {
		return invalid("unknown OnUnknown %q: use Ask, Retry or Skip", string(d))
	}
	o.onUnknown, o.hasOnUnknown = d, true
	return nil
}

func (OnUnknown) forOnce() {}
func (OnUnknown) forStep() {}

// RetryFor is how long Retry repeats work, counted from the first attempt whose outcome is still
// unknown. After that, the work needs a decision, as with Ask. A later call cannot extend it.
//
// The default is 23 hours, because many providers forget a key after 24. A Webhook has no limit by
// default.
type RetryFor time.Duration

// RetryForever lets Retry repeat work without a limit. Use it for work that is safe to repeat at
// any time, such as a read.
const RetryForever = RetryFor(RetainForever)

func (r RetryFor) applyToWork(o *workOptions) error {
	if r < RetryFor(time.Second) || r > RetryForever {
		return invalid("RetryFor must be between 1s and 100 years, not %v: "+
			"write tenure.RetryFor(48 * time.Hour) or tenure.RetryForever", time.Duration(r))
	}
	o.retryFor = time.Duration(r)
	return nil
}

func (RetryFor) forOnce() {}
func (RetryFor) forStep() {}

// Fingerprint describes the content of the work, such as the amount of a charge. A call with the
// same key and another fingerprint gets ErrMismatch. A string and a []byte count unchanged, and
// other values as compact JSON with sorted keys, as in the clients for other languages. A value
// that JSON cannot hold is refused with ErrInvalid.
func Fingerprint(content any) OnceOption { return fingerprintOption{content} }

type fingerprintOption struct{ content any }

func (fingerprintOption) forOnce() {}

func (f fingerprintOption) applyToWork(o *workOptions) error {
	content, err := fingerprintBytes(reflect.ValueOf(f.content))
	if err != nil {
		return invalid("cannot use a %T as a fingerprint: %v", f.content, err)
	}
	digest := sha256.Sum256(content)
	o.fields["fingerprint"] = Fields{"algorithm": "sha256-1", "digest": digest[:]}
	return nil
}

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
