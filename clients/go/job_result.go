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

// JobFailedError means that a job has ended without a result.
type JobFailedError struct {
	ID        string // identifies the job
	State     string // "dead" or "cancelled"
	LastError string // why it has ended, with the error of its last attempt; empty if it is deleted
}

// Error names the job, its state and its last error.
func (e *JobFailedError) Error() string {
	return strings.TrimSuffix(fmt.Sprintf("tenure: job %s is %s: %s", e.ID, e.State, e.LastError), ": ")
}

// EnqueuedJob is the producer's handle of a job.
type EnqueuedJob struct {
	ID        string // identifies the job
	Duplicate bool   // an earlier job has the IdempotencyKey or MergeKey, so none was added
	State     string // for a duplicate, the earlier job's state, such as "ready" or "done"

	client     *Client
	queue, key string
}

// JobResult is [EnqueuedJob.Result] for the job with this id.
func (c *Client) JobResult(ctx context.Context, id string, into any, options ...ResultOption) error {
	return EnqueuedJob{ID: id, client: c}.Result(ctx, into, options...)
}

// JobResultByKey is [EnqueuedJob.Result] for the job with this IdempotencyKey.
func (c *Client) JobResultByKey(ctx context.Context, queue string, key Key, into any, options ...ResultOption) error {
	text, err := KeyText(key)
	if err != nil {
		return err
	}
	return EnqueuedJob{client: c, queue: queue, key: text}.Result(ctx, into, options...)
}

// Result decodes the job's result into a pointer, unless that is nil or the job is done without a
// result. A result that is not JSON, such as a command's output, needs a *string or an *any.
//
// It waits as long as Wait allows, even through an outage, and by default not at all. Errors:
//   - ErrInFlight: the job has not ended yet. The fact "state" has its state.
//   - *JobFailedError: it is dead or cancelled.
//   - ErrResultNotRetained: it is done, but its result was not stored, or is no longer stored.
//   - ErrNotFound: the job is unknown.
func (j EnqueuedJob) Result(ctx context.Context, into any, options ...ResultOption) (err error) {
	defer observeFailure(ctx, &err)
	ctx = unobserved(ctx)
	o, err := collect(options)
	if err != nil {
		return err
	}
	for began, pause := time.Now(), pauseMin; ; pause = min(pause*3/2, pauseMax) {
		job, err := j.read(ctx)
		if err == nil {
			err = job.decodeResult(into)
		}
		left := o.wait - time.Since(began)
		if !isRetryable(err) || left <= 0 {
			return err
		}
		if !sleep(ctx, min(pause, left)) {
			return errors.Join(err, ctx.Err())
		}
	}
}

type storedJob struct {
	ID, State, Reason, Result string
	ResultBytes               []byte `json:"result_bytes"`
	Attempts                  []struct{ Error string }
}

// read prefers the key, which usually outlives the job. But it may be free again, or reused.
func (j EnqueuedJob) read(ctx context.Context) (storedJob, error) {
	// A distant deadline must not extend the Wait. Begun work still waits out an outage.
	_, hasDeadline := ctx.Deadline()
	if hasDeadline && begunWorkOf(ctx) == nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, j.client.timeout)
		defer cancel()
	}

	get := func(body Fields) (storedJob, error) {
		var reply struct{ Job storedJob }
		err := j.client.Read(ctx, "jobs:get", body, &reply)
		return reply.Job, err
	}
	if j.key == "" {
		return get(Fields{"id": j.ID})
	}
	job, err := get(Fields{"queue": j.queue, "key": j.key})
	var refused *RefusedError
	if errors.As(err, &refused) && isAny(err, ErrResultNotRetained, ErrNotFound) {
		job = storedJob{ID: refused.Facts["job"], State: refused.Facts["state"]}
	} else if err != nil {
		return job, err
	}
	if j.ID != "" && job.ID != j.ID {
		return get(Fields{"id": j.ID})
	}
	if willNotRun(job.State) {
		return job, nil
	}
	return job, err
}

func willNotRun(state string) bool { return state == "dead" || state == "cancelled" }

func (j storedJob) decodeResult(into any) error {
	facts := map[string]string{"job": j.ID, "state": j.State}
	switch {
	case willNotRun(j.State):
		reason := j.Reason
		if last := len(j.Attempts) - 1; last >= 0 && !strings.Contains(reason, j.Attempts[last].Error) {
			reason = strings.TrimPrefix(reason+": "+j.Attempts[last].Error, ": ")
		}
		return &JobFailedError{ID: j.ID, State: j.State, LastError: reason}
	case j.State != "done":
		return &RefusedError{Code: ErrInFlight, Facts: facts, Retryable: true,
			Detail: fmt.Sprintf("job %s has not ended yet: its state is %s", j.ID, j.State)}
	case j.Reason != "":
		return &RefusedError{Code: ErrResultNotRetained, Facts: facts,
			Detail: fmt.Sprintf("job %s is done, but has no result: %s", j.ID, j.Reason)}
	}
	text := either(j.Result, j.ResultBytes)
	if text == "" || into == nil {
		return nil
	}
	if err := json.Unmarshal([]byte(text), into); err != nil {
		switch into := into.(type) {
		case *string:
			*into = text
		case *any:
			*into = text
		default:
			return fmt.Errorf("tenure: job %s is done, but its result does not fit a %T: %w", j.ID, into, err)
		}
	}
	return nil
}
