package tenure

// The campaign: a loop that waits for a lock, runs the program's work under it, and starts again
// after a loss. The time for which the work holds the lock is a term.
//
// The work runs on the caller's goroutine, so the terms of a campaign cannot overlap. Each term has
// its own session, which the release of its lock ends.

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"tenure/internal/devserver"
)

const (
	// stuckAfter is how long work may continue after the loss of its lock.
	stuckAfter = 30 * time.Second
	// campaignPauseMax is the longest pause after a failed try to join the queue.
	campaignPauseMax = time.Second
	// termPauseMin is the first pause after a term that an outage has ended.
	termPauseMin = 250 * time.Millisecond
)

// CampaignOption is an option of RunAsLeader: Value, TTL, Priority, LockDelay, OnStuck or
// AroundSteps.
type CampaignOption interface {
	option
	forCampaign()
}

func (TTL) forCampaign() {}

// OnStuck replaces the exit of the process when the work of RunAsLeader is still running 30 s after
// a loss. It is called once for that term, in a goroutine of its own. RunAsLeader keeps waiting for
// the work.
type OnStuck func(lost *Lock)

func (OnStuck) apply(*options) error { return nil }
func (OnStuck) forCampaign()         {}

// RunAsLeader runs work whenever this process is the leader, until ctx ends or the client is
// closed. It then cancels the work's context, keeps the lock until the work has returned, and steps
// down. Such a stop is not an error. The work's context fences its writes: see [Lock.Context].
//
// If the lock is lost, the work's context ends too. Whatever the work then returns ends only this
// term, and the process joins the end of the queue again. If the work is still running 30 s after
// the loss, the client logs an error and ends the process with exit code 1: see OnStuck.
//
// If the work returns by itself, RunAsLeader steps down and returns the work's error, unless
// stepping down shows that the lock had been lost. If the work panics, it steps down too.
//
// An error ends only the term if it is or wraps that of a call which has met an outage. The next
// campaign then begins after 250 ms, and that pause doubles with each such term, up to the TTL. Any
// other error ends only the term if no server confirms the step-down while the lease lasts.
//
// RunAsLeader logs outages and refusals, and outlasts them. But until a server has accepted its
// first campaign, it returns the error for an invalid request, a missing namespace, or a refused
// login or permission.
func (c *Client) RunAsLeader(
	ctx context.Context, name string, work func(ctx context.Context, leader *Lock) error,
	options ...CampaignOption,
) error {
	o, err := collect(options)
	if err != nil {
		return err
	}
	maps.Copy(o.fields, asCandidate)

	p := &campaign{client: c, name: name, options: o, work: work}
	for _, option := range options {
		if handler, ok := option.(OnStuck); ok {
			p.onStuck = handler
		}
	}
	if err := p.validate(ctx); err != nil {
		return err
	}

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	unregister := context.AfterFunc(c.life, stop)
	defer unregister()

	for {
		lock, err := p.awaitTurn(ctx)
		if lock == nil {
			return err
		}
		if isOver, err := p.runTerm(ctx, lock); isOver {
			return err
		}
		sleep(ctx, p.pause)
	}
}

// campaign is one call of RunAsLeader.
type campaign struct {
	client  *Client
	name    string
	options options
	work    func(context.Context, *Lock) error
	onStuck OnStuck

	wasAccepted bool          // a server has found nothing wrong with the request, the login or the permission
	pause       time.Duration // before the next campaign; 0 unless an outage has ended the last term

	mu       sync.Mutex
	obstacle Code // why the campaign is held up, as last logged; empty if it is not
}

// termKey is the key under which the context of the work has its Lock.
type termKey struct{ endpoints, namespace, name string }

func (p *campaign) key() termKey {
	return termKey{strings.Join(p.client.endpoints, ","), p.client.namespace, p.name}
}

func (p *campaign) validate(ctx context.Context) error {
	caller := callContextOf(ctx)
	enclosing, _ := ctx.Value(p.key()).(*Lock)

	switch {
	case p.work == nil:
		return invalid("RunAsLeader needs a function to run")
	case p.client.life.Err() != nil:
		return invalid("RunAsLeader was called after Close")
	case caller.work != nil || caller.handler != noJob{}:
		return invalid("RunAsLeader can run its work many times, so it cannot be part of a job, " +
			"a step or Once: use Lock there")
	case enclosing != nil && enclosing.session.holds(enclosing):
		return invalid("RunAsLeader was called inside its own work for %q, and would wait for itself", p.name)
	}
	return nil
}

// awaitTurn waits until this process has the lock. After a stop, it returns neither a lock nor an
// error.
func (p *campaign) awaitTurn(ctx context.Context) (*Lock, error) {
	for pause := pauseMin; ctx.Err() == nil; pause = min(2*pause, campaignPauseMax) {
		lock, err := p.client.traceLock(ctx, p.name, func() (*Lock, error) { return p.acquire(ctx) })
		if err == nil {
			p.noteObstacle(nil)
			return lock, nil
		}
		if ctx.Err() != nil {
			break
		}

		// A server may change its mind, but the client itself will not.
		isFromServer := errors.As(err, new(*RefusedError))
		if isPermanent(err) && (!p.wasAccepted || !isFromServer) {
			return nil, withCallName("RunAsLeader", err)
		}

		p.noteObstacle(err)
		sleep(ctx, pause-rand.N(pause/4))
	}
	return nil, nil
}

// acquire joins the queue under a new session, and waits without a limit.
func (p *campaign) acquire(ctx context.Context) (*Lock, error) {
	// A call that is queued gets no response, so only one that does not wait shows the acceptance.
	if !p.wasAccepted {
		lock, err := p.client.lock(ctx, p.name, p.options, nil)
		p.wasAccepted = err == nil || errors.Is(err, ErrHeld) || errors.Is(err, ErrLost)
		if !errors.Is(err, ErrHeld) {
			return lock, err
		}
	}

	waiting := p.options
	waiting.wait = waitForever
	return p.client.lock(ctx, p.name, waiting, p.noteObstacle)
}

// noteObstacle logs why the campaign is held up, unless the reason is the same as before. nil means
// that it is no longer held up.
func (p *campaign) noteObstacle(err error) {
	obstacle := obstacleOf(err)

	p.mu.Lock()
	defer p.mu.Unlock()
	if obstacle == p.obstacle {
		return
	}
	p.obstacle = obstacle

	if err != nil {
		p.client.log.Warn("tenure: cannot campaign, and keeps trying", "lock", p.name, "error", err)
	} else {
		p.client.log.Info("tenure: can campaign again", "lock", p.name)
	}
}

// runTerm runs the work and gives the lock up. It reports whether that ends the campaign.
func (p *campaign) runTerm(ctx context.Context, lock *Lock) (isOver bool, _ error) {
	lasted, err := p.runWork(ctx, lock)

	isStopped := ctx.Err() != nil
	p.pause = pauseAfterTerm(p.pause, lasted, p.options.ttl, err)
	if isOutage(err) {
		p.client.log.Warn("tenure: the work of a leader has failed in an outage, so only its term ends",
			"lock", p.name, "token", lock.token, "error", err)
		return isStopped, nil
	}

	isCancellation := errors.Is(err, context.Canceled) ||
		isStopped && (errors.Is(err, ctx.Err()) || errors.Is(err, context.Cause(ctx)))

	select {
	case <-lock.lost:
		if err != nil && !isCancellation && !errors.Is(err, ErrLost) && !errors.Is(err, ErrFenced) {
			p.client.log.Error("tenure: the work of a former leader has failed",
				"lock", p.name, "token", lock.token, "error", err)
		}
		return isStopped, nil
	default:
	}

	if isStopped && isCancellation {
		return true, nil
	}

	// An outage has probably caused this error, and must not leave the service without a leader.
	if err != nil && !isStopped && !lock.wasReleaseConfirmed.Load() {
		p.client.log.Error("tenure: the work of a leader has failed in an outage, so only its term ends",
			"lock", p.name, "token", lock.token, "error", err)
		return false, nil
	}
	return true, err
}

// pauseAfterTerm keeps a leader whose calls fail from taking the lock again and again.
func pauseAfterTerm(previous, lasted, ttl time.Duration, err error) time.Duration {
	switch {
	case !isOutage(err):
		return 0
	case lasted >= ttl:
		return termPauseMin
	}
	return min(max(2*previous, termPauseMin), ttl)
}

// runWork calls the work, unless it is too late for that. It always steps down.
func (p *campaign) runWork(ctx context.Context, lock *Lock) (lasted time.Duration, _ error) {
	defer p.stepDown(ctx, lock)
	if ctx.Err() != nil || lock.check() != nil {
		return 0, nil
	}

	running, returned := context.WithCancel(context.Background())
	defer returned()
	go p.watch(running, lock)

	began := bootTime()
	err := p.work(context.WithValue(lock.Context(), p.key(), lock), lock)
	lock.hasWorkFailed.Store(err != nil)
	return bootTime() - began, err
}

// stepDown releases the lock. Only the response can show a loss that the client has not noticed, so
// it waits for that while the lease lasts, or briefly after a stop. After the lease's deadline, a
// refusal would prove nothing: the session is no longer renewed.
func (p *campaign) stepDown(ctx context.Context, lock *Lock) {
	releasing, cancel := context.WithTimeout(context.WithoutCancel(ctx), lock.session.timeLeft())
	defer cancel()
	unregister := context.AfterFunc(ctx, func() { time.AfterFunc(p.client.releaseTimeout, cancel) })
	defer unregister()

	if err := lock.release(releasing); err != nil && !errors.Is(err, ErrLost) {
		p.client.log.Warn("tenure: no server has confirmed that the leader stepped down",
			"lock", p.name, "token", lock.token, "error", err)
	}
}

// watch reports work that outlives its lock for too long. running ends when the work returns.
func (p *campaign) watch(running context.Context, lock *Lock) {
	select {
	case <-running.Done():
		return
	case <-lock.lost:
	}

	// However long the process is frozen, that counts as one tick.
	const ticks = 30
	for range ticks {
		if !sleep(running, p.client.stuckAfter/ticks) {
			return
		}
	}
	if running.Err() == nil {
		p.reportStuck(lock)
	}
}

func (p *campaign) reportStuck(lock *Lock) {
	const message = "tenure: the work of a former leader is still running 30 s after its context has ended"

	// The log may be what blocks the work, and must not prevent the exit.
	logging, logged := context.WithCancel(context.Background())
	go func() {
		defer logged()
		p.client.log.Error(message, "lock", p.name, "token", lock.token)
	}()
	sleep(logging, 5*time.Second)

	switch test := devserver.Default.Load(); {
	case p.onStuck != nil:
		p.onStuck(lock)
	case test != nil:
		test.Fail(devserver.Address(p.client.endpoints[0]), message+": "+p.name)
	case !p.client.wasInTest.Load(): // otherwise its test has ended, and others may follow
		os.Exit(1)
	}
}
