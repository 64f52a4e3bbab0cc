package tenure

// The options that calls of several parts share.

import (
	"math"
	"time"
)

// Each call has its own option interface, so the compiler rejects options that do not apply.
type (
	// SessionOption is an option of Session.
	SessionOption interface {
		option
		forSession()
	}
	// LockOption is an option of Lock and Leader.
	LockOption interface {
		option
		forLock()
	}
	// PoolOption is an option of Pool.Create: IfAbsent or KeyRetention.
	PoolOption interface {
		option
		forPool()
	}
	// TakeOption is an option of Take: KeyRetention.
	TakeOption interface {
		option
		forTake()
	}
	// AddOption is an option of Counter.Add: Min, Max or Unfenced.
	AddOption interface {
		option
		forAdd()
	}
	// WriteOption is an option of Counter.Set, Next and EnqueueMany: Unfenced.
	WriteOption interface {
		option
		forWrite()
	}
	// ResultOption is an option of the calls that read a job's result.
	ResultOption interface {
		option
		forResult()
	}
	// QueueOption is an option of ConfigureQueue.
	QueueOption interface {
		option
		forQueue()
	}
	// ReserveOption is an option of Reserve.
	ReserveOption interface {
		option
		forReserve()
	}
	// JobOption is an option of Enqueue, OpEnqueue and AddToOutbox, and of the jobs of a Schedule.
	JobOption interface {
		ScheduleOption
		forJob()
	}
	// ScheduleOption is an option of Schedule.Put.
	ScheduleOption interface {
		option
		forSchedule()
	}
	// KeyOption is an option of both jobs and reservations.
	KeyOption interface {
		JobOption
		ReserveOption
	}

	option interface{ apply(*options) error }
)

// options holds what the options of a call have set.
type options struct {
	ttl           time.Duration
	hasTTL        bool
	wait          time.Duration
	retention     time.Duration // 0 selects the server's default
	keyRetention  time.Duration
	fields        Fields // extra fields of the request
	schedule      Fields // fields of a schedule, as opposed to its job
	isFixed       bool   // the hold is not renewed
	isUnfenced    bool
	isAroundSteps bool
}

func defaultOptions() options { return options{ttl: 15 * time.Second, fields: Fields{}} }

// ttlMin is the shortest TTL that the server grants.
const ttlMin = time.Second

// waitMax is the longest wait that the server accepts. A longer one lasts until ctx ends.
const waitMax = 24 * time.Hour

func collect[O option](all []O) (options, error) {
	o := defaultOptions()
	for _, option := range all {
		if err := option.apply(&o); err != nil {
			return o, err
		}
	}
	return o, nil
}

// TTL is how long others must wait if this process dies: by default 15 s, and a minute for Reserve.
// It is renewed while the work runs.
type TTL time.Duration

func (t TTL) apply(o *options) error {
	ttl := time.Duration(t)
	if ttl != 0 && (ttl < ttlMin || ttl > waitMax) {
		return invalid("a TTL must be between 1s and 24h, not %v: write tenure.TTL(15 * time.Second)", ttl)
	}
	if ttl != 0 {
		o.ttl, o.hasTTL = ttl, true
	}
	return nil
}

func (TTL) forSession() {}
func (TTL) forLock()    {}
func (TTL) forOnce()    {}
func (TTL) forStep()    {}
func (TTL) forReserve() {}

// Wait is how long to wait for a resource that another process holds, or for a job's result. Locks
// and reservations are granted in the order of arrival.
func Wait[D Duration](limit D) WaitOption { return WaitOption{newDurationOption("Wait", limit)} }

// Forever waits until the context ends.
var Forever = Wait(waitForever)

const waitForever = time.Duration(math.MaxInt64)

// WaitOption is an option of Lock, Leader, Once, Idempotent, Reserve and a job's Result.
type WaitOption struct{ limit durationOption }

func (w WaitOption) apply(o *options) error {
	o.wait = w.limit.value
	return w.limit.err
}

func (WaitOption) forLock()    {}
func (WaitOption) forOnce()    {}
func (WaitOption) forResult()  {}
func (WaitOption) forReserve() {}

// waiting adds the Wait option to a request body.
func (o options) waiting(body Fields) Fields {
	if o.wait > waitMax {
		body["forever"] = true
	} else if o.wait > 0 {
		body["wait_ms"] = o.wait.Milliseconds()
	}
	return body
}

// Retention is how long a result is stored: by default 30 days for Once, and 24 hours for
// Idempotent. A later call with a longer retention extends it, and no call shortens it.
//
// For a job, it is how long the job can be read after it has ended: at most 30 days. The default is
// the queue's setting, initially one day.
type Retention time.Duration

// RetainForever is the longest retention, 100 years.
const RetainForever = Retention(3_155_760_000_000 * time.Millisecond)

func (r Retention) apply(o *options) error {
	o.retention = time.Duration(r)
	return r.check()
}

func (r Retention) check() error {
	if r < Retention(time.Minute) || r > RetainForever {
		return invalid("a retention must be between 1m and 100 years, not %v: "+
			"write tenure.Retention(48 * time.Hour) or tenure.RetainForever", time.Duration(r))
	}
	return nil
}

func (Retention) forOnce()     {}
func (Retention) forJob()      {}
func (Retention) forQueue()    {}
func (Retention) forSchedule() {}

// KeyRetention is how long a key stays used after its job, reservation or request has ended: from a
// minute to 100 years, by default 7 days. For a reservation, the default is that of its pool. If
// Idempotent no longer has the response, a retry gets 409 and does not run.
type KeyRetention time.Duration

func (k KeyRetention) apply(o *options) error {
	o.keyRetention = time.Duration(k)
	o.fields["key_retention_ms"] = o.keyRetention.Milliseconds()
	return Retention(k).check()
}

func (KeyRetention) forSchedule() {}
func (KeyRetention) forJob()      {}
func (KeyRetention) forReserve()  {}
func (KeyRetention) forTake()     {}
func (KeyRetention) forPool()     {}
