package tenure

import (
	"context"
	"encoding/json"
	"time"
)

// Schedule enqueues a job at each tick of a calendar. No tick is enqueued twice.
type Schedule struct {
	client *Client
	name   string
}

// Schedule returns the schedule with this name. Put creates it.
func (c *Client) Schedule(name string) Schedule { return Schedule{c, name} }

// ScheduleInfo is the state of a schedule.
type ScheduleInfo struct {
	Calendar string      // as given to Put
	TimeZone string      `json:"time_zone"` // empty for UTC
	Queue    string      // the queue that receives the jobs
	Paused   bool        // ticks are skipped until Resume
	State    string      // ok, paused, refused, late, failing, missed, waiting or overlapping
	Next     []time.Time // the next five ticks; empty while it is paused
	// Missed has the missed ticks that were neither run nor dismissed, oldest first.
	Missed []MissedTicks `json:"-"`
}

// MissedTicks is a range of consecutive ticks that have not run.
type MissedTicks struct {
	First time.Time // the first of the ticks
	Last  time.Time // the last of the ticks
	Count int       // the number of ticks
}

type scheduleOption Fields

func (s scheduleOption) apply(o *options) error {
	o.schedule = Fields{}.with(o.schedule).with(Fields(s))
	return nil
}

func (scheduleOption) forSchedule() {}

// TimeZone is the IANA time zone of the calendar, such as "Europe/Berlin". The default is UTC.
func TimeZone(name string) ScheduleOption { return scheduleOption{"time_zone": name} }

// NoOverlap skips a tick while the previous job is unfinished. With MergeKey, it is ErrInvalid.
func NoOverlap() ScheduleOption { return scheduleOption{"no_overlap": true} }

// Put creates or changes the schedule. A repeat changes nothing, and a paused schedule stays
// paused, so every process can call it at its start.
//
// The calendar is a cron expression such as "0 3 * * MON-FRI", or "@daily" or "@every 90s". The
// options are TimeZone, NoOverlap, Grace, and those of a job. A malformed calendar, At,
// IdempotencyKey and the OnDuplicate options are ErrInvalid.
func (s Schedule) Put(ctx context.Context, calendar, queue string, payload []byte, options ...ScheduleOption) error {
	o, err := collect(options)
	if err != nil {
		return err
	}
	job, err := o.job(payload)
	if err != nil {
		return err
	}

	body := Fields{"name": s.name, "calendar": calendar, "queue": queue, "job": job}
	return s.client.Change(ctx, "schedules:put", body.with(o.schedule), nil)
}

// Get reads the schedule. It returns ErrNotFound if the schedule does not exist.
func (s Schedule) Get(ctx context.Context) (ScheduleInfo, error) {
	var reply struct {
		Schedule struct {
			ScheduleInfo
			Ticks  []json.Number `json:"next_unix_ms"`
			Ranges []struct {
				First int64 `json:"first_unix_ms,string"`
				Last  int64 `json:"last_unix_ms,string"`
				Count int   `json:"count,string"`
			} `json:"missed"`
		}
	}
	err := s.client.Read(ctx, "schedules:get", Fields{"name": s.name}, &reply)
	info := reply.Schedule.ScheduleInfo
	for _, tick := range reply.Schedule.Ticks {
		ms, _ := tick.Int64()
		info.Next = append(info.Next, time.UnixMilli(ms))
	}
	for _, r := range reply.Schedule.Ranges {
		info.Missed = append(info.Missed, MissedTicks{time.UnixMilli(r.First), time.UnixMilli(r.Last), r.Count})
	}
	return info, err
}

// Pause skips all ticks until Resume. It returns ErrNotFound if the schedule does not exist.
func (s Schedule) Pause(ctx context.Context) error { return s.change(ctx, "pause", nil) }

// Resume continues from now. It returns ErrNotFound if the schedule does not exist.
func (s Schedule) Resume(ctx context.Context) error { return s.change(ctx, "resume", nil) }

// Run enqueues the job now, even during a pause, and returns its id. With NoOverlap, that may be an
// unfinished earlier job. It returns ErrNotFound if the schedule does not exist.
func (s Schedule) Run(ctx context.Context) (id string, err error) {
	var reply struct{ Job struct{ ID string } }
	err = s.change(ctx, "run", &reply)
	return reply.Job.ID, err
}

// RunAt runs one of the missed ticks, once, and returns the id of its job. That has the tick's time
// and effect key, and the calendar does not move. It returns ErrConflict if the tick is not listed
// as missed. Only the test server accepts a future time.
func (s Schedule) RunAt(ctx context.Context, tick time.Time) (id string, err error) {
	return s.runTick(ctx, tick, false)
}

// ForceRunAt is RunAt for any past tick. Its job may have run before.
func (s Schedule) ForceRunAt(ctx context.Context, tick time.Time) (id string, err error) {
	return s.runTick(ctx, tick, true)
}

func (s Schedule) runTick(ctx context.Context, tick time.Time, force bool) (string, error) {
	if tick.UnixMilli() < 0 {
		return "", invalid("the time of the tick is not set")
	}
	var reply struct{ Job struct{ ID string } }
	body := Fields{"name": s.name, "at_unix_ms": tick.UnixMilli(), "force": force}
	err := s.client.Change(ctx, "schedules:run", body, &reply)
	return reply.Job.ID, err
}

// Dismiss gives up all missed ticks. It returns ErrNotFound if the schedule does not exist.
func (s Schedule) Dismiss(ctx context.Context) error { return s.change(ctx, "dismiss", nil) }

// Delete deletes the schedule, but not its jobs. It succeeds even if the schedule does not exist.
func (s Schedule) Delete(ctx context.Context) error { return s.change(ctx, "delete", nil) }

func (s Schedule) change(ctx context.Context, verb string, reply any) error {
	return s.client.Change(ctx, "schedules:"+verb, Fields{"name": s.name}, reply)
}
