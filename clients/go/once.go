package tenure

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Effect identifies something that happens once by its fields, such as
// {"type": "welcome", "user": "42"}.
type Effect map[string]string

var escapeField = strings.NewReplacer("%", "%25", ",", "%2C", "=", "%3D").Replace

// MarshalText returns the idempotency key of the effect: type=welcome,user=42.
func (e Effect) MarshalText() ([]byte, error) {
	var fields []string
	for name, value := range e {
		if name == "" || value == "" {
			return nil, fmt.Errorf("%q has an empty value: is a variable not set?", name)
		}
		fields = append(fields, escapeField(name)+"="+escapeField(value))
	}
	slices.Sort(fields)
	return []byte(strings.Join(fields, ",")), nil
}

// Done is the outcome of an effect.
type Done struct {
	Result string // what the work returned, now or the first time
	Ran    bool   // the work ran in this call
	// Unconfirmed means that a process died during the work, which counts as done because of Skip.
	// It may never have been done.
	Unconfirmed bool
}

// Once does work once, in whichever process calls it first, and stores its result for 30 days.
// Later callers get the result. If it has more than 256 KiB, they get ErrResultNotRetained.
//
// If another process is doing the work, Once returns ErrInFlight at once, or waits as long as Wait
// allows. If work returns an error, the next caller may retry. In three cases it is unknown
// whether the effect has happened: the error is ErrUnknown, the context of work has ended, or the
// process has died. Then OnDeath decides what the next caller gets. Wrap ErrUnknown yourself if
// another service does not answer in time.
//
// The context of work ends with ctx, and if another process may have started the work again.
func (c *Client) Once(
	ctx context.Context, effect Effect, work func(context.Context, Attempt) (string, error), options ...OnceOption,
) (Done, error) {
	o, err := collect(options)
	if err != nil {
		return Done{}, err
	}
	a, replay, err := c.begin(ctx, ctx, Fields{"key": effect}, Fields{"note": processName()}, o)
	if err != nil {
		return Done{}, named("once", err)
	}
	if replay != nil && replay.Failed {
		return Done{}, fmt.Errorf("tenure: %v has failed permanently: %s", effect, replay.body())
	}
	if replay != nil {
		return Done{Result: replay.body(), Unconfirmed: replay.Unconfirmed}, nil
	}
	working, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	defer a.beat(stop)()

	failure := "unknown" // unless work returns: it may panic
	defer func() {
		if failure == "" {
			return
		}
		ctx, cancel := context.WithTimeout(ctx, c.timeout)
		defer cancel()
		if err := a.end(ctx, "fail", Fields{failure: true}); err != nil {
			c.log.Warn("tenure: could not store that an attempt failed", "effect", effect, "error", err)
		}
	}()
	result, err := work(working, a.Attempt)
	if err != nil {
		if !errors.Is(err, ErrUnknown) && working.Err() == nil {
			failure = "retryable"
		}
		return Done{}, err
	}
	failure = ""
	digest := sha256.Sum256([]byte(result))
	content := Fields{}.set("body", []byte(result))
	if err := a.complete(ctx, Fields{}, content, len(result), digest[:]); err != nil {
		return Done{}, fmt.Errorf("tenure: %v was done, but this could not be stored: %w", effect, err)
	}
	return Done{Result: result, Ran: true}, nil
}
