package tenure

import (
	"context"
	"testing"
	"time"
)

func TestAWaitFollowsTheRenewalsOfItsSessionAndKeepsItsPosition(t *testing.T) {
	t.Parallel()
	ownSession := func(ctx context.Context, client *Client, name string) (*Lock, error) {
		return client.Lock(ctx, name, TTL(12*time.Second), Forever)
	}
	givenSession := func(ctx context.Context, client *Client, name string) (*Lock, error) {
		session, err := client.Session(ctx, TTL(12*time.Second))
		if err != nil {
			return nil, err
		}
		return session.Lock(ctx, name, Forever)
	}

	for title, test := range map[string]struct {
		lock              func(context.Context, *Client, string) (*Lock, error)
		anotherCallLeaves bool
	}{
		"own session":                  {ownSession, false},
		"given session":                {givenSession, false},
		"another call leaves it first": {ownSession, true},
	} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			way, name, direct := startProxy(t), unique(), connect(t)
			client := connect(t, way.Addr().String(), address)
			client.waitTry = time.Hour
			holder, err := direct.Lock(t.Context(), name, TTL(time.Hour))
			check(t, err)

			granted := make(chan error, 1)
			go func() {
				_, err := test.lock(t.Context(), client, name)
				granted <- err
			}()
			awaitWaiters(t, direct, name, 1)
			go direct.Lock(t.Context(), name, TTL(time.Hour), Forever)
			awaitWaiters(t, direct, name, 2)

			way.setSilent(true)
			if test.anotherCallLeaves {
				client.current.Store(1)
			}
			check(t, holder.Release(t.Context()))

			eventually(t, "the grant arrives", func() bool { return len(granted) > 0 })
			check(t, <-granted)
			awaitWaiters(t, direct, name, 1)
		})
	}
}
