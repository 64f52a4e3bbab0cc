package tenure

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"
)

// jobResultMax is the size in bytes of the largest job result that the server stores.
const jobResultMax = 16 << 10

// resultWaitMax is how long one call waits for a result. Proxies may close a connection that is
// silent for longer.
const resultWaitMax = 20 * time.Second

// Returning makes a handler for a Worker that stores what handle returns as the job's result.
//
// If JSON cannot hold the result, or it has more than 16 KiB, the job is still done. The worker
// logs a warning the first time, and readers get ErrResultNotRetained.
func Returning[T any](handle func(context.Context, *Job) (T, error)) func(context.Context, *Job) error {
	return func(ctx context.Context, job *Job) error {
		result, err := handle(ctx, job)
		if err == nil {
			job.resultErr = recovering(func() (err error) {
				job.result, err = encodeJobResult(result)
				return err
			})
		}
		return err
	}
}

func encodeJobResult(result any) ([]byte, error) {
	if result == nil {
		return nil, nil
	}
	if hasOnlyUnexportedFields(reflect.ValueOf(result)) {
		return nil, fmt.Errorf("%T has no exported fields", result)
	}
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(result)
	text := bytes.TrimSpace(buffer.Bytes())
	if len(text) > jobResultMax {
		return nil, fmt.Errorf("it has %d bytes, and the limit is %d", len(text), jobResultMax)
	}
	return text, err
}

// Result decodes the job's result into a pointer, unless that is nil or the job is done without a
// result. A result that is not JSON, such as a command's output, needs a *string or an *any.
//
// It waits as long as Wait allows, even through an outage, and by default not at all. Errors:
//   - ErrInFlight: the job has not finished. The facts "state" and "waiting_for" say why.
//   - *JobFailedError: it is dead or cancelled.
//   - ErrResultNotRetained: it is done, but its result was not stored, or is no longer stored.
//   - ErrNotFound: the job is unknown.
func (j JobHandle) Result(ctx context.Context, into any, options ...ResultOption) (err error) {
	defer observeFailure(ctx, &err)
	ctx = unobserved(ctx)
	o, err := collect(options)
	if err != nil {
		return err
	}

	// The first read does not wait, so that a caller whose context ends still learns the state.
	began := time.Now()
	left := func() time.Duration { return o.wait - time.Since(began) }
	err = j.readResult(ctx, into, 0)

	for isRetryable(err) && left() > 0 {
		sent := time.Now()
		latest := j.readResult(ctx, into, min(left(), resultWaitMax))
		if !isRetryable(latest) {
			return latest
		}

		// A call that has waited needs no pause, but one that has failed at once does.
		sleep(ctx, min(pauseMax-time.Since(sent), left()))
		if ctx.Err() != nil {
			return errors.Join(err, ctx.Err())
		}
		err = latest
	}
	return err
}

func (j JobHandle) readResult(ctx context.Context, into any, wait time.Duration) error {
	job, err := j.read(ctx, wait)
	if ended, _ := jobOfKey(err); willNotRun(ended.State) {
		job = ended
		job.Key = j.key
	} else if err != nil {
		return err
	}
	return job.decodeResult(into)
}

// read returns the job when it has finished, when the wait has passed, or after a failed try.
func (j JobHandle) read(ctx context.Context, wait time.Duration) (storedJob, error) {
	c := j.client
	var reply struct{ Job storedJob }
	err := j.call(ctx, func(ref Fields) error {
		// This gets a single try, because a retry would wait for the whole time again.
		if wait > 0 {
			body := ref.with(Fields{"wait_ms": wait.Milliseconds()})
			err := c.once(ctx, wait+min(c.timeout, tryMax), c.waits, "jobs:get", body, &reply)
			if err == nil || finalRefusal(err) != nil {
				return err
			}
		}

		// A distant deadline must not extend the Wait. Begun work still waits out an outage.
		reading := ctx
		if _, hasDeadline := unobserved(ctx).Deadline(); hasDeadline && begunWorkOf(ctx) == nil {
			var cancel context.CancelFunc
			reading, cancel = context.WithTimeout(ctx, c.timeout)
			defer cancel()
		}
		return c.Read(reading, "jobs:get", ref, &reply)
	})
	return reply.Job, err
}

// storedJob is a job in the format of the server.
type storedJob struct {
	ID, Queue, Key, State    string
	Reason, Progress, Result string
	ResultBytes              []byte `json:"result_bytes"`
	Attempt                  int
	Attempts                 []struct{ Error string }
	Headers                  map[string]string
	Remaining                int64    `json:"remaining_ms,string"`
	WaitingFor               []string `json:"waiting_for"`
	Unread                   []string
	Cleanup                  *JobCleanup
	ReasonCode               string `json:"reason_code"`

	Dropped []struct {
		Name, Value string
		Outcome     SendOutcome
		AgeMs       int64 `json:"age_ms,string"`
	} `json:"dropped_values"`
}

func willNotRun(state string) bool { return state == "dead" || state == "cancelled" }

func (j storedJob) decodeResult(into any) error {
	name := jobName(j.ID, j.Key)
	facts := map[string]string{"job": j.ID, "state": j.State}
	switch {
	case willNotRun(j.State):
		return &JobFailedError{ID: j.ID, Key: j.Key, State: j.State, LastError: j.lastError()}
	case j.State != "done":
		facts["waiting_for"] = strings.Join(j.WaitingFor, ",")
		return &RefusedError{Code: ErrInFlight, Facts: facts, Retryable: true,
			Detail: fmt.Sprintf("%s has not finished: %s", name, j.describeState())}
	case j.Reason != "":
		return &RefusedError{Code: ErrResultNotRetained, Facts: facts,
			Detail: fmt.Sprintf("%s is done, but has no result: %s", name, j.Reason)}
	}

	text := either(j.Result, j.ResultBytes)
	if text == "" || into == nil {
		return nil
	}
	if err := decodeJSONOrText(text, into); err != nil {
		return undecodableError{
			fmt.Errorf("tenure: %s is done, but its result does not fit a %T: %w", name, into, err),
		}
	}
	return nil
}

func (j storedJob) describeState() string {
	names := "`" + strings.Join(j.WaitingFor, "`, `") + "`"
	switch j.State {
	case "waiting":
		return "it waits for " + names
	case "sleeping":
		return "it sleeps in " + names
	case "needs-decision":
		if j.Reason != "" {
			return j.Reason
		}
		return "its step " + names + " needs a decision"
	case "snoozed":
		return "it is snoozed"
	case "backoff":
		return strings.TrimSuffix("it waits for a retry after: "+j.lastError(), " after: ")
	}
	return "its state is " + j.State
}

// lastError returns the newest error of an attempt, after the reason if the job will not run.
func (j storedJob) lastError() string {
	newest := ""
	for _, attempt := range j.Attempts {
		newest = or(attempt.Error, newest)
	}

	switch {
	case !willNotRun(j.State) || j.Reason == "":
		return newest
	case strings.Contains(j.Reason, newest):
		return j.Reason
	}
	return j.Reason + ": " + newest
}
