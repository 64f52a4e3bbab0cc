package tenure

// Followers: one loop keeps a setting, a service's instances or a leader up to date.
//
// The loop has two moves. A sync reads the whole value, and finds the position from which no later
// change is missed. It uses ordinary calls, which fail over. A wait is a long poll from that
// position. Its calls get one short try each, because a silent member looks like a quiet one. After
// any failure of a wait, the loop syncs again.
//
// Only a failed sync makes the follower stale, so the restart of one member logs nothing.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	followWait = 2 * time.Second
	// followTry limits each try, so that a change arrives within 5 s if a member goes silent.
	followTry      = 3500 * time.Millisecond
	followPauseMin = 100 * time.Millisecond
	followPauseMax = 2 * time.Second
)

var errClientClosed = fmt.Errorf("the client was closed (%w)", context.Canceled)

// Follower has the newest value of something that changes: [Settings], the instances of a service
// from [Registry.Follow], or the leader from [Client.FollowLeader]. Goroutines can share it.
//
// It runs until the context that it was created with ends, or until the client is closed. So do not
// give that context a timeout. If the follower cannot read the value, it keeps the last one, logs a
// warning, and keeps trying.
type Follower[T any] struct {
	life context.Context

	mu      sync.Mutex
	current reading[T]
	changed chan struct{} // closed and replaced at each change
}

// Get returns the current value, without a call to a server. All callers share the value, so do not
// modify its maps or slices, or what it points to.
func (f *Follower[T]) Get() T {
	current, _ := f.snapshot()
	return current.value
}

// IsStale reports whether the value may not be the newest. Err says why.
func (f *Follower[T]) IsStale() bool { return f.Err() != nil }

// Err returns why the value may not be the newest, or nil. The cluster may be unreachable or refuse
// the call, a setting may be refused or deleted, or the follower may have ended.
func (f *Follower[T]) Err() error {
	if f.life.Err() != nil {
		return context.Cause(f.life)
	}
	current, _ := f.snapshot()
	return current.staleness
}

// Changes returns a new channel, which delivers the current value and then each change. A slow
// reader skips to the newest value. The channel is closed when ctx or the follower ends, so cancel
// ctx if you stop reading earlier.
//
//	for limits := range settings.Changes(ctx) {
//		limiter.SetLimit(limits.Rate)
//	}
func (f *Follower[T]) Changes(ctx context.Context) <-chan T {
	values := make(chan T)
	done := ctx.Done()

	go func() {
		defer close(values)
		current, changed := f.snapshot()
		out := values // nil once the reader has the current value
		for {
			select {
			case out <- current.value:
				out = nil
			case <-changed:
				current, changed = f.snapshot()
				out = values
			case <-done:
				return
			case <-f.life.Done():
				return
			}
		}
	}()
	return values
}

func (f *Follower[T]) snapshot() (current reading[T], changed <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current, f.changed
}

func (f *Follower[T]) update(next reading[T]) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if !next.isChange {
		f.current.staleness = next.staleness
		return
	}
	f.current = next
	close(f.changed)
	f.changed = make(chan struct{})
}

// source reads one kind of value, and decides whether it has changed.
type source[T any] interface {
	// sync reads the whole value. It is called at the start, and after each failure.
	sync(ctx context.Context, read readFunc) (reading[T], error)
	// wait returns after a change, or after followWait at the latest.
	wait(ctx context.Context, read readFunc) (reading[T], error)
}

// watchedSource reads its value again whenever watch:poll reports an event.
type watchedSource[T any] struct {
	kind, name string // as in watch:poll
	fetch      func(context.Context, readFunc) (reading[T], error)

	cursor    string
	staleness error // of the last reading
}

// sync takes the cursor first, so that no change falls between the two calls.
func (s *watchedSource[T]) sync(ctx context.Context, read readFunc) (reading[T], error) {
	if _, err := s.poll(ctx, read, nil); err != nil {
		return reading[T]{}, err
	}
	return s.refresh(ctx, read)
}

func (s *watchedSource[T]) wait(ctx context.Context, read readFunc) (reading[T], error) {
	hasEvents, err := s.poll(ctx, read, Fields{"resume": s.cursor, "wait_ms": followWait.Milliseconds()})
	if err != nil || !hasEvents {
		return reading[T]{staleness: s.staleness}, err
	}
	return s.refresh(ctx, read)
}

func (s *watchedSource[T]) poll(ctx context.Context, read readFunc, position Fields) (hasEvents bool, _ error) {
	var reply pollReply
	err := read(ctx, "watch:poll", Fields{"kind": s.kind, "name": s.name, "brief": true}.with(position), &reply)
	s.cursor = reply.Resume
	return len(reply.Events) > 0, err
}

func (s *watchedSource[T]) refresh(ctx context.Context, read readFunc) (reading[T], error) {
	next, err := s.fetch(ctx, read)
	s.staleness = next.staleness
	return next, err
}

// reading is what a source has found.
type reading[T any] struct {
	isChange  bool // if false, only staleness counts
	value     T
	version   uint64 // only for settings
	staleness error  // why the value is not the newest, or nil
}

// subject is the object that a follower watches.
type subject struct {
	noun string // its kind in messages
	name string
}

func (s subject) String() string { return fmt.Sprintf("%s `%s`", s.noun, s.name) }

// followLoop feeds a Follower. Only one goroutine at a time uses it.
type followLoop[T any] struct {
	client   *Client
	subject  subject
	source   source[T]
	follower *Follower[T]
	end      func()

	obstacle Code // why the last sync has failed, or ""
}

// newFollowLoop returns a loop that has not begun. Call either run or end.
func newFollowLoop[T any](ctx context.Context, c *Client, subject subject, source source[T]) *followLoop[T] {
	// Only the end of ctx carries over. Its deadline is not the timeout of a call, and its job is
	// not the follower's.
	life, cancel := context.WithCancelCause(context.Background())
	endWith := func(parent context.Context, cause func() error) (forget func() bool) {
		end := func() { cancel(fmt.Errorf("tenure: the follower of %v has ended: %w", subject, cause())) }
		if parent.Err() != nil { // AfterFunc would end it only later, in another goroutine
			end()
		}
		return context.AfterFunc(parent, end)
	}
	forgetCaller := endWith(ctx, ctx.Err)
	forgetClient := endWith(c.life, func() error { return errClientClosed })

	return &followLoop[T]{
		client: c, subject: subject, source: source,
		follower: &Follower[T]{life: life, changed: make(chan struct{})},
		end: func() {
			forgetCaller()
			forgetClient()
			cancel(nil)
		},
	}
}

// follow starts a follower without a default, so it fails if its first sync does.
func follow[T any](ctx context.Context, c *Client, subject subject, source source[T]) (*Follower[T], error) {
	loop := newFollowLoop(ctx, c, subject, source)
	if err := loop.sync(loop.readWithFailover); err != nil {
		loop.end()
		return nil, err
	}

	go loop.run()
	return loop.follower, nil
}

// run follows changes until the follower ends. The first sync has already been tried.
func (l *followLoop[T]) run() {
	defer l.end()
	life := l.follower.life
	if l.obstacle != "" {
		l.syncUntilSuccess()
	}

	// The first failed wait is followed by a sync at once. If every wait fails, as behind a proxy
	// that refuses long polls, the rounds slow down to polling.
	var roundTime time.Duration
	for life.Err() == nil {
		began := bootTime()
		if next, err := l.source.wait(life, l.readOnce); err == nil {
			l.follower.update(next)
			roundTime = 0
			continue
		}

		if sleep(life, roundTime-(bootTime()-began)) {
			l.syncUntilSuccess()
		}
		roundTime = longerPause(roundTime)
	}

	// A cancellation is on purpose, but a deadline may have been meant only for the first read.
	if errors.Is(context.Cause(life), context.DeadlineExceeded) {
		l.client.log.Warn(fmt.Sprintf("tenure: %v gets no more changes, because the deadline of its "+
			"context has passed. Follow it with a context that has no timeout", l.subject))
	}
}

func longerPause(pause time.Duration) time.Duration {
	return min(max(2*pause, followPauseMin), followPauseMax)
}

func (l *followLoop[T]) syncUntilSuccess() {
	life := l.follower.life
	for pause := followPauseMin; ; pause = longerPause(pause) {
		err := l.sync(l.readWithFailover)
		if err == nil || life.Err() != nil {
			return
		}

		l.markStale(err, slog.LevelWarn, "its last value")
		sleep(life, pause)
	}
}

func (l *followLoop[T]) sync(read readFunc) error {
	life := l.follower.life
	next, err := l.source.sync(life, read)
	if life.Err() != nil {
		return context.Cause(life)
	}
	if err != nil {
		l.client.login.refresh()
		return err
	}

	if l.obstacle != "" {
		l.obstacle = ""
		// This is a warning so that it appears in every log that shows the outage.
		l.client.log.Warn(fmt.Sprintf("tenure: can follow %v again", l.subject))
	}
	l.follower.update(next)
	return nil
}

// markStale records a failed sync, and logs it unless the last one failed for the same reason.
func (l *followLoop[T]) markStale(err error, level slog.Level, inUse string) {
	if obstacle := obstacleOf(err); obstacle != l.obstacle {
		l.obstacle = obstacle
		message := fmt.Sprintf("tenure: cannot follow %v, and keeps trying. Meanwhile, the program uses %s",
			l.subject, inUse)
		l.client.log.Log(context.Background(), level, message, "error", err)
	}
	l.follower.update(reading[T]{staleness: err})
}

func (l *followLoop[T]) readWithFailover(ctx context.Context, call string, body Fields, reply any) error {
	return l.client.do(ctx, request{call: call, body: body, tryLimit: followTry}, reply)
}

// readUntil returns a read that is repeated in an outage until deadline, a bootTime value. By
// itself, a call ends at once if the server is at its rate limit.
func (l *followLoop[T]) readUntil(deadline time.Duration) readFunc {
	return func(ctx context.Context, call string, body Fields, reply any) error {
		err := l.readWithFailover(ctx, call, body, reply)

		ctx, cancel := context.WithTimeout(ctx, deadline-bootTime())
		defer cancel()
		for backoff := pauseMin; isOutage(err); backoff = min(2*backoff, pauseMax) {
			pause := backoff
			if refused := finalRefusal(err); refused != nil {
				pause = max(pause, refused.RetryAfter)
			}

			// Add jitter, so that programs that start together do not retry together.
			if !sleep(ctx, pause+rand.N(pause/2)) {
				break
			}
			latest := l.readWithFailover(ctx, call, body, reply)
			if errors.Is(latest, context.DeadlineExceeded) {
				break // the earlier error says more
			}
			err = latest
		}
		return err
	}
}

func (l *followLoop[T]) readOnce(ctx context.Context, call string, body Fields, reply any) error {
	return l.client.once(ctx, followTry, l.client.waits, call, body, reply)
}

// FollowLeader follows the leader of an election, until ctx ends or the client is closed. The value
// is nil while there is no leader. If the first read fails, FollowLeader returns its error.
//
// The value is a hint, such as where to forward a request. The leader may have changed a moment
// ago, so only its token protects data.
func (c *Client) FollowLeader(ctx context.Context, name string) (*Follower[*LeaderInfo], error) {
	source := &watchedSource[*LeaderInfo]{kind: "lock", name: name, fetch: (&leaderSource{name: name}).fetch}
	return follow(ctx, c, subject{"the leader of", name}, source)
}

type leaderSource struct {
	name string
	last LeaderInfo // zero if there is no leader
}

func (s *leaderSource) fetch(ctx context.Context, read readFunc) (reading[*LeaderInfo], error) {
	leader, err := readLeader(ctx, read, s.name)
	if err != nil {
		return reading[*LeaderInfo]{}, err
	}

	previous := s.last
	s.last = LeaderInfo{}
	if leader != nil {
		s.last = *leader
	}
	return reading[*LeaderInfo]{isChange: s.last != previous, value: leader}, nil
}
