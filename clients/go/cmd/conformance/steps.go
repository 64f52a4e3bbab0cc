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
	"strings"
	"sync"
	"syscall"
	"time"

	"tenure"
)

const longTTL = tenure.TTL(10 * time.Minute)

// step is a step of a job that calls the provider, or a wait or a sleep.
type step struct {
	Name, URL, Settle  string
	OnUnknown          string `json:"on_unknown"`
	Retry              ms     `json:"retry_ms"`
	Declare            any
	Value, Gate        string
	Catch, Odd, Beside bool
	TTL                ms `json:"ttl_ms"`
	Enqueue, Seen      string
	Cancellable        bool
	Wait               *ms `json:"wait_ms"`
	Sleep              *ms `json:"sleep_ms"`
	Inside             string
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
	handle := func(ctx context.Context, job *tenure.Job) error {
		var handler struct {
			Effect step
			Steps  []step
		}
		payload := strings.ReplaceAll(string(job.Payload), "$delivery", fmt.Sprint(a.URL, "/", job.Token))
		if err := json.Unmarshal([]byte(payload), &handler); err != nil {
			return err
		}

		if _, err := handler.Effect.charge(ctx, c, job.EffectKey); err != nil {
			return err
		}
		_, err := runSteps(ctx, c, job, handler.Steps, "")
		return err
	}
	worker := c.Worker(a.Queue, handle, tenure.Concurrency(a.Concurrency),
		tenure.Visibility(a.Visibility.duration()), tenure.Grace(a.Grace.duration()))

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

// runSteps runs the steps of a job, and returns their values.
func runSteps(ctx context.Context, c *tenure.Client, job *tenure.Job, steps []step, lockName string) ([]any, error) {
	if lockName != "" {
		lock, err := c.Lock(ctx, lockName, longTTL)
		if err != nil {
			return nil, err
		}
		defer lock.Release(ctx)
	}

	var outcomes []func() (any, error)
	for _, s := range steps {
		starting, begun := context.WithCancel(context.Background())
		outcome := sync.OnceValues(func() (any, error) {
			defer begun()
			value, err := s.run(ctx, c, job, begun)
			if err != nil {
				return nil, err
			}
			return value, s.reportSeen(value)
		})
		outcomes = append(outcomes, outcome)

		if s.Beside {
			go outcome()
			<-starting.Done()
		} else if _, err := outcome(); err != nil {
			return nil, err
		}
	}

	var values []any
	for _, outcome := range outcomes {
		value, err := outcome()
		if err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, nil
}

func (s step) run(ctx context.Context, c *tenure.Client, job *tenure.Job, begun func()) (any, error) {
	run := s.runStep
	if s.Wait != nil || s.Sleep != nil {
		run = s.runWait
	}
	value, err := run(ctx, c, job, begun)
	if err == nil || !s.Catch {
		return value, err
	}

	var failed *tenure.FailedError
	if errors.As(err, &failed) {
		return response{"type": failed.Type, "message": failed.Message, "code": failed.Code}, nil
	}
	c.Put(ctx, "compensated", "yes")
	return "caught", nil
}

func (s step) runStep(ctx context.Context, c *tenure.Client, job *tenure.Job, begun func()) (any, error) {
	onUnknown := tenure.OnUnknown(strings.ToUpper(cmp.Or(s.OnUnknown, "ask")))
	ttl := cmp.Or(tenure.TTL(s.TTL.duration()), longTTL)
	options := []tenure.StepOption{onUnknown, settleAt(s.Settle), ttl}
	switch s.Declare {
	case true:
		options = append(options, tenure.FailsWith(tenure.ErrorType[*ProviderError]()))
	case "all":
		options = append(options, tenure.FailsWith(tenure.ErrorType[error]()))
	}

	work := func(ctx context.Context, attempt tenure.Attempt) (string, error) {
		begun()
		if err := s.passGate(ctx, c); err != nil {
			return "", err
		}
		return s.charge(ctx, c, attempt.EffectKey)
	}
	return tenure.Step(ctx, job, s.Name, work, options...)
}

func (s step) runWait(ctx context.Context, c *tenure.Client, job *tenure.Job, begun func()) (any, error) {
	begun()

	work := func(ctx context.Context, _ tenure.Attempt) (any, error) { return s.wait(ctx, job) }
	switch s.Inside {
	case "step":
		return tenure.Step(ctx, job, "outer", work, longTTL)
	case "once":
		done, err := tenure.OnceJSON(ctx, c, "outer", work, longTTL)
		return done.Result, err
	}
	return s.wait(ctx, job)
}

func (s step) wait(ctx context.Context, job *tenure.Job) (any, error) {
	if s.Sleep != nil {
		return "slept", tenure.Sleep(ctx, job, s.Name, s.Sleep.duration())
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
	for {
		_, err := c.Get(ctx, s.Gate)
		if err == nil {
			_, err = c.Put(ctx, s.Gate+"/passed", "yes")
		}
		if !errors.Is(err, tenure.ErrNotFound) {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func (s step) charge(ctx context.Context, c *tenure.Client, effectKey string) (string, error) {
	requestCtx := ctx
	if !s.Cancellable {
		requestCtx = context.Background()
	}

	status, body, err := callProviderContext(requestCtx, "POST", s.URL, 0, effectKey)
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
		err = refusedWith(status)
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
