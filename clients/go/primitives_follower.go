package tenure

// Followers: one loop keeps a setting, a service's instances or a leader up to date.
//
// The loop has two moves. A sync takes a cursor and then reads the value, so no later change is
// missed. It uses ordinary calls, which fail over. A wait polls from that cursor, and reads the
// value if there are events. Its calls get one short try each, because a silent member looks like a
// quiet one. After any failure of a wait, the loop syncs again.
//
// Only a failed sync makes the follower stale, so the restart of one member logs nothing.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
	// fetch reads the value. isAfterOutage is true from an outage until a sync has succeeded.
	fetch(ctx context.Context, read readFunc, isAfterOutage bool) (reading[T], error)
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
	kind string // its kind in watch:poll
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

	cursor        string
	obstacle      Code // why the last sync has failed, or ""
	isAfterOutage bool // a call has met an outage since the last successful sync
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
	if err := loop.sync(); err != nil {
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
		err := l.wait()
		if err == nil {
			roundTime = 0
			continue
		}

		l.noteFailure(err)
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
		err := l.sync()
		if err == nil || life.Err() != nil {
			return
		}

		l.markStale(err, slog.LevelWarn, "its last value")
		sleep(life, pause)
	}
}

// sync takes a new cursor, and reads the value.
func (l *followLoop[T]) sync() error {
	life := l.follower.life
	var start pollReply
	var next reading[T]
	err := l.readWithFailover(life, "watch:poll", l.pollBody(), &start)
	if err == nil {
		next, err = l.source.fetch(life, l.readWithFailover, l.isAfterOutage)
	}
	if life.Err() != nil {
		return context.Cause(life)
	}
	if err != nil {
		l.noteFailure(err)
		l.client.login.refresh()
		return err
	}

	if l.obstacle != "" {
		l.obstacle = ""
		// This is a warning so that it appears in every log that shows the outage.
		l.client.log.Warn(fmt.Sprintf("tenure: can follow %v again", l.subject))
	}
	l.cursor, l.isAfterOutage = start.Resume, false
	l.follower.update(next)
	return nil
}

// wait makes one long poll, and reads the value if it may have changed.
func (l *followLoop[T]) wait() error {
	life := l.follower.life
	body := l.pollBody().with(Fields{"resume": l.cursor, "wait_ms": followWait.Milliseconds()})
	var poll pollReply
	if err := l.readOnce(life, "watch:poll", body, &poll); err != nil {
		return err
	}

	if len(poll.Events) > 0 {
		next, err := l.source.fetch(life, l.readOnce, false)
		if err != nil {
			return err
		}
		l.follower.update(next)
	}
	l.cursor = poll.Resume
	return nil
}

// noteFailure remembers an outage. A refusal is not one, even if it comes from a proxy.
func (l *followLoop[T]) noteFailure(err error) {
	if finalRefusal(err) == nil && isOutage(err) {
		l.isAfterOutage = true
	}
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

func (l *followLoop[T]) pollBody() Fields {
	return Fields{"kind": l.subject.kind, "name": l.subject.name, "brief": true}
}

func (l *followLoop[T]) readWithFailover(ctx context.Context, call string, body Fields, reply any) error {
	return l.client.do(ctx, request{call: call, body: body, tryLimit: followTry}, reply)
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
	return follow(ctx, c, subject{"lock", "the leader of", name}, &leaderSource{name: name})
}

type leaderSource struct {
	name string
	last LeaderInfo // zero if there is no leader
}

func (s *leaderSource) fetch(ctx context.Context, read readFunc, _ bool) (reading[*LeaderInfo], error) {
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
