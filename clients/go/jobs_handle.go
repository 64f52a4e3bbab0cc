package tenure

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"reflect"
	"strconv"
	"time"
)

// JobHandle refers to a job, from any process. Its methods return ErrNotFound if the job is unknown.
type JobHandle struct {
	ID string // identifies the job; empty in a handle from JobByKey

	client     *Client
	queue, key string
	keyErr     error // why the key is invalid
}

// EnqueuedJob is the handle of a job, with the outcome of its enqueue.
type EnqueuedJob struct {
	JobHandle
	Duplicate bool   // an earlier job has the IdempotencyKey or MergeKey, so none was added
	State     string // for a duplicate, the earlier job's state, such as "ready" or "done"
}

// Job returns the handle of the job with this id. It makes no call.
func (c *Client) Job(id string) JobHandle { return JobHandle{ID: id, client: c} }

// JobByKey returns the handle of the job that was added to a queue with this IdempotencyKey. It
// makes no call. If the key is invalid, the handle's methods return ErrInvalid.
func (c *Client) JobByKey(queue string, key Key) JobHandle {
	text, err := KeyText(key)
	return JobHandle{client: c, queue: queue, key: text, keyErr: err}
}

// JobStatus describes a job at one moment.
type JobStatus struct {
	ID    string // identifies the job
	Queue string // the queue that it is in
	Key   string // the IdempotencyKey that it was enqueued with, or empty
	// State is "scheduled", "held", "ready", "leased", "backoff", "snoozed", "sleeping", "waiting",
	// "needs-decision", "done", "dead" or "cancelled".
	State       string
	Attempt     int           // how many attempts it has used, including a running one
	Progress    string        // the last text of Job.ReportProgress in the running attempt
	WaitingFor  []string      // the names of the waits, sleeps or undecided steps that hold it up
	Unread      []string      // the names of the values that were sent, but that it has not read
	LastError   string        // the newest error of an attempt, and why the job is dead or cancelled
	Remaining   time.Duration // until its pause, lease or retention ends; 0 if it has none
	ScheduledAt time.Time     // the tick of the schedule that has made it, or the zero time
	Cleanup     *JobCleanup   // nil unless it has ended badly and has a cleanup, which makes it final

	DroppedValues []DroppedValue // the last eight that were sent and not stored, oldest first
}

// DroppedValue is a value that has conflicted with another, or has come too late.
type DroppedValue struct {
	Name    string        // the name under which it was sent
	Outcome SendOutcome   // SendConflict or SendTooLate
	Value   string        // the first 120 bytes of its JSON
	Age     time.Duration // since it was last sent
}

// Status reads the job. If only its key is still kept, only ID, Queue, Key and State are set.
func (j JobHandle) Status(ctx context.Context) (JobStatus, error) {
	job, err := j.read(ctx, 0)
	if ended, isKnown := jobOfKey(err); isKnown {
		return JobStatus{ID: ended.ID, Queue: j.queue, Key: j.key, State: ended.State}, nil
	}

	var dropped []DroppedValue
	for _, it := range job.Dropped {
		dropped = append(dropped, DroppedValue{it.Name, it.Outcome, it.Value, millis(it.AgeMs)})
	}

	return JobStatus{
		ID:          job.ID,
		Queue:       job.Queue,
		Key:         job.Key,
		State:       job.State,
		Attempt:     job.Attempt,
		Progress:    job.Progress,
		WaitingFor:  job.WaitingFor,
		Unread:      job.Unread,
		LastError:   job.lastError(),
		Remaining:   millis(job.Remaining),
		ScheduledAt: tickOf(job.Headers),
		Cleanup:     job.Cleanup,

		DroppedValues: dropped,
	}, err
}

// Cancel cancels the job, and returns its state afterwards. "leased" means that its worker is asked
// to stop, and "done" that the call came too late. A job that waits or sleeps ends at once, without
// running its handler. The reason may be empty.
func (j JobHandle) Cancel(ctx context.Context, reason string) (state string, _ error) {
	var reply struct{ State string }
	err := j.change(ctx, "queues:cancel", Fields{"reason": truncate(reason, reasonMax)}, &reply)
	if ended, isKnown := jobOfKey(err); isKnown {
		return ended.State, nil
	}
	return reply.State, err
}

// RunNow ends the job's delay, backoff, snooze or sleep, and reports whether it had one. It does not
// end a wait for a value or for a decision.
func (j JobHandle) RunNow(ctx context.Context) (wasWoken bool, _ error) {
	var reply struct{ Woken bool }
	err := j.change(ctx, "jobs:run-now", nil, &reply)
	if _, isKnown := jobOfKey(err); isKnown {
		return false, nil
	}
	return reply.Woken, err
}

// SendOutcome says what has become of a value that was sent to a job.
type SendOutcome string

// The outcomes of [JobHandle.Send]. Only SendStored has given the value to the job. The last two
// are also logged, and listed in the job's DroppedValues.
const (
	SendStored   SendOutcome = "stored"   // it is the first value under its name
	SendRepeat   SendOutcome = "repeat"   // an equal value was stored before
	SendConflict SendOutcome = "conflict" // the name has another value, or belongs to a step or a sleep
	SendTooLate  SendOutcome = "too-late" // the wait has timed out, or the job is done or cancelled
)

// Send gives a value to the job's [WaitFor] with this name, even if that has not begun yet. The first
// value wins. It is stored as JSON with sorted keys, of at most 256 KiB. If you need none, send true.
//
// Errors:
//   - ErrNotFound: the job is unknown, and the value is not kept.
//   - ErrResultNotRetained: the job has ended, and only its key is still kept.
//   - ErrInvalid: the value is nil or a []byte, or JSON cannot hold it.
//
// Waits are a preview.
func (j JobHandle) Send(ctx context.Context, name string, value any) (SendOutcome, error) {
	text, err := encodeSentValue(value)
	if err != nil {
		return "", invalid("cannot send a %T to a job: %v", value, err)
	}

	var reply struct{ Outcome SendOutcome }
	err = j.change(ctx, "jobs:send", Fields{"name": name, "value": string(text)}, &reply)
	if reply.Outcome == SendConflict || reply.Outcome == SendTooLate {
		j.client.log.Warn("tenure: a value for a job was dropped",
			"job", j.ID, "queue", j.queue, "key", j.key, "name", name, "outcome", reply.Outcome)
	}
	return reply.Outcome, err
}

func encodeSentValue(value any) ([]byte, error) {
	if _, isBytes := value.([]byte); isBytes {
		return nil, errors.New("convert it to a string, or to a json.RawMessage if it is JSON")
	}
	if hasOnlyUnexportedFields(reflect.ValueOf(value)) {
		return nil, errors.New("it has no exported fields")
	}

	text, err := sortedJSON(value)
	if string(text) == "null" {
		return nil, errors.New("nil would look like a timeout, so send true instead")
	}
	return text, err
}

func (j JobHandle) change(ctx context.Context, call string, body Fields, reply any) error {
	return j.call(ctx, func(ref Fields) error { return j.client.Change(ctx, call, ref.with(body), reply) })
}

// call passes the fields that identify the job to send. It prefers the id, because a later job may
// have reused the key.
func (j JobHandle) call(ctx context.Context, send func(ref Fields) error) error {
	if j.client == nil || j.keyErr != nil {
		return cmp.Or(j.keyErr, invalid("this JobHandle is empty: get one from Enqueue, Job or JobByKey"))
	}
	byKey := Fields{"queue": j.queue, "key": j.key}
	if j.ID == "" {
		return send(byKey)
	}

	err := send(Fields{"id": j.ID})
	if j.key == "" || !errors.Is(err, ErrNotFound) {
		return err
	}

	// The key usually outlives its job, and then knows how it has ended.
	keyErr := j.client.Read(ctx, "jobs:get", byKey, nil)
	if ended, _ := jobOfKey(keyErr); ended.ID == j.ID || isRetryable(keyErr) {
		return keyErr
	}
	return err
}

// jobOfKey returns the id and the state of a job, if the error says that only its key is kept.
func jobOfKey(err error) (_ storedJob, isKnown bool) {
	var refused *RefusedError
	if !errors.As(err, &refused) || refused.Code != ErrResultNotRetained {
		return storedJob{}, false
	}
	return storedJob{ID: refused.Facts["job"], State: refused.Facts["state"]}, true
}

// tickOf returns the time that a schedule has put into the headers of its job, or the zero time.
func tickOf(headers map[string]string) time.Time {
	tick, err := strconv.ParseInt(headers["tenure-tick-ms"], 10, 64)
	if err != nil {
		return time.Time{}
	}
	return time.UnixMilli(tick)
}

// decodeJSONOrText decodes into a pointer. A *string and an *any also accept any other text.
func decodeJSONOrText(text string, into any) error {
	err := json.Unmarshal([]byte(text), into)
	if err == nil {
		return nil
	}

	switch into := into.(type) {
	case *string:
		*into = text
	case *any:
		*into = text
	default:
		return err
	}
	return nil
}
