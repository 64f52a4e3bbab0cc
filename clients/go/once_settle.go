package tenure

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"time"
)

// undecidedPause is when a caller should retry work that may have run before a restore.
const undecidedPause = 5 * time.Second

// Settle decides an unknown outcome without a person, by asking a provider or a ledger. Step, Once
// and Idempotent call it if they find such an outcome. An error or a panic is logged, and leaves
// the outcome unknown. Settle cannot be combined with Retry, Skip or Webhook.
//
// For a day after the cluster was restored from a backup, Settle is also called before the work of
// a new key, because the restore may have lost its record.
//
// A request that has timed out may still be under way at the provider. Return NotDone only if Age
// is longer than that can take.
type Settle func(context.Context, UnknownAttempt) (Verdict, error)

func (s Settle) applyToWork(o *workOptions) error {
	o.settle = s
	return nil
}

func (s Settle) ask(ctx context.Context, unknown UnknownAttempt) (_ Verdict, err error) {
	defer catchPanic(&err)
	verdict, err := s(ctx, unknown)
	return verdict, readable(err)
}

func (Settle) forOnce() {}
func (Settle) forStep() {}

// UnknownAttempt is an attempt that may or may not have done its work.
type UnknownAttempt struct {
	Key       string        // the key of Once, or the Idempotency-Key
	EffectKey string        // what the work got from Attempt.EffectKey or EffectKey
	Number    int           // 1 for the first attempt
	Reason    string        // its error or status; empty if its process died or lost contact
	Age       time.Duration // the time since it failed or its lease ended, or since a later restore
	Request   *http.Request // with Idempotent, the retry of its request
}

// Verdict is the result of a Settle function. The zero value is undecided.
type Verdict struct {
	isDecided bool
	hasEnded  bool // the work has a result or a failure
	result    any
	failure   *FailedError
}

// WasDone stores a result, as if the work had returned it. It must have the type that the work
// returns. With Idempotent, it must be a [Response].
//
// For a step, nil means "no value", which only work that returns struct{} or any accepts.
func WasDone(result any) Verdict { return Verdict{isDecided: true, hasEnded: true, result: result} }

// Failed stores a failure, as if the work had returned this error and [FailsWith] had declared it.
// To choose its Type, Code and Message, pass a *FailedError. With Idempotent, it decides nothing.
func Failed(err error) Verdict {
	failure := describeFailure(readable(err))
	return Verdict{isDecided: true, hasEnded: true, failure: &failure}
}

// NotDone lets the work run again.
func NotDone() Verdict { return Verdict{isDecided: true} }

// Undecided leaves the outcome unknown. The caller gets ErrNeedsReconcile, or ErrInFlight if the
// reason is a restore, and a request gets 409. The job of a Step is retried without losing an
// attempt. For a Once in a handler, this is an error like any other.
func Undecided() Verdict { return Verdict{} }

// unknownRecord is a record with an unknown outcome, in the format of the server.
type unknownRecord struct {
	Key, State, Attempt, Reason string
	EffectKey                   string `json:"effect_key"`
	Number                      int    `json:"attempt_no"`
	Age                         int64  `json:"since_ms,string"`
}

// decide asks the function, and returns its decision for the server, or nil if it is undecided.
func (s Settle) decide(
	ctx context.Context, record unknownRecord, encode func(Verdict) (Fields, error),
) (Fields, error) {
	verdict, err := s.ask(ctx, UnknownAttempt{
		Key:       record.Key,
		EffectKey: record.EffectKey,
		Number:    record.Number,
		Reason:    record.Reason,
		Age:       millis(record.Age),
	})
	if err != nil || !verdict.isDecided {
		return nil, err
	}

	// The decision names the attempt that was checked, so it cannot affect a later one.
	decision := Fields{"attempt": record.Attempt}
	switch {
	case verdict.failure != nil:
		decision["fail"], err = encode(verdict)
	case verdict.hasEnded:
		decision["complete"], err = encode(verdict)
	default:
		decision["release"] = true
	}
	return decision, err
}

// settle asks the Settle function about the attempt with this token, and stores its verdict. It
// reports whether the record has changed, which another process may have done too.
func (c *Client) settle(ctx context.Context, key Fields, token string, o workOptions) (hasChanged bool, err error) {
	var reply struct{ Record unknownRecord }
	if err := c.Read(ctx, "idempotency:get", key, &reply); err != nil && !isAny(err, ErrNotFound) {
		return false, err
	}

	// An attempt that allowed a retry is "abandoned", but this caller has not allowed one.
	record := reply.Record
	isUnknown := record.State == "needs-reconcile" || record.State == "abandoned"
	if record.Attempt != token || !isUnknown {
		return true, nil
	}

	asking, endWork := beginWork(ctx, begunWork{client: c, budget: o.budget})
	defer endWork()
	decision, err := o.settle.decide(asking, record, o.encodeSettled)
	if err != nil || decision == nil {
		return false, err
	}

	err = c.Change(ctx, "idempotency:reconcile", key.with(decision), nil)
	isDecidedElsewhere := isAny(err, ErrConflict, ErrFenced, ErrNotFound, ErrInFlight)
	if err != nil && !isDecidedElsewhere {
		return false, err
	}
	return true, nil
}

// settleRestored asks the Settle function about work whose record a restore may have lost. The
// attempt stays open only if the work was not done, and may start now.
func (a *onceAttempt) settleRestored(ctx context.Context, age time.Duration, o workOptions) (hasEnded bool, _ error) {
	asking, returned := a.start(ctx, endWithRecord)
	defer returned()
	defer a.release()

	// Without a decision, withdraw the attempt. Any other end would count as one.
	isDecided := false
	defer func() {
		if !isDecided {
			ctx, cancel := context.WithTimeout(ctx, a.client.timeout)
			defer cancel()
			a.end(ctx, "fail", Fields{"nothing_ran": true})
		}
	}()

	key := fmt.Sprint(a.ref["key"])
	verdict, err := o.settle.ask(asking, UnknownAttempt{
		Key: key, EffectKey: a.EffectKey, Number: a.Number, Age: age,
		Reason: "the cluster was restored from a backup",
	})
	var result Fields
	if err == nil && verdict.hasEnded {
		result, err = o.encodeSettled(verdict)
	}

	switch {
	case err != nil || !verdict.isDecided:
		// The caller is refused below.
	case verdict.hasEnded:
		// The work has run before, so store its outcome under this attempt.
		if verdict.failure != nil {
			err = a.end(ctx, "fail", Fields{"final": result})
		} else {
			err = a.end(ctx, "complete", Fields{"result": result})
		}
		isDecided = err == nil || mustResend(err) // the backlog delivers it
	default:
		// The work was not done. It may start if the attempt has outlasted the question.
		err = cmp.Or(a.Check(), ctx.Err())
		isDecided = err == nil
	}
	if isDecided {
		return verdict.hasEnded, err
	}

	if err != nil {
		a.client.log.Warn("tenure: could not settle an unknown outcome", "key", key, "error", err)
	}
	refused := &RefusedError{Code: ErrInFlight, Retryable: true, RetryAfter: undecidedPause,
		Detail: workName("`"+key+"`", o.step) + " may have run before the cluster was restored, " +
			"and Settle has not decided yet: try again later"}
	refused.markUndecided()
	return false, errors.Join(refused, ctx.Err())
}

// encodeSettledResult returns the stored form of a verdict, for Once and Step.
func encodeSettledResult[T any](verdict Verdict, isStep bool) (Fields, error) {
	if verdict.failure != nil {
		return verdict.failure.encode(), nil
	}
	value := verdict.result
	if isStep && value == nil {
		return Fields{"headers": []Fields{{"name": valueHeader, "value": "none"}}}, nil
	}

	result, ok := value.(T)
	if !ok && value != nil {
		return nil, invalid("WasDone got a %T, but the work returns a %T", value, result)
	}

	media, body, _, err := encodeResult(result)
	if err != nil {
		return notRetained(body), nil
	}
	if isStep && len(body) == 0 { // without a header, the server would take it for "no value"
		media = cmp.Or(media, "text/plain")
	}
	return resultContent(media, body), nil
}

func notRetained(body []byte) Fields {
	digest := sha256.Sum256(body)
	return Fields{"not_retained": Fields{"size": len(body), "sha256": digest[:]}}
}
