package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"tenure"
)

const (
	longTTL      = tenure.TTL(10 * time.Minute)
	pollInterval = 20 * time.Millisecond
)

// step is an entry in the list of a handler, such as a step that calls the provider, or a wait.
type step struct {
	Name, URL, Settle string
	OnUnknown         string `json:"on_unknown"`
	RetryFor          ms     `json:"retry_for_ms"`
	Retry             ms     `json:"retry_ms"`
	Declare           any
	Value, Gate       string
	Catch, Odd        bool
	TTL               ms `json:"ttl_ms"`
	Enqueue, Seen     string
	Cancellable       bool
	Inserted          bool
	Wait              *ms `json:"wait_ms"`
	Sleep             *ms `json:"sleep_ms"`
	SleepUntilIn      *ms `json:"sleep_until_in_ms"`
	Inside            string
	Timeout           ms   `json:"timeout_ms"`
	AwaitsCancel      bool `json:"awaits_cancel"`

	Join             [][]step
	Cancels          bool
	Try, Undo, Steps []step
	Pause            *ms    `json:"pause_ms"`
	UntilKey         string `json:"until_key"`
	Keyed, Keyless   string
	Locked           string
	Shared           bool
	AroundSteps      bool `json:"around_steps"`

	Patched string
	Then    []step
	Retire  []string

	Ended     bool
	Outcome   string
	IfDone    []step `json:"if_done"`
	Otherwise []step
	Received  string
	Ignore    []string
}

// generatedHandler is the payload of a generated job.
type generatedHandler struct {
	Effect   step
	Steps    []step
	Versions [][]step
	Cleanup  *generatedHandler
}

// errUndone ends a handler that has undone its steps. It then returns "declined".
var errUndone = errors.New("the steps were undone")

// cancellableKey marks the context of a branch that its join may cancel.
type cancellableKey struct{}

// Declined is the program's own error for a refused charge.
type Declined struct{}

func (Declined) Error() string { return "declined" }

// declaring returns the option for the field `declare`.
func declaring(declare any) tenure.WorkOption {
	switch declare {
	case true:
		return tenure.FailsWith(tenure.ErrorType[*ProviderError]())
	case "own":
		return tenure.FailsWith(tenure.ErrorType[Declined]())
	case "all":
		return tenure.FailsWith(tenure.ErrorType[error]())
	}
	return tenure.FailsWith()
}

// errorFor returns the work's error for a status other than 2xx.
func errorFor(status int, declare any) error {
	isRefused := status/100 == 4 && status != http.StatusTooManyRequests
	switch {
	case isRefused && declare == "own":
		return Declined{}
	case isRefused && declare == "bare":
		return tenure.Reject(errors.New("declined"))
	}
	return refusedWith(status)
}

// ProviderError is the one error type of a provider's library.
type ProviderError struct {
	StatusCode int
	Code       string
	cause      error
}

func refusedWith(status int) error {
	return &ProviderError{StatusCode: status, Code: fmt.Sprint("http_", status)}
}

func (e *ProviderError) Error() string { return fmt.Sprint("status ", e.StatusCode) }
func (e *ProviderError) Unwrap() error { return e.cause }

type oddError struct{}

func (e oddError) Error() string { panic(e) }

// workGenerated starts a worker whose jobs describe their own handlers. SIGTERM stops it, and the
// process then exits.
func workGenerated(c *tenure.Client, l line) {
	a := l.Args
	handle := func(ctx context.Context, job *tenure.Job) (any, error) {
		var handler generatedHandler
		payload := strings.ReplaceAll(string(job.Payload), "$delivery", fmt.Sprint(a.URL, "/", job.Token))
		if err := json.Unmarshal([]byte(payload), &handler); err != nil {
			return nil, err
		}
		if job.Ended != nil {
			handler = *handler.Cleanup
		}

		body, err := handler.Effect.charge(ctx, c, job.EffectKey)
		if err != nil {
			return nil, err
		}
		if handler.Versions != nil {
			version, err := strconv.Atoi(body)
			if err != nil {
				return nil, err
			}
			handler.Steps = handler.Versions[version]
		}

		values, err := runSteps(ctx, c, job, handler.Steps)
		if err == errUndone {
			return "declined", nil
		}
		return values, err
	}

	options := []tenure.WorkerOption{tenure.Concurrency(a.Concurrency),
		tenure.Visibility(a.Visibility.duration()), tenure.Grace(a.Grace.duration())}
	if a.CleanupQueue != "" {
		options = append(options, tenure.Also(a.CleanupQueue, tenure.Returning(handle)))
	}
	worker := c.Worker(a.Queue, tenure.Returning(handle), options...)

	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	go func() {
		if err := worker.Run(running); err != nil {
			log.Print(err)
		}
		stop()
		c.Close()
		os.Exit(0)
	}()
}

// runLocked runs the entry's steps, under its lock if it has one.
func (s step) runLocked(ctx context.Context, c *tenure.Client, job *tenure.Job) ([]any, error) {
	if s.Locked != "" {
		options := addIf([]tenure.LockOption{longTTL}, s.Shared, tenure.Shared())
		options = addIf(options, s.AroundSteps, tenure.LockOption(tenure.AroundSteps))
		lock, err := c.Lock(ctx, s.Locked, options...)
		if err != nil {
			return nil, err
		}
		defer lock.Release(ctx)
	}
	return runSteps(ctx, c, job, s.Steps)
}

// runSteps runs the steps of a job, and returns their values.
func runSteps(ctx context.Context, c *tenure.Client, job *tenure.Job, steps []step) ([]any, error) {
	values := []any{}
	for _, s := range steps {
		value, err := s.run(ctx, c, job)
		if err != nil {
			return nil, err
		}
		if err := s.reportSeen(value); err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, nil
}

func (s step) run(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	if s.Outcome != "" {
		return s.branchOnOutcome(ctx, c, job)
	}

	value, err := s.runUncaught(ctx, c, job)
	return s.applyCatch(ctx, c, value, err)
}

func (s step) applyCatch(ctx context.Context, c *tenure.Client, value any, err error) (any, error) {
	if err == nil || !s.Catch {
		return value, err
	}

	if failed, ok := errors.AsType[*tenure.FailedError](err); ok {
		return response{"type": failed.Type, "message": failed.Message, "code": failed.Code}, nil
	}
	c.Put(ctx, "compensated", "yes")
	return "caught", nil
}

func (s step) runUncaught(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	switch {
	case s.Wait != nil || s.Sleep != nil || s.SleepUntilIn != nil:
		return s.runInside(ctx, c, job, func(ctx context.Context) (any, error) {
			return s.wait(ctx, job)
		})
	case s.Ended:
		return describeEnded(job.Ended), nil
	case s.Join != nil:
		return s.runJoin(ctx, c, job)
	case s.Try != nil:
		return s.runTry(ctx, c, job)
	case s.Locked != "":
		return s.runLocked(ctx, c, job)
	case s.Patched != "":
		return s.branchOnPatch(ctx, c, job)
	case s.Retire != nil:
		return nil, tenure.Retire(ctx, job, s.Retire...)
	case s.Received != "":
		return receivedBy(ctx, job, s.Received)
	case s.Ignore != nil:
		job.Ended.Ignore(s.Ignore...)
		return nil, nil
	case s.Keyed != "" || s.Keyless != "":
		return nil, s.runChange(ctx, c, job)
	case s.UntilKey != "":
		return nil, awaitKey(context.WithoutCancel(ctx), c, s.UntilKey)
	case s.Pause != nil:
		time.Sleep(s.Pause.duration())
		return nil, nil
	}
	return s.runInside(ctx, c, job, func(ctx context.Context) (any, error) {
		return s.runStep(ctx, c, job)
	})
}

func describeEnded(ended *tenure.EndedJob) any {
	if ended == nil {
		return nil
	}
	return response{
		"id": ended.ID, "queue": ended.Queue, "cause": ended.Cause, "reason": ended.Reason,
		"effect_key": ended.EffectKey, "steps": append([]string{}, ended.Steps...),
		"may_have_run": ended.MayHaveRun,
	}
}

func receivedBy(ctx context.Context, job *tenure.Job, wait string) (any, error) {
	value, ok, err := tenure.ReceivedBy[any](ctx, job, wait)
	if !ok {
		value = "nothing"
	}
	return value, err
}

func (s step) branchOnPatch(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	isPatched, err := tenure.Patched(ctx, job, s.Patched)
	switch {
	case err != nil:
		return nil, err
	case isPatched:
		return runSteps(ctx, c, job, s.Then)
	}
	return runSteps(ctx, c, job, s.Otherwise)
}

func (s step) branchOnOutcome(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	outcome, err := tenure.OutcomeOf[string](ctx, job, s.Outcome, settleAt(s.Settle))

	var value any
	branch := s.Otherwise
	switch {
	case err != nil:
		value, err = s.applyCatch(ctx, c, nil, err)
	case outcome.IsDone():
		if outcome.HasValue() {
			value, err = outcome.Value()
		}
		value = response{"done": value}
		branch = s.IfDone
	case outcome.Failure() != nil:
		value = response{"failed": outcome.Failure().Code}
	default:
		value = "no-effect"
	}
	if err != nil {
		return nil, err
	}

	_, err = runSteps(ctx, c, job, branch)
	return value, err
}

// runJoin runs each branch in a goroutine. With `cancels`, it behaves like errgroup.WithContext.
func (s step) runJoin(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	cancel := func(error) {}
	if s.Cancels {
		ctx, cancel = context.WithCancelCause(context.WithValue(ctx, cancellableKey{}, true))
		defer cancel(nil)
	}

	values := make([][]any, len(s.Join))
	ended := make(chan error, len(s.Join))
	for i, branch := range s.Join {
		go func() {
			var err error
			values[i], err = runSteps(ctx, c, job, branch)
			ended <- err
		}()
	}

	var first error
	for range s.Join {
		err := <-ended
		if err != nil && !s.Cancels {
			return nil, err
		}
		if err != nil && first == nil {
			first = err
			cancel(err)
		}
	}
	return values, first
}

func (s step) runTry(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	values, err := runSteps(ctx, c, job, s.Try)
	if !errors.As(err, new(*tenure.FailedError)) {
		return values, err
	}

	_, err = runSteps(ctx, c, job, s.Undo)
	return nil, cmp.Or(err, errUndone)
}

func (s step) runChange(ctx context.Context, c *tenure.Client, job *tenure.Job) error {
	if s.Inside != "step" {
		return s.change(ctx, c)
	}

	work := func(ctx context.Context, _ tenure.Attempt) (any, error) {
		return nil, s.change(ctx, c)
	}
	_, err := tenure.Step(ctx, job, s.Name, work, tenure.Retry, longTTL)
	return err
}

func (s step) change(ctx context.Context, c *tenure.Client) (err error) {
	switch s.Keyless {
	case "enqueue":
		_, err = c.Enqueue(ctx, "mails", []byte(s.Name))
	case "counter":
		_, err = c.Counter(s.Name).Add(ctx, 1)
	case "update":
		_, err = c.Update(ctx, s.Name, func(tenure.Record) (string, error) { return "x", nil })
	case "schedule":
		_, err = c.Schedule(s.Name).Run(ctx)
	case "publish":
		err = c.Change(ctx, "configs:publish", tenure.Fields{"key": s.Name, "content": "1"}, nil)
	case "put":
		_, err = c.Put(ctx, s.Name, "yes")
	}

	switch s.Keyed {
	case "once":
		work := func(context.Context, tenure.Attempt) (string, error) { return "done", nil }
		_, err = c.Once(ctx, s.Name, work, tenure.Scope(""), longTTL)
	case "enqueue":
		_, err = c.Enqueue(ctx, "mails", []byte(s.Name), tenure.IdempotencyKey(s.Name))
	case "take":
		_, err = c.Pool("stock").Take(ctx, s.Name, 1)
	case "reserve":
		var hold *tenure.Reservation
		if hold, err = c.Reserve(ctx, "stock", 1, tenure.IdempotencyKey(s.Name)); err == nil {
			defer hold.Cancel(ctx)
			err = hold.Confirm(ctx)
		}
	}
	return err
}

func (s step) runStep(ctx context.Context, c *tenure.Client, job *tenure.Job) (any, error) {
	onUnknown := tenure.OnUnknown(strings.ToUpper(cmp.Or(s.OnUnknown, "ask")))
	ttl := cmp.Or(tenure.TTL(s.TTL.duration()), longTTL)
	options := []tenure.StepOption{onUnknown, settleAt(s.Settle), ttl, declaring(s.Declare)}
	options = addIf(options, s.Inserted, tenure.StepOption(tenure.Inserted))
	options = addIf(options, s.RetryFor > 0, tenure.StepOption(tenure.RetryFor(s.RetryFor.duration())))

	work := func(ctx context.Context, attempt tenure.Attempt) (string, error) {
		for s.AwaitsCancel && !job.CancelRequested() {
			time.Sleep(pollInterval)
		}
		if err := s.passGate(ctx, c); err != nil {
			return "", err
		}
		return s.charge(ctx, c, attempt.EffectKey)
	}
	return tenure.Step(ctx, job, s.Name, work, options...)
}

// runInside makes a call in the work that `inside` names, or else directly.
func (s step) runInside(
	ctx context.Context, c *tenure.Client, job *tenure.Job, call func(context.Context) (any, error),
) (any, error) {
	work := func(ctx context.Context, _ tenure.Attempt) (any, error) { return call(ctx) }
	switch s.Inside {
	case "step":
		return tenure.Step(ctx, job, "outer", work, longTTL)
	case "once":
		done, err := tenure.OnceJSON(ctx, c, "outer", work, tenure.Scope(""), longTTL)
		return done.Result, err
	}
	return call(ctx)
}

func (s step) wait(ctx context.Context, job *tenure.Job) (any, error) {
	if s.Sleep != nil {
		return "slept", tenure.Sleep(ctx, job, s.Name, s.Sleep.duration())
	}

	if s.SleepUntilIn != nil {
		return "slept", tenure.SleepUntil(ctx, job, s.Name, time.Now().Add(s.SleepUntilIn.duration()))
	}

	value, ok, err := tenure.WaitFor[any](ctx, job, s.Name, s.Wait.duration())
	if !ok {
		value = "timed-out"
	}
	return value, err
}

func (s step) reportSeen(value any) error {
	if s.Seen == "" {
		return nil
	}
	outcome, isText := value.(string)
	if !isText {
		outcome = "failed"
	}
	_, _, err := callProvider("POST", s.Seen+outcome, 0, "")
	return err
}

func (s step) passGate(ctx context.Context, c *tenure.Client) error {
	if s.Gate == "" {
		return nil
	}
	if err := awaitKey(ctx, c, s.Gate); err != nil {
		return err
	}
	_, err := c.Put(ctx, s.Gate+"/passed", "yes")
	return err
}

func awaitKey(ctx context.Context, c *tenure.Client, key string) error {
	for {
		if _, err := c.Get(ctx, key); !errors.Is(err, tenure.ErrNotFound) {
			return err
		}
		time.Sleep(pollInterval)
	}
}

func (s step) charge(ctx context.Context, c *tenure.Client, effectKey string) (string, error) {
	requestCtx := ctx
	if !s.Cancellable && ctx.Value(cancellableKey{}) == nil {
		requestCtx = context.Background()
	}

	status, body, err := callProviderContext(requestCtx, "POST", s.URL, s.Timeout, effectKey)
	switch {
	case s.Odd:
		return "", oddError{}
	case err != nil:
		err = &ProviderError{cause: err}
	case status == http.StatusTooManyRequests && s.Retry > 0:
		return "", tenure.RetryableAfter(s.Retry.duration(), refusedWith(status))
	case status == http.StatusTooManyRequests:
		return "", tenure.Snooze(100 * time.Millisecond)
	case status >= 300:
		err = errorFor(status, s.Declare)
	case s.Enqueue != "":
		_, err = c.Enqueue(ctx, "mails", []byte(s.Enqueue), tenure.IdempotencyKey(s.Enqueue))
	case s.Value == "unstorable":
		body = strings.Repeat("x", 300<<10)
	}

	if err != nil && s.Declare == "reject" {
		err = tenure.Reject(err)
	}
	return body, err
}
