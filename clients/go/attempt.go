package tenure

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// resultMax is how many bytes of a result the server stores.
const resultMax = 256 << 10

// Attempt is one attempt at work that happens once.
type Attempt struct {
	// Key is the same for every attempt at this work, and no other work has it. If you send it to a
	// provider that supports idempotency keys, the effect happens once even if the work is repeated.
	Key    string
	Token  uint64 // larger than that of every earlier attempt
	Number int    // 1 for the first
}

// attempt is an attempt of this process. Its lease must be extended by beat, until end or complete
// is called.
type attempt struct {
	Attempt
	client  *Client
	ref     Fields        // names the attempt in calls
	retries bool          // when the lease has expired, another attempt may begin
	ttl     time.Duration // of the lease
	began   time.Duration // by bootTime
}

// replay is the result of work that was done before.
type replay struct {
	Finished    int64 `json:"finished_ms,string"`
	FirstSeen   int64 `json:"first_seen_ms,string"`
	Failed      bool
	Unconfirmed bool
	Result      struct {
		Status    int
		Headers   []struct{ Name, Value string }
		Body      string
		BodyBytes []byte `json:"body_bytes"`
	}
}

func (r *replay) body() string { return either(r.Result.Body, r.Result.BodyBytes) }

// begin starts an attempt, or returns the result if the work is done. If another process is doing
// it, begin waits as the options say, but not after waiting has ended.
func (c *Client) begin(
	ctx, waiting context.Context, key, details Fields, o options,
) (*attempt, *replay, error) {
	type answer struct {
		Granted *struct {
			Attempt uint64 `json:"attempt,string"`
			Number  int    `json:"attempt_no"`
			TTL     int64  `json:"attempt_ttl_ms,string"`
			Key     string `json:"effect_key"`
		}
		InFlight struct {
			Running    int64 `json:"running_ms,string"`
			RetryAfter int64 `json:"retry_after_ms,string"`
		} `json:"in_flight"`
		Replay *replay
	}
	// An attempt whose grant was never received has not begun. Without this call it would look as
	// if its process had died.
	takeBack := func(ctx context.Context, r request) error {
		var lost answer
		if err := c.do(ctx, r, &lost); err != nil || lost.Granted == nil {
			return err
		}
		nothing := Fields{"attempt": lost.Granted.Attempt, "nothing_ran": true}
		return c.Change(ctx, "idempotency:fail", key.with(nothing), nil)
	}
	body := key.with(details).with(Fields{"attempt_ttl_ms": o.ttl.Milliseconds(), "on_death": o.onDeath})
	if o.retention > 0 {
		body["retention_ms"] = o.retention.Milliseconds()
	}
	for end := time.Now().Add(o.wait); ; {
		var reply answer
		began := bootTime()
		err := c.grant(ctx, context.WithoutCancel(ctx), "idempotency:begin", body, options{}, &reply, takeBack)
		if err != nil {
			return nil, nil, err
		}
		if granted := reply.Granted; granted != nil {
			return &attempt{
				Attempt: Attempt{granted.Key, granted.Attempt, granted.Number}, client: c,
				ref: key.with(Fields{"attempt": granted.Attempt}), retries: o.onDeath == Retry,
				ttl: millis(granted.TTL), began: began,
			}, nil, nil
		}
		if reply.Replay != nil {
			return nil, reply.Replay, nil
		}
		inFlight := &Refused{Code: ErrInFlight, Retryable: true, RetryAfter: millis(reply.InFlight.RetryAfter),
			Detail: fmt.Sprintf("another process began this %v ago", millis(reply.InFlight.Running))}
		pause := min(max(inFlight.RetryAfter, pauseMin), pauseMax)
		if !time.Now().Add(pause).Before(end) {
			return nil, nil, inFlight
		}
		select {
		case <-waiting.Done():
			return nil, nil, errors.Join(inFlight, waiting.Err())
		case <-time.After(pause):
		}
	}
}

// beat extends the lease until stop is called. If another attempt may have begun, it calls lose.
func (a *attempt) beat(lose context.CancelCauseFunc) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	third, extended := a.ttl/3, a.began
	// Most work ends before the first heartbeat, and needs no goroutine.
	first := time.AfterFunc(third, func() {
		for pause := third; ctx.Err() == nil; {
			sent := bootTime()
			err := a.client.once(ctx, third/2, a.client.renewals, "idempotency:heartbeat", a.ref, nil)
			if err == nil {
				pause, extended = third, sent
			} else {
				pause = third / 10
			}
			if errors.Is(err, ErrFenced) || a.retries && bootTime() > extended+usable(a.ttl) {
				lose(fmt.Errorf("tenure: %w: another attempt may have begun", ErrLost))
				return
			}
			select {
			case <-ctx.Done():
			case <-time.After(pause):
			}
		}
	})
	return func() {
		first.Stop()
		cancel()
	}
}

// end completes or fails the attempt. It retries until a server answers, in the background if ctx
// has ended.
func (a *attempt) end(ctx context.Context, call string, outcome Fields) error {
	return a.client.insist(ctx, "idempotency:"+call, a.ref.with(outcome))
}

// complete stores the result of the work. If the server does not store its content, later callers
// get ErrResultNotRetained. They also do if content is nil.
func (a *attempt) complete(ctx context.Context, result, content Fields, size int, digest []byte) error {
	if content != nil && size <= resultMax {
		err := a.end(ctx, "complete", Fields{"result": result.with(content)})
		if err == nil || errors.Is(err, ErrFenced) || mayPass(err) {
			return err
		}
		a.client.log.Warn("tenure: the result of finished work could not be stored", "key", a.ref["key"], "error", err)
	}
	lost := Fields{"size": size, "sha256": digest}
	return a.end(ctx, "complete", Fields{"result": result.with(Fields{"not_retained": lost})})
}
