package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"tenure"
)

const longTTL = tenure.TTL(10 * time.Minute)

// step is a step of a job that calls the provider.
type step struct {
	Name, URL, Settle  string
	OnUnknown          string `json:"on_unknown"`
	Retry              ms     `json:"retry_ms"`
	Declare            any
	Value, Gate        string
	Catch, Odd, Beside bool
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
			return s.run(ctx, c, job, begun)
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
	onUnknown := tenure.OnUnknown(strings.ToUpper(cmp.Or(s.OnUnknown, "ask")))
	options := []tenure.StepOption{onUnknown, settleAt(s.Settle), longTTL}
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
		return s.charge(attempt.EffectKey)
	}
	value, err := tenure.Step(ctx, job, s.Name, work, options...)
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

func (s step) charge(effectKey string) (string, error) {
	status, body, err := callProvider("POST", s.URL, 0, effectKey)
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
	case s.Value == "unstorable":
		body = strings.Repeat("x", 300<<10)
	}

	if err != nil && s.Declare == "reject" {
		err = tenure.Reject(err)
	}
	return body, err
}
