package tenure

// The backlog: reports about attempts and holds that no server has received yet.
//
// Only this process knows how its attempt ended, or that the work never began. Without its report,
// a person has to decide. So reports are repeated while the process lives, a few at a time.

import (
	"context"
	"errors"
	"sync/atomic"
	"time"
)

const (
	backlogMax     = 10_000
	backlogSenders = 8
)

type backlog struct {
	size    atomic.Int64
	senders chan struct{} // a semaphore, which limits the connections during an outage
}

// persist repeats a report about a key until a server has accepted it, or refused it for good.
func (c *Client) persist(key any, report func(context.Context) error) error {
	defer c.backlog.size.Add(-1)
	if c.backlog.size.Add(1) > backlogMax {
		c.log.Error("tenure: dropped the report of an attempt, so its outcome may stay unknown", "key", key)
		return &failure{call: "once", kind: ErrUnknown, cause: errors.New("too many reports are waiting")}
	}
	for pause := pauseMin; ; pause = min(2*pause, pauseMax) {
		c.backlog.senders <- struct{}{}
		err := report(context.Background())
		if !mustResend(err) {
			<-c.backlog.senders
			return err
		}
		time.Sleep(pause) // holds the slot, so that the rate does not grow with the backlog
		<-c.backlog.senders
	}
}

// deliver sends a report that is safe to repeat, and waits for the response for up to an hour. If
// ctx ends, it returns soon, because the program may be stopping. The report stays in the backlog.
// finished is called when the report is no longer being sent, which may be after deliver returns.
func (c *Client) deliver(
	ctx context.Context, call string, key any, report func(context.Context) error, finished func(),
) error {
	first, cancel := c.releaseContext(ctx)
	err := report(first)
	cancel()
	if !mustResend(err) {
		finished()
		return err
	}
	done := make(chan error, 1)
	go func() {
		defer finished()
		done <- c.persist(key, report)
	}()
	if ctx.Err() != nil {
		return &failure{call: call, kind: ErrUnknown, ended: ctx.Err()}
	}
	ctx, cancel = context.WithTimeout(ctx, time.Hour)
	defer cancel()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-done:
		return err
	case <-time.After(c.releaseTimeout):
		return &failure{call: call, kind: ErrUnknown, ended: ctx.Err()}
	}
}

// mustResend reports whether a report must be sent again after this error. Besides an outage, that
// is any error that is not a server's final decision: dropping the report would lose an outcome.
func mustResend(err error) bool {
	return isOutage(err) || isRetryable(err) || isAny(err, ErrQuota)
}
