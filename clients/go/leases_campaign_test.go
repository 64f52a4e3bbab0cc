package tenure

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// candidate is a running RunAsLeader whose work returns only when the test says so.
type candidate struct {
	terms chan term
	stop  context.CancelFunc
	ended chan error
}

type term struct {
	*Lock
	ctx    context.Context
	finish chan error
}

func startCandidate(t *testing.T, client *Client, name string, options ...CampaignOption) *candidate {
	ctx, stop := context.WithCancel(t.Context())
	c := &candidate{terms: make(chan term, 1), stop: stop, ended: make(chan error, 1)}
	work := func(ctx context.Context, leader *Lock) error {
		finish := make(chan error, 1)
		c.terms <- term{leader, ctx, finish}
		select {
		case err := <-finish:
			return err
		case <-t.Context().Done():
			return nil
		}
	}

	options = append([]CampaignOption{TTL(time.Hour)}, options...)
	go func() { c.ended <- client.RunAsLeader(ctx, name, work, options...) }()
	return c
}

func receive[T any](t *testing.T, description string, from chan T) T {
	t.Helper()
	eventually(t, description, func() bool { return len(from) > 0 })
	return <-from
}

func (c *candidate) nextTerm(t *testing.T) term {
	t.Helper()
	return receive(t, "a term begins", c.terms)
}

func (c *candidate) result(t *testing.T) error {
	t.Helper()
	return receive(t, "the campaign ends", c.ended)
}

func wantsNoLeader(t *testing.T, name string) {
	t.Helper()
	_, _, err := connect(t).GetLeader(t.Context(), name)
	wants(t, err, ErrNotFound)
}

var errNoPrices = errors.New("no prices")

func TestACampaignEndsWithItsWork(t *testing.T) {
	t.Parallel()
	for _, wanted := range []error{nil, errNoPrices, context.Canceled} {
		client, name := connect(t), unique()
		log := recordLog(client)
		ann := startCandidate(t, client, name)

		ann.nextTerm(t).finish <- wanted

		wants(t, ann.result(t), wanted)
		wantsNoLeader(t, name)
		log.wants(t, "level=", 0)
	}
}

func TestWorkMayReleaseItsOwnLock(t *testing.T) {
	t.Parallel()
	work := func(ctx context.Context, leader *Lock) error {
		defer leader.Release(ctx)
		return errNoPrices
	}

	err := connect(t).RunAsLeader(t.Context(), unique(), work)

	wants(t, err, errNoPrices)
}

func TestWorkThatPanicsStepsDown(t *testing.T) {
	t.Parallel()
	name := unique()

	func() {
		defer func() { recover() }()
		connect(t).RunAsLeader(t.Context(), name, func(context.Context, *Lock) error { panic("no prices") })
	}()

	wantsNoLeader(t, name)
}

func TestALossEndsOnlyTheTermAndKeepsTheSessionUntilTheWorkReturns(t *testing.T) {
	t.Parallel()
	client := connect(t)
	log := recordLog(client)
	ann := startCandidate(t, client, unique())
	first := ann.nextTerm(t)

	loseByClock(first.session)
	<-first.ctx.Done()
	wants(t, context.Cause(first.ctx), ErrLost)
	if !sessionExists(t, first.session) {
		t.Fatal("the session has ended while the work was running")
	}
	first.finish <- errNoPrices

	second := ann.nextTerm(t)
	if second.token <= first.token || second.session.id == first.session.id || second.owner == first.owner {
		t.Fatal("the second term must have a new token, session and owner")
	}
	log.wants(t, "lost the lock", 1)
	log.wants(t, "no prices", 1)
}

func TestALossThatOnlySteppingDownShowsEndsOnlyTheTerm(t *testing.T) {
	t.Parallel()
	client := connect(t)
	ann := startCandidate(t, client, unique())

	first := ann.nextTerm(t)
	forceRelease(t, client, first.Lock)
	first.finish <- nil

	second := ann.nextTerm(t)
	check(t, client.Change(t.Context(), "sessions:end", second.session.reference(), nil))
	second.finish <- errNoPrices

	ann.nextTerm(t)
}

func TestTheErrorOfAnOutageEndsOnlyTheTerm(t *testing.T) {
	t.Parallel()
	client := connect(t)
	log := recordLog(client)
	ann := startCandidate(t, client, unique())
	first := ann.nextTerm(t)

	began := bootTime()
	first.finish <- fmt.Errorf("no prices: %w", &RefusedError{Code: ErrRateLimited})
	second := ann.nextTerm(t)

	if paused := bootTime() - began; paused < termPauseMin {
		t.Fatal("the next term has begun after", paused)
	}
	log.wants(t, "only its term ends", 1)
	second.finish <- context.DeadlineExceeded // not from a call
	wants(t, ann.result(t), context.DeadlineExceeded)
}

func TestThePauseBetweenTermsDoublesUpToTheTTL(t *testing.T) {
	t.Parallel()
	const ttl, ms = 3 * time.Second, time.Millisecond

	var pause time.Duration
	for _, want := range []time.Duration{250 * ms, 500 * ms, 1000 * ms, 2000 * ms, ttl, ttl} {
		if pause = pauseAfterTerm(pause, ttl-1, ttl, ErrUnavailable); pause != want {
			t.Fatal("got", pause, "and not", want)
		}
	}

	if got := pauseAfterTerm(pause, ttl, ttl, ErrUnavailable); got != 250*ms {
		t.Error("after a long term, the pause is", got)
	}
	if got := pauseAfterTerm(pause, 0, ttl, ErrLost); got != 0 {
		t.Error("after a loss, the pause is", got)
	}
}

func TestWorkThatReturnsInAnOutageDoesNotRunAgain(t *testing.T) {
	t.Parallel()
	client, isDown := connectThroughOutage(t)
	ann := startCandidate(t, client, unique(), TTL(renewedTTL))
	first := ann.nextTerm(t)

	isDown.Store(true)
	first.finish <- nil

	check(t, ann.result(t))
}

func TestWorkThatFailsInAnOutageEndsOnlyTheTerm(t *testing.T) {
	t.Parallel()
	client, isDown := connectThroughOutage(t)
	log := recordLog(client)
	ann := startCandidate(t, client, unique(), TTL(renewedTTL))
	first := ann.nextTerm(t)

	isDown.Store(true)
	first.finish <- errNoPrices
	eventually(t, "it logs the error", func() bool { return log.count("has failed") > 0 })
	isDown.Store(false)

	ann.nextTerm(t).finish <- nil
	check(t, ann.result(t))
}

func TestAStopKeepsTheLockUntilTheWorkReturns(t *testing.T) {
	t.Parallel()
	for returned, wanted := range map[error]error{context.Canceled: nil, errNoPrices: errNoPrices} {
		client, name := connect(t), unique()
		ann := startCandidate(t, client, name)
		first := ann.nextTerm(t)

		ann.stop()
		<-first.ctx.Done()
		check(t, first.Publish(t.Context(), "stopping"))
		first.finish <- fmt.Errorf("wrapped: %w", returned)

		wants(t, ann.result(t), wanted)
		wantsNoLeader(t, name)
	}
}

func TestAStopEndsACampaignInAnOutageEvenAfterALoss(t *testing.T) {
	t.Parallel()
	for _, isLost := range []bool{false, true} {
		client, isDown := connectThroughOutage(t)
		ann := startCandidate(t, client, unique())
		first := ann.nextTerm(t)

		isDown.Store(true)
		ann.stop()
		if isLost {
			loseByClock(first.session)
		}
		first.finish <- nil

		check(t, ann.result(t))
	}
}

func TestCloseStopsLeadersAndCandidates(t *testing.T) {
	t.Parallel()
	client, direct, name := connect(t), connect(t), unique()
	ann := startCandidate(t, client, name)
	first := ann.nextTerm(t)
	bob := startCandidate(t, client, name)
	awaitWaiters(t, direct, name, 1)

	client.Close()

	check(t, bob.result(t))
	awaitWaiters(t, direct, name, 0)
	<-first.ctx.Done()
	first.finish <- nil
	check(t, ann.result(t))
	wantsNoLeader(t, name)
	wants(t, startCandidate(t, client, name).result(t), ErrInvalid)
}

// refusingClient is a client whose acquires are refused with a code, unless that is empty.
type refusingClient struct {
	*Client
	code     atomic.Value
	refusals atomic.Int64
}

func connectRefusing(t *testing.T, code Code) *refusingClient {
	c := new(refusingClient)
	c.code.Store(code)
	c.Client = connect(t, startRefusingProxy(t, func(_, body string) Code {
		code := c.code.Load().(Code)
		if code == "" || !strings.Contains(body, "session_id") {
			return ""
		}
		c.refusals.Add(1)
		return code
	}))
	return c
}

// refuse returns when several acquires have been refused with this code.
func (c *refusingClient) refuse(t *testing.T, code Code) {
	c.code.Store(code)
	before := c.refusals.Load()
	eventually(t, "it keeps trying", func() bool { return c.refusals.Load() > before+3 })
}

func TestAMistakeEndsACampaignThatNoServerHasAccepted(t *testing.T) {
	t.Parallel()
	for _, code := range []Code{ErrInvalid, ErrNotFound, ErrUnauthenticated, ErrDenied} {
		wants(t, startCandidate(t, connectRefusing(t, code).Client, unique()).result(t), code)
	}

	client := connect(t)
	client.namespace = "missing"
	wants(t, startCandidate(t, client, unique()).result(t), ErrInvalid)
}

func TestACampaignOutlastsOtherRefusalsAndWarnsOnceForEachReason(t *testing.T) {
	t.Parallel()
	client := connectRefusing(t, ErrQuota)
	log := recordLog(client.Client)
	ann := startCandidate(t, client.Client, unique())

	client.refuse(t, ErrQuota)
	client.refuse(t, "ROLLED_BACK")
	client.code.Store(Code(""))

	ann.nextTerm(t)
	log.wants(t, "cannot campaign", 2)
	log.wants(t, "can campaign again", 1)
}

func TestACampaignThatWasQueuedOutlastsARefusedPermission(t *testing.T) {
	t.Parallel()
	client, direct, name := connectRefusing(t, ""), connect(t), unique()
	client.waitTry = 100 * time.Millisecond
	holder, err := direct.Lock(t.Context(), name, TTL(time.Hour))
	check(t, err)
	ann := startCandidate(t, client.Client, name)
	awaitWaiters(t, direct, name, 1)

	client.refuse(t, ErrDenied)
	check(t, holder.Release(t.Context()))
	client.code.Store(Code(""))

	ann.nextTerm(t)
}

func TestACandidateWarnsOfAnOutageDuringItsWait(t *testing.T) {
	t.Parallel()
	client, isDown := connectThroughOutage(t)
	log, direct, name := recordLog(client), connect(t), unique()
	_, err := direct.Lock(t.Context(), name, TTL(time.Hour))
	check(t, err)
	startCandidate(t, client, name, TTL(renewedTTL))
	awaitWaiters(t, direct, name, 1)

	isDown.Store(true)
	eventually(t, "it warns", func() bool { return log.count("cannot campaign") > 0 })
	isDown.Store(false)

	eventually(t, "it says that the outage is over", func() bool { return log.count("can campaign again") > 0 })
}

func TestACampaignIsRefusedInsideBegunWorkAndInsideItself(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	nothing := func(context.Context, *Lock) error { return nil }
	begun, end := beginWork(t.Context(), begunWork{client: client})
	defer end()
	first := startCandidate(t, client, name).nextTerm(t)

	wants(t, client.RunAsLeader(begun, unique(), nothing), ErrInvalid)
	wants(t, client.RunAsLeader(first.ctx, name, nothing), ErrInvalid)
	check(t, client.RunAsLeader(first.ctx, unique(), nothing))
}

func TestOnStuckReplacesTheExitAndTheCampaignKeepsWaiting(t *testing.T) {
	t.Parallel()
	client, stuck := connect(t), make(chan *Lock, 2)
	client.stuckAfter = 30 * time.Millisecond
	log := recordLog(client)
	ann := startCandidate(t, client, unique(), OnStuck(func(lost *Lock) { stuck <- lost }))
	first := ann.nextTerm(t)

	loseByClock(first.session)

	if receive(t, "OnStuck is called", stuck) != first.Lock || len(ann.terms) > 0 {
		t.Fatal("OnStuck gets the lost lock, and no term begins")
	}
	eventually(t, "it is logged", func() bool { return log.count("level=ERROR") == 1 })
	first.finish <- nil
	ann.nextTerm(t)
}

func TestStuckWorkEndsTheProcess(t *testing.T) {
	t.Parallel()
	if os.Getenv("CHILD_IS_STUCK") != "" {
		client := connect(t)
		client.stuckAfter = 30 * time.Millisecond
		ann := startCandidate(t, client, unique())
		loseByClock(ann.nextTerm(t).session)
		t.Fatal(ann.result(t))
	}
	child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), "CHILD_IS_STUCK=1")

	output, _ := child.CombinedOutput()

	isLogged := strings.Contains(string(output), "is still running")
	if child.ProcessState.ExitCode() != 1 || !isLogged || strings.Contains(string(output), "FAIL") {
		t.Fatalf("%v: %s", child.ProcessState, output)
	}
}

func wantsElection(t *testing.T, name string, wanted bool) {
	t.Helper()
	var reply struct{ Lock struct{ Election bool } }
	check(t, connect(t).Read(t.Context(), "locks:get", Fields{"name": name}, &reply))
	if reply.Lock.Election != wanted {
		t.Errorf("election is %v, want %v", reply.Lock.Election, wanted)
	}
}

func TestACampaignIsAnElection(t *testing.T) {
	t.Parallel()
	name := unique()

	startCandidate(t, connect(t), name).nextTerm(t)

	wantsElection(t, name, true)
}

func TestLeaderIsAnElectionButALockIsNot(t *testing.T) {
	t.Parallel()
	client, led, locked := connect(t), unique(), unique()

	_, err := client.Leader(t.Context(), led, TTL(time.Hour))
	check(t, err)
	_, err = client.Lock(t.Context(), locked, TTL(time.Hour), Value("10.0.0.4:80"))
	check(t, err)

	wantsElection(t, led, true)
	wantsElection(t, locked, false)
}
