package tenure

// Cleanups that outlive their call, such as the end of a lost session. They are repeated until a
// server responds, or until the client is closed.

import (
	"context"
	"sync"
	"time"
)

type cleanups struct {
	running sync.Map      // has a key for each *cleanup that is not done
	senders chan struct{} // a semaphore, which limits the connections during an outage
}

// cleanup is a change that is sent in the background.
type cleanup struct {
	done chan struct{}
	err  error // the last error; set when done is closed
}

// startCleanup sends a change that is safe to repeat.
func (c *Client) startCleanup(call string, body Fields) *cleanup {
	ctx, cancel := context.WithCancel(context.Background())
	unregister := context.AfterFunc(c.life, func() { time.AfterFunc(releaseTimeout, cancel) })
	u := &cleanup{done: make(chan struct{})}
	c.cleanups.running.Store(u, nil)

	go func() {
		defer close(u.done)
		defer c.cleanups.running.Delete(u)
		defer cancel()
		defer unregister()

		c.cleanups.senders <- struct{}{}
		defer func() { <-c.cleanups.senders }()
		for {
			u.err = c.Change(ctx, call, body, nil)
			if !mustResend(u.err) || !sleep(ctx, pauseMax) {
				return
			}
		}
	}()
	return u
}

// await gives a cleanup time to finish, because the program may be about to exit. A nil cleanup is
// done.
func (u *cleanup) await(limit time.Duration) {
	if u == nil {
		return
	}
	select {
	case <-u.done:
	case <-time.After(limit):
	}
}

// await gives all running cleanups together this time to finish.
func (all *cleanups) await(limit time.Duration) {
	deadline := time.Now().Add(limit)
	for u := range all.running.Range {
		u.(*cleanup).await(time.Until(deadline))
	}
}
