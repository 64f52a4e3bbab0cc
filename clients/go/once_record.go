package tenure

// The calls about the record of a key: beginning an attempt, renewing it, and storing its outcome.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"tenure/internal/devserver"
)

// resultMax is the size in bytes of the largest result that the server stores.
const resultMax = 256 << 10

// recordReasonMax is how many bytes the server keeps of the reason for an unknown outcome.
const recordReasonMax = 256

// Attempt is one execution of work that must happen only once.
type Attempt struct {
	// EffectKey is the same for every attempt at this work. If you send it to a provider that
	// supports idempotency keys, the effect happens once even if the work repeats.
	EffectKey string
	Token     uint64 // fencing token, larger than that of every earlier attempt
	Number    int    // 1 for the first attempt

	lease *workLease
	task  supervisedTask
}

// Check returns ErrLost if the attempt's lease has ended, or may have. It reads the clock.
//
// In a handler, work without Retry or Settle cannot begin elsewhere. Its Check does not fail merely
// because no server has responded.
func (a Attempt) Check() error {
	if a.lease == nil { // a test of the work has made this value
		return nil
	}

	lost := a.lease.check()
	if isWorking, interrupted := a.task.checkWork(); isWorking && !errors.Is(lost, ErrFenced) {
		lost = interrupted
	}
	return cmp.Or(a.lease.handler.check(), lost)
}

// onceAttempt is an attempt at a record that this process runs.
type onceAttempt struct {
	Attempt
	client  *Client
	ref     Fields // identifies the attempt in API calls
	step    string // the name of its step, or empty
	retries bool   // when the lease has expired, another attempt may begin
	budget  *waitBudget

	isAfterUnknown bool // an earlier attempt may have done the work

	users        atomic.Int32            // the work, and reports on their way: the lease is renewed for them
	stopRenewals func()                  // nil until the work starts
	cancelWork   context.CancelCauseFunc // likewise
}

// replay is the result of work that was done before.
type replay struct {
	Finished    int64 `json:"finished_ms,string"`
	FirstSeen   int64 `json:"first_seen_ms,string"`
	Failed      bool
	Unconfirmed bool
	Note        string
	Result      struct {
		Status      int
		Headers     []struct{ Name, Value string }
		Body        string
		BodyBytes   []byte    `json:"body_bytes"`
		NotRetained *struct{} `json:"not_retained"`
	}
}

func (r *replay) body() string { return either(r.Result.Body, r.Result.BodyBytes) }

func (r *replay) header(name string) string {
	for _, header := range r.Result.Headers {
		if strings.EqualFold(header.Name, name) {
			return header.Value
		}
	}
	return ""
}

func (r *replay) failure(key, step string) *FailedError {
	return &FailedError{Key: key, Step: step, Status: r.Result.Status,
		Type: r.header("Error-Type"), Code: r.header("Error-Code"), Message: r.body()}
}

type attemptGranted struct {
	Attempt uint64 `json:"attempt,string"`
	Number  int    `json:"attempt_no"`
	TTL     int64  `json:"attempt_ttl_ms,string"`
	Key     string `json:"effect_key"`

	AfterUnknown bool  `json:"after_unknown"`
	MayHaveRun   bool  `json:"may_have_run"`
	SinceRestore int64 `json:"since_restore_ms,string"`
}

type beginResponse struct {
	Granted  *attemptGranted
	InFlight struct {
		Running    int64 `json:"running_ms,string"`
		RetryAfter int64 `json:"retry_after_ms,string"`
	} `json:"in_flight"`
	Replay *replay
}

// begin starts an attempt, or returns the stored result if the work is done. If another process is
// doing the work, begin waits for up to the Wait option, or until the waiting context ends.
func (c *Client) begin(
	ctx, waiting context.Context, key, details Fields, o workOptions,
) (*onceAttempt, *replay, error) {
	body := key.with(details).with(Fields{"attempt_ttl_ms": o.ttl.Milliseconds(), "on_unknown": o.onUnknown})
	if o.retention > 0 {
		body["retention_ms"] = o.retention.Milliseconds()
	}
	if o.retryFor > 0 {
		body["retry_for_ms"] = o.retryFor.Milliseconds()
	}
	if o.settle != nil {
		body["has_settle"] = true
	}

	deadline := time.Now().Add(o.wait)
	hasAskedSettle := false
	for {
		if err := handlerOf(ctx).check(); err != nil {
			return nil, nil, err
		}
		sent := bootTime()
		reply, err := c.sendBegin(ctx, key, body)

		// If an earlier attempt's outcome is unknown, Settle gets one chance to decide it.
		var refused *RefusedError
		if o.settle != nil && errors.As(err, &refused) && refused.Code == ErrNeedsReconcile {
			if !hasAskedSettle {
				hasAskedSettle = true
				hasChanged, err := c.settle(waiting, key, refused.Facts["attempt"], o)
				if err != nil {
					c.log.Warn("tenure: could not settle an unknown outcome", "key", key["key"], "error", err)
				}
				if hasChanged {
					continue
				}
			}
			refused.markUndecided()
		}
		if err != nil {
			return nil, nil, err
		}

		if granted := reply.Granted; granted != nil {
			a := c.newAttempt(ctx, key, granted, sent, o)
			if err := a.confirmGrant(ctx, waiting); err != nil {
				return nil, nil, fmt.Errorf("tenure: the work has not begun: %w", err)
			}

			// A restore may have lost this key's record, so ask Settle before the work runs.
			if granted.MayHaveRun && o.settle != nil {
				hasEnded, err := a.settleRestored(waiting, millis(granted.SinceRestore), o)
				if err != nil {
					return nil, nil, err
				}
				if hasEnded {
					continue // to get the replay
				}
			}
			return a, nil, nil
		}

		if reply.Replay != nil {
			return nil, reply.Replay, nil
		}

		if err := pauseWhileInFlight(waiting, reply, deadline); err != nil {
			return nil, nil, err
		}
	}
}

// newAttempt returns the attempt of a grant. Its lease counts from sent, a bootTime value.
func (c *Client) newAttempt(
	ctx context.Context, key Fields, granted *attemptGranted, sent time.Duration, o workOptions,
) *onceAttempt {
	return &onceAttempt{
		Attempt: Attempt{
			EffectKey: granted.Key,
			Token:     granted.Attempt,
			Number:    granted.Number,
			lease:     &workLease{handler: handlerOf(ctx), ttl: millis(granted.TTL), sent: sent},
			task:      o.task,
		},
		client:  c,
		ref:     key.with(Fields{"attempt": granted.Attempt}),
		step:    o.step,
		retries: o.onUnknown == Retry,
		budget:  o.budget,

		isAfterUnknown: granted.AfterUnknown,
	}
}

// confirmGrant checks that the work of a new attempt may still start. If not, it frees the key.
func (a *onceAttempt) confirmGrant(ctx, waiting context.Context) error {
	// After a late grant, another attempt may replace this one, or already has.
	if bootTime()-a.lease.sent > a.lease.ttl/2 {
		renewal := request{call: "idempotency:heartbeat", body: a.ref, leaseStart: &a.lease.sent}
		if err := a.client.do(ctx, renewal, nil); err != nil {
			cleanUpBriefly(func() { a.end(context.Background(), "fail", Fields{"nothing_ran": true}) })
			return err
		}
	}

	// Work whose context has already ended would fail, and leave its outcome unknown.
	stopped := cmp.Or(a.lease.handler.check(), ctx.Err())
	if stopped != nil || waiting.Err() == context.DeadlineExceeded {
		a.end(waiting, "fail", Fields{"nothing_ran": true})
		return cmp.Or(stopped, waiting.Err())
	}
	return nil
}

// pauseWhileInFlight waits until the next poll for another process's result. It returns ErrInFlight
// if that poll would not be before the deadline, or if ctx ends.
func pauseWhileInFlight(ctx context.Context, reply beginResponse, deadline time.Time) error {
	inFlight := &RefusedError{
		Code:       ErrInFlight,
		Retryable:  true,
		RetryAfter: millis(reply.InFlight.RetryAfter),
		Detail:     fmt.Sprintf("another process began this %v ago", millis(reply.InFlight.Running)),
	}
	pause := min(max(inFlight.RetryAfter, pauseMin), pauseMax)
	if !time.Now().Add(pause).Before(deadline) {
		return inFlight
	}

	select {
	case <-ctx.Done():
		return errors.Join(inFlight, ctx.Err())
	case <-time.After(pause):
		return nil
	}
}

// sendBegin makes one call to begin. Without a response, the work does not start, so an attempt
// that may have been granted is undone in the background.
func (c *Client) sendBegin(ctx context.Context, key, body Fields) (reply beginResponse, err error) {
	id, done := c.changeIDs.begin()
	waiter := Fields{"waiter": fmt.Sprintf("%x-%x", id.Series.Series, id.Series.Seq)}
	body = withParentJob(ctx, "idempotency:begin", body)
	r := request{call: "idempotency:begin", body: body.with(waiter), id: &id}

	err = c.do(ctx, r, &reply)
	if !errors.Is(err, ErrUnknown) {
		done()
		return reply, err
	}

	// Repeat the request to get the lost response, and then give back what it has granted.
	var lost beginResponse
	hasResponse := false
	undo := func(ctx context.Context) error {
		// Once this id has a response, a delayed copy of the request can no longer get an attempt.
		if !hasResponse {
			if err := c.do(ctx, r, &lost); mustResend(err) {
				return err
			}
			hasResponse = true
		}

		if lost.Granted == nil { // the server may have forgotten the id, but it knows the waiter
			return c.Change(ctx, "idempotency:cancel-wait", key.with(waiter), nil)
		}
		nothing := Fields{"attempt": lost.Granted.Attempt, "nothing_ran": true}
		return c.Change(ctx, "idempotency:fail", key.with(nothing), nil)
	}

	cleanUpBriefly(func() {
		defer done()
		c.persist(key["key"], undo)
	})
	return reply, err
}

// onRecordRemoval says what happens to running work if a restore or a deletion removes its record.
type onRecordRemoval int

const (
	endWithRecord onRecordRemoval = iota
	outliveRecord
)

// start returns the context of the work, which ends if another attempt may have started. Call
// returned after the work. The lease is renewed until release has been called and all reports have
// arrived.
func (a *onceAttempt) start(ctx context.Context, onRemoval onRecordRemoval) (_ context.Context, returned func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	ctx, endWork := beginWork(ctx, begunWork{client: a.client, budget: a.budget})

	c := a.client
	ttl := a.lease.ttl
	renew := func(timeout time.Duration) (time.Duration, error) {
		err := c.once(context.Background(), timeout, c.renewals, "idempotency:heartbeat", a.ref, nil)
		if onRemoval == outliveRecord && isRecordGone(err) {
			return ttl, nil
		}
		return ttl, err
	}

	// A refused renewal always cancels the work. If the lease has only ended on our clock, the
	// supervisor decides in a handler. Elsewhere, that matters only with Retry.
	_, isUnsupervised := a.task.(unsupervised)
	onLoss := func(lost error) {
		if (a.retries && isUnsupervised) || errors.Is(lost, ErrFenced) {
			cancel(fmt.Errorf("tenure: %w: another attempt may have begun", ErrLost))
		} else {
			a.task.leaseMayHaveEnded()
		}
	}

	a.cancelWork = cancel
	a.users.Add(1)
	a.stopRenewals = a.lease.keep(context.Background(), renew, onLoss)

	return ctx, func() {
		endWork()
		cancel(nil)
	}
}

func (a *onceAttempt) release() {
	if a.users.Add(-1) == 0 && a.stopRenewals != nil {
		a.stopRenewals()
	}
}

// end completes or fails the attempt. It retries until a server responds, in the background if ctx
// has ended.
func (a *onceAttempt) end(ctx context.Context, call string, outcome Fields) error {
	_, err := a.store(ctx, call, outcome)
	return err
}

// store is like end, and also reports whether the server has kept the content of the result.
func (a *onceAttempt) store(ctx context.Context, call string, outcome Fields) (isRetained bool, _ error) {
	var reply struct {
		NotRetained bool `json:"not_retained"`
	}
	call = "idempotency:" + call
	body := a.ref.with(outcome)
	report := func(ctx context.Context) error { return a.client.Change(ctx, call, body, &reply) }

	a.users.Add(1)
	a.lease.isReporting.Store(true)
	err := a.client.deliver(ctx, call, a.ref["key"], report, a.release)

	mustBeStored := a.step != "" || outcome["final"] != nil
	if isRecordGone(err) && !mustBeStored { // an error would make the caller repeat the work
		a.client.log.Warn("tenure: an outcome is not stored, because its record was removed", "key", a.ref["key"])
		return false, nil
	}
	return err == nil && !reply.NotRetained, err
}

// isRecordGone reports whether an attempt was fenced by a restore or a deletion, and not by another
// attempt.
func isRecordGone(err error) bool {
	var refused *RefusedError
	return errors.As(err, &refused) && refused.Code == ErrFenced && refused.Facts["state"] == "absent"
}

// unknownOutcome is the report that the work may have been done.
func unknownOutcome(reason string) Fields {
	return Fields{"unknown": true, "reason": reason[:min(len(reason), reasonMax)]}
}

// complete stores the result of the work. If content is nil, or the server does not store it, later
// callers get ErrResultNotRetained.
func (a *onceAttempt) complete(
	ctx context.Context, result, content Fields, size int, digest []byte,
) (isRetained bool, _ error) {
	if content != nil && size <= resultMax {
		isRetained, err := a.store(ctx, "complete", Fields{"result": result.with(content)})
		if err == nil || errors.Is(err, ErrFenced) || isRetryable(err) {
			return isRetained, err
		}
		a.client.log.Warn("tenure: the result of finished work could not be stored", "key", a.ref["key"], "error", err)
	}

	// The work is done in any case, so record that without the content.
	summary := Fields{"size": size, "sha256": digest}
	return false, a.end(ctx, "complete", Fields{"result": result.with(Fields{"not_retained": summary})})
}

// mustCrash reports whether a test has called CrashStep for this run of a step.
func (c *Client) mustCrash(step string) bool {
	if step == "" || devserver.Default.Load() == nil {
		return false
	}
	target, _, err := c.redirect("idempotency:fail", Fields{})
	if err != nil {
		return false
	}
	crash := devserver.Crash{Server: devserver.Address(target.endpoints[0]), Step: step}
	_, isPlanned := devserver.Crashes.LoadAndDelete(crash)
	return isPlanned
}

// crash ends a step and its job's attempt as the death of the worker would.
func (a *onceAttempt) crash(ctx context.Context, policy OnUnknown) error {
	var err error
	if policy == Skip { // it does not cover a reported failure, so the lease must expire
		a.stopRenewals()
		shortLease := a.ref.with(Fields{"attempt_ttl_ms": ttlMin.Milliseconds()})
		err = a.client.Change(ctx, "idempotency:heartbeat", shortLease, nil)
	} else {
		err = a.end(ctx, "fail", unknownOutcome(""))
	}
	return verdict{errors.Join(errors.New("a test has crashed the step"), err), Fields{"delay_ms": 0}}
}
