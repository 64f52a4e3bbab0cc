// Command conformance lets tests/clients/conformance control this client. It reads a call from each line,
// runs the calls at the same time, and writes a line when one has ended.
package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"tenure"
	"tenure/oteltenure"
)

// line is one input line, which describes a call. One struct holds the arguments of all calls,
// because arguments with the same name have the same type.
type line struct {
	ID   int
	Call string
	As   string // the name under which to store the object that the call creates
	On   string // the name of an object that an earlier call created
	Args struct {
		Name, Key, Reason, Queue, Pool, Session string
		Caller, Default, File, URL, Profile     string
		Retention                               ms `json:"retention_ms"`
		Body, Result, Value                     any
		TTL                                     ms     `json:"ttl_ms"`
		Wait                                    ms     `json:"wait_ms"`
		Work                                    ms     `json:"work_ms"`
		Timeout                                 ms     `json:"timeout_ms"`
		Visibility                              ms     `json:"visibility_ms"`
		JobTimeout                              *ms    `json:"job_timeout_ms"`
		IgnoresCancel                           bool   `json:"ignores_cancel"`
		GivesUp                                 bool   `json:"gives_up"`
		IfRefused                               bool   `json:"if_refused"`
		MergeKey                                string `json:"merge_key"`
		Scope                                   tenure.Scope
		Host, Query                             string
		Once, Lock                              string
		Renew                                   *bool
		Refund                                  string
		Force                                   bool
		KeyRetention                            ms   `json:"key_retention_ms"`
		IfAbsent                                bool `json:"if_absent"`
		Fingerprint                             any
		Slow                                    any
		Traceparent                             string
		By                                      int64
		Status, Size, Amount, Repeat, Count     int
		After, Settle                           string
		IfRevision                              *uint64 `json:"if_revision"`
		Fail, Unknown, Declined                 bool
		OnUnknown                               string `json:"on_unknown"`
		RetryFor                                ms     `json:"retry_for_ms"`
		Keys                                    []string

		Prefix, Append, Calendar, Group, Tenant string
		Service, Instance, Address              string
		Namespace, Path                         string
		Health                                  tenure.Health
		Max                                     *int
		Port, Priority, Concurrency             int
		Tags                                    []string
		Headers                                 map[string]string
		Existing                                bool
		FromRevision                            uint64 `json:"from_revision"`
		MergeUntil                              string `json:"merge_until"`
		OnDuplicate                             string `json:"on_duplicate"`
		At                                      int64  `json:"at_unix_ms"`
		MaxAttempts                             int    `json:"max_attempts"`
		ExpireAfter                             ms     `json:"expire_after_ms"`
		TimeZone                                string `json:"time_zone"`
		NoOverlap                               bool   `json:"no_overlap"`
		Grace                                   ms     `json:"grace_ms"`
		ID                                      string
		Queues, Progress                        []string
		Steps                                   []step
		Declare                                 any
		Returns                                 any
		ReturnsTick                             bool `json:"returns_tick"`
		RateLimit                               *int `json:"rate_limit"`
		RatePeriod                              ms   `json:"rate_period_ms"`
		TenantRateLimit                         *int `json:"tenant_rate_limit"`
		TenantRatePeriod                        ms   `json:"tenant_rate_period_ms"`
		TenantInFlight                          *int `json:"tenant_in_flight"`
		Cleanup                                 *string
		CleanupQueue                            string `json:"cleanup_queue"`
		Lingers                                 bool
		Writes, Error, Contains                 string
		Callback                                ms `json:"callback_ms"`
		If                                      []keyValue
		Put                                     putArgument
		How, Inside                             string
		Unfenced                                bool
		OtherClient                             bool `json:"other_client"`
		LockDelay                               ms   `json:"lock_delay_ms"`
	}
}

type keyValue struct {
	Key   string
	Value *string
}

// putArgument has the writes of `txn`, or the key of `campaign.finish`.
type putArgument []keyValue

func (p *putArgument) UnmarshalJSON(text []byte) error {
	var key string
	if json.Unmarshal(text, &key) == nil {
		*p = putArgument{{Key: key}}
		return nil
	}
	return json.Unmarshal(text, (*[]keyValue)(p))
}

type ms int64

func (m ms) duration() time.Duration { return time.Duration(m) * time.Millisecond }

type response map[string]any

var errUnsupported = errors.New("unsupported")

// workError is an error of the scenario's work, as opposed to an error of the client.
type workError struct{ error }

func (w workError) Unwrap() error { return w.error }

type statusError struct{ StatusCode int }

func (s statusError) Error() string { return fmt.Sprint("status ", s.StatusCode) }

type driver struct {
	client  *tenure.Client
	mu      sync.Mutex
	objects map[string]any
}

var tracer = oteltenure.New(sdktrace.NewTracerProvider())

func main() {
	slog.SetDefault(slog.New(slog.NewTextHandler(&clientLog, nil)))
	client, err := tenure.New(tenure.Options{Tracer: tracer})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	d := &driver{client: client, objects: map[string]any{}}
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 4<<20)
	for lines.Scan() {
		var l line
		if err := json.Unmarshal(lines.Bytes(), &l); err != nil {
			fmt.Fprintln(os.Stderr, "not a call:", err)
			continue
		}
		go d.run(l)
	}
}

func (d *driver) run(l line) {
	ctx, cancel := context.Background(), context.CancelFunc(func() {})
	if l.Args.Timeout > 0 {
		ctx, cancel = context.WithTimeout(ctx, l.Args.Timeout.duration())
	}
	defer cancel()
	ok, err := d.call(ctx, l)
	reply := map[string]any{"id": l.ID}
	if err != nil {
		reply["error"] = errorOf(err)
	} else if ok != nil {
		reply["ok"] = ok
	} else {
		reply["ok"] = response{}
	}
	text, _ := json.Marshal(reply)
	d.mu.Lock()
	defer d.mu.Unlock()
	fmt.Printf("%s\n", text)
}

func errorOf(err error) response {
	var refused *tenure.RefusedError
	var failed *tenure.FailedError
	var jobFailed *tenure.JobFailedError
	kinds := []struct {
		is   error
		kind string
	}{{tenure.ErrLost, "lost"}, {tenure.ErrUnknown, "unknown"}, {tenure.ErrUnavailable, "unavailable"}}
	for _, k := range kinds {
		if errors.Is(err, k.is) {
			return response{"kind": k.kind, "detail": err.Error()}
		}
	}
	switch {
	case errors.As(err, &refused):
		return response{"kind": "refused", "code": refused.Code, "facts": refused.Facts, "detail": refused.Detail}
	case errors.As(err, &failed):
		return response{"kind": "failed", "status": failed.Status, "output": failed.Message}
	case errors.As(err, &jobFailed):
		return response{"kind": "job_failed", "state": jobFailed.State, "detail": jobFailed.LastError}
	case errors.As(err, new(workError)):
		return response{"kind": "work", "detail": err.Error()}
	case errors.Is(err, errUnsupported):
		return response{"kind": "unsupported"}
	default:
		return response{"kind": "invalid", "detail": err.Error(), "message": err.Error()}
	}
}

func (d *driver) keep(name string, object any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.objects[name] = object
}

// on returns the object that an earlier call stored under name.
func on[T any](d *driver, name string) (T, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	object, ok := d.objects[name].(T)
	if !ok {
		return object, fmt.Errorf("unknown %T %q", object, name)
	}
	return object, nil
}

type checked interface{ Check() error }

func (d *driver) call(ctx context.Context, l line) (response, error) {
	c, a := d.client, l.Args
	options := tenure.Options{Namespace: a.Namespace}
	if l.Call == "settings" {
		options.Timeout = a.Timeout.duration()
	}
	if options.Namespace != "" || options.Timeout > 0 || a.OtherClient {
		var err error
		if c, err = tenure.New(options); err != nil {
			return nil, err
		}
	}

	switch l.Call {
	case "session":
		session, err := c.Session(ctx, tenure.TTL(a.TTL.duration()))
		if err != nil {
			return nil, err
		}
		d.keep(l.As, session)
		return response{"id": strconv.FormatUint(session.ID(), 10)}, nil
	case "session.state", "lock.state", "leader.state":
		object, err := on[checked](d, l.On)
		if err != nil {
			return nil, err
		}
		return response{"lost": object.Check() != nil}, nil
	case "session.end":
		session, err := on[*tenure.Session](d, l.On)
		if err != nil {
			return nil, err
		}
		return nil, session.End(ctx)
	case "lock":
		lock, err := d.lock(ctx, l)
		if err != nil {
			return nil, err
		}
		d.keep(l.As, lock)
		return response{"token": lock.Token()}, nil
	case "lock.release", "leader.resign":
		lock, err := on[*tenure.Lock](d, l.On)
		if err != nil {
			return nil, err
		}
		return nil, lock.Release(ctx)
	case "lock.wait_lost":
		lock, err := on[*tenure.Lock](d, l.On)
		if err != nil {
			return nil, err
		}
		<-lock.Context().Done()
		return nil, nil
	case "campaign":
		d.keep(l.As, startCampaign(c, l))
		return nil, nil
	case "campaign.state", "campaign.finish", "campaign.stop", "campaign.wait":
		campaign, err := on[*campaign](d, l.On)
		if err != nil {
			return nil, err
		}
		return campaign.call(l)
	case "locked.begin":
		return d.beginBlock(c, l)
	case "locked.end":
		block, err := on[lockBlock](d, l.On)
		if err != nil {
			return nil, err
		}
		return nil, block.Release(ctx)
	case "fenced.put":
		block, err := on[fencedWork](d, l.On)
		if err != nil {
			return nil, err
		}
		return nil, writeInside(block, c, l)
	case "fenced.change":
		block, err := on[fencedWork](d, l.On)
		if err != nil {
			return nil, err
		}
		return nil, changeInside(block, c, l)
	case "log.warnings":
		return response{"count": clientLog.countWarnings(a.Contains)}, nil
	case "lock.put", "leader.put":
		lock, err := on[*tenure.Lock](d, l.On)
		if err != nil {
			return nil, err
		}
		revision, err := c.Put(ctx, a.Key, text(a.Value), tenure.RequireLock(lock))
		return response{"revision": revision}, err
	case "leader":
		leader, err := c.Leader(ctx, a.Name, tenure.Value(text(a.Value)),
			tenure.TTL(a.TTL.duration()), tenure.Wait(a.Wait.duration()))
		if err != nil {
			return nil, err
		}
		d.keep(l.As, leader)
		return response{"token": leader.Token()}, nil
	case "put":
		var options []tenure.PutOption
		if a.IfRevision != nil {
			options = append(options, tenure.IfRevision(*a.IfRevision))
		}
		revision, err := c.Put(ctx, a.Key, text(a.Value), options...)
		return response{"revision": revision}, err
	case "get":
		record, err := c.Get(ctx, a.Key)
		if errors.Is(err, tenure.ErrNotFound) {
			return response{"value": nil, "revision": 0}, nil
		}
		return response{"value": record.Value, "revision": record.Revision}, err
	case "list":
		all, err := c.List(ctx, a.Prefix)
		keys := []string{}
		for _, record := range all {
			keys = append(keys, record.Key)
		}
		return response{"keys": keys}, err
	case "update":
		revision, err := c.Update(ctx, a.Key, func(old tenure.Record) (string, error) { return old.Value + a.Append, nil })
		return response{"revision": revision}, err
	case "watch":
		start := addIf(nil, a.Existing, tenure.Existing())
		watch, err := c.Watch(ctx, a.Prefix, addIf(start, a.FromRevision > 0, tenure.FromRevision(a.FromRevision))...)
		d.keep(l.As, watch)
		return nil, err
	case "watch.next":
		watch, err := on[*tenure.Watch](d, l.On)
		if err != nil {
			return nil, err
		}
		event, err := watch.Next(ctx)
		return response{"type": event.Type, "key": event.Key, "value": event.Value, "revision": event.Revision}, err
	case "schedule.put":
		options := []tenure.ScheduleOption{
			tenure.TimeZone(a.TimeZone), tenure.Grace(a.Grace.duration()), tenure.Priority(a.Priority),
		}
		options = addIf(options, a.NoOverlap, tenure.NoOverlap())
		return nil, c.Schedule(a.Name).Put(ctx, a.Calendar, a.Queue, []byte(text(a.Body)), options...)
	case "schedule.get":
		info, err := c.Schedule(a.Name).Get(ctx)
		if errors.Is(err, tenure.ErrNotFound) {
			return response{"calendar": nil}, nil
		}
		missed := []response{}
		for _, r := range info.Missed {
			missed = append(missed, response{"first": r.First.UnixMilli(), "last": r.Last.UnixMilli(), "count": r.Count})
		}
		return response{"calendar": info.Calendar, "queue": info.Queue, "paused": info.Paused,
			"state": info.State, "missed": missed}, err
	case "schedule.dismiss":
		return nil, c.Schedule(a.Name).Dismiss(ctx)
	case "schedule.run_at":
		runAt := c.Schedule(a.Name).RunAt
		if a.Force {
			runAt = c.Schedule(a.Name).ForceRunAt
		}
		id, err := runAt(ctx, time.UnixMilli(a.At))
		return response{"id": id}, err
	case "schedule.pause":
		return nil, c.Schedule(a.Name).Pause(ctx)
	case "schedule.resume":
		return nil, c.Schedule(a.Name).Resume(ctx)
	case "schedule.delete":
		return nil, c.Schedule(a.Name).Delete(ctx)
	case "schedule.run":
		id, err := c.Schedule(a.Name).Run(ctx)
		return response{"id": id}, err
	case "register":
		registration, err := c.Registry().Register(ctx, a.Service, a.Address, a.Port,
			tenure.Instance(a.Instance), tenure.Tags(a.Tags...), tenure.TTL(a.TTL.duration()))
		d.keep(l.As, registration)
		return nil, err
	case "register.health", "register.end":
		registration, err := on[*tenure.Registration](d, l.On)
		if err != nil {
			return nil, err
		}
		if l.Call == "register.health" {
			return nil, registration.SetHealth(ctx, a.Health, a.Reason)
		}
		return nil, registration.Deregister(ctx)
	case "find":
		all, err := c.Registry().Find(ctx, a.Service, a.Tags...)
		return response{"instances": describeInstances(all)}, err
	case "issuer":
		issuer, err := c.Issuer(ctx)
		return response{"issuer": issuer}, err
	case "counter.add":
		value, err := c.Counter(a.Name).Add(ctx, a.By)
		return response{"value": value}, err
	case "txn":
		txn := c.Transaction()
		for _, one := range a.If {
			if one.Value == nil {
				txn.If(tenure.KeyAbsent(one.Key))
			} else {
				txn.If(tenure.KeyIs(one.Key, *one.Value))
			}
		}
		for _, one := range a.Put {
			txn.Then(tenure.OpPut(one.Key, *one.Value))
		}
		held, err := txn.Commit(ctx)
		return response{"succeeded": held}, err
	case "once":
		work := func(context.Context, tenure.Attempt) (string, error) {
			time.Sleep(a.Work.duration())
			if a.Unknown {
				return "", tenure.ErrUnknown
			}
			return strings.Repeat(text(a.Result), max(a.Repeat, 1)), nil
		}
		options := []tenure.OnceOption{a.Scope, tenure.TTL(a.TTL.duration())}
		if a.OnUnknown != "" {
			options = append(options, tenure.OnUnknown(strings.ToUpper(a.OnUnknown)))
		}
		if a.RetryFor > 0 {
			options = append(options, tenure.RetryFor(a.RetryFor.duration()))
		}
		if a.Fingerprint != nil {
			options = append(options, tenure.Fingerprint(a.Fingerprint))
		}
		if a.Retention > 0 {
			options = append(options, tenure.Retention(a.Retention.duration()))
		}
		done, err := c.Once(ctx, a.Key, work, options...)
		return response{"result": done.Result, "ran": done.Ran, "unconfirmed": done.Unconfirmed}, err
	case "once.json":
		work := func(context.Context, tenure.Attempt) (any, error) { return a.Result, nil }
		done, err := tenure.OnceJSON(ctx, c, a.Key, work, a.Scope)
		return response{"result": done.Result, "ran": done.Ran}, err
	case "once.charge":
		work := func(_ context.Context, attempt tenure.Attempt) (string, error) {
			if a.Declined {
				return "", workError{tenure.ErrRetryable}
			}
			status, body, err := callProvider("POST", a.URL, a.Timeout, attempt.EffectKey)
			if err == nil && status >= 300 {
				err = errorFor(status, a.Declare)
			}
			if a.IfRefused {
				// net/http never repeats a POST without an Idempotency-Key, so the cause counts.
				if failed, isFromClient := err.(*url.Error); isFromClient {
					err = failed.Err
				}
				// No error of the standard library has a status, so the program judges that itself.
				if status == http.StatusTooManyRequests {
					err = fmt.Errorf("%w: %w", tenure.ErrRetryable, err)
				}
				err = tenure.RetryableIfRefused(err)
			}
			switch {
			case err != nil:
				return "", workError{err}
			case a.After == "raise":
				return "", workError{errors.New("the receipt is unreadable")}
			}
			return body, nil
		}
		options := []tenure.OnceOption{a.Scope, longTTL, settleAt(a.Settle), declaring(a.Declare)}
		if a.OnUnknown != "" {
			options = append(options, tenure.OnUnknown(strings.ToUpper(a.OnUnknown)))
		}
		// Here, the timeout applies only to the provider.
		done, err := c.Once(context.WithoutCancel(ctx), a.Key, work, options...)
		return response{"result": done.Result, "ran": done.Ran}, err
	case "idempotent":
		return d.idempotent(l)
	case "enqueue.many":
		return enqueueMany(ctx, c, a.Queue, a.Count)
	case "enqueue", "enqueue.options":
		carrier := propagation.MapCarrier{"traceparent": a.Traceparent}
		ctx = propagation.TraceContext{}.Extract(ctx, carrier)
		options := []tenure.JobOption{tenure.Priority(a.Priority),
			tenure.Headers(a.Headers), tenure.Visibility(a.Visibility.duration())}
		add := func(isGiven bool, option tenure.JobOption) { options = addIf(options, isGiven, option) }
		add(a.Key != "", tenure.IdempotencyKey(a.Key))
		add(a.MergeKey != "", tenure.MergeKey(a.MergeKey))
		add(a.MergeUntil == "done", tenure.MergeUntilDone())
		add(a.OnDuplicate == "replace", tenure.OnDuplicateReplace())
		add(a.OnDuplicate == "return", tenure.OnDuplicateReturn())
		add(a.OnDuplicate == "first", tenure.OnDuplicateFirst())
		add(a.OnDuplicate == "error", tenure.OnDuplicateError())
		add(a.Group != "", tenure.Group(a.Group))
		add(a.Tenant != "", tenure.Tenant(a.Tenant))
		add(a.At > 0, tenure.At(time.UnixMilli(a.At)))
		add(a.MaxAttempts > 0, tenure.MaxAttempts(a.MaxAttempts))
		add(a.Retention > 0, tenure.Retention(a.Retention.duration()))
		add(a.ExpireAfter > 0, tenure.ExpireAfter(a.ExpireAfter.duration()))
		job, err := c.Enqueue(ctx, a.Queue, []byte(text(a.Body)), options...)
		return response{"id": job.ID}, err
	case "job.result":
		var result any
		return response{"result": &result}, d.job(l).Result(ctx, &result, tenure.Wait(a.Wait.duration()))
	case "job.status":
		status, err := d.job(l).Status(ctx)
		return response{"id": status.ID, "state": status.State, "progress": status.Progress,
			"waiting_for": append([]string{}, status.WaitingFor...), "unread": append([]string{}, status.Unread...)}, err
	case "job.cancel":
		state, err := d.job(l).Cancel(ctx, a.Reason)
		return response{"state": state}, err
	case "job.run_now":
		wasWoken, err := d.job(l).RunNow(ctx)
		return response{"woken": wasWoken}, err
	case "job.send":
		outcome, err := d.job(l).Send(ctx, a.Name, a.Value)
		return response{"outcome": outcome}, err
	case "queue.configure":
		var options []tenure.QueueOption
		if a.RateLimit != nil {
			options = append(options, tenure.RateLimit(*a.RateLimit, a.RatePeriod.duration()))
		}
		if a.TenantRateLimit != nil {
			period := cmp.Or(a.TenantRatePeriod.duration(), time.Second)
			options = append(options, tenure.TenantRateLimit(*a.TenantRateLimit, period))
		}
		if a.TenantInFlight != nil {
			options = append(options, tenure.TenantInFlight(*a.TenantInFlight))
		}
		if a.Cleanup != nil {
			options = append(options, tenure.Cleanup(*a.Cleanup))
		}
		return nil, c.ConfigureQueue(ctx, a.Queue, options...)
	case "work":
		if a.Timeout > 0 {
			var err error
			options := tenure.Options{Timeout: a.Timeout.duration(), Tracer: tracer}
			if c, err = tenure.New(options); err != nil {
				return nil, err
			}
		}
		w := &runningWorker{client: c, stopped: make(chan error, 1)}
		var running context.Context
		running, w.stop = context.WithCancel(context.Background())
		options := []tenure.WorkerOption{
			tenure.Visibility(a.Visibility.duration()), tenure.OnError(w.noteError),
		}
		if a.Concurrency > 0 {
			options = append(options, tenure.Concurrency(a.Concurrency))
		}
		if a.Grace > 0 {
			options = append(options, tenure.Grace(a.Grace.duration()))
		}
		if a.JobTimeout != nil {
			options = append(options, tenure.JobTimeout(a.JobTimeout.duration()))
		}
		handle := tenure.Returning(func(ctx context.Context, job *tenure.Job) (any, error) { return w.handle(ctx, job, l) })
		queues := addIf(a.Queues, a.Queue != "", a.Queue)
		for _, queue := range queues[1:] {
			options = append(options, tenure.Also(queue, handle))
		}
		worker := c.Worker(queues[0], handle, options...)
		go func() { w.stopped <- worker.Run(running) }()
		d.keep(l.As, w)
		return nil, nil
	case "work.generated":
		workGenerated(c, l)
		return nil, nil
	case "work.done", "work.stop":
		w, err := on[*runningWorker](d, l.On)
		if err != nil {
			return nil, err
		}
		if l.Call == "work.stop" {
			w.stop()
			err = <-w.stopped
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		return response{"bodies": append([]string{}, w.bodies...)}, err
	case "work.errors":
		w, err := on[*runningWorker](d, l.On)
		if err != nil {
			return nil, err
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		return response{"messages": append([]string{}, w.errors...)}, nil
	case "work.traces":
		w, err := on[*runningWorker](d, l.On)
		if err != nil {
			return nil, err
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		return response{"trace_ids": append([]string{}, w.traces...)}, nil
	case "settings", "follow.service", "follow.leader":
		follower, err := startFollower(c, l)
		if err != nil {
			return nil, err
		}
		d.keep(l.As, follower)
		return follower.state(), nil
	case "follow.get", "follow.wait", "follow.seen":
		follower, err := on[follower](d, l.On)
		if err != nil {
			return nil, err
		}
		switch l.Call {
		case "follow.wait":
			return follower.wait(ctx)
		case "follow.seen":
			return follower.seen(), nil
		}
		return follower.state(), nil
	case "read":
		var reply response
		body, _ := a.Body.(map[string]any)
		err := c.Read(ctx, a.Path, body, &reply)
		return reply, err
	case "pool":
		if a.IfAbsent {
			return nil, c.Pool(a.Name).Create(ctx, a.Size, tenure.IfAbsent(), tenure.KeyRetention(a.KeyRetention.duration()))
		}
		return nil, c.Pool(a.Name).Create(ctx, a.Size)
	case "pool.resize":
		return nil, c.Pool(a.Pool).Resize(ctx, a.Size)
	case "pool.reservation":
		info, err := c.Pool(a.Pool).Reservation(ctx, a.Key)
		if errors.Is(err, tenure.ErrNotFound) {
			return response{"state": nil}, nil
		}
		return reservationFields(info), err
	case "pool.confirm":
		return nil, c.Pool(a.Pool).Confirm(ctx, a.Key, a.Amount)
	case "pool.cancel":
		return nil, c.Pool(a.Pool).Cancel(ctx, a.Key)
	case "pool.extend":
		return nil, c.Pool(a.Pool).Extend(ctx, a.Key, a.TTL.duration())
	case "pool.give_back":
		if a.Refund != "" {
			return nil, c.Pool(a.Pool).GiveBackPart(ctx, a.Key, a.Amount, a.Refund)
		}
		return nil, c.Pool(a.Pool).GiveBack(ctx, a.Key, a.Amount)
	case "pool.sales":
		sales, err := c.Pool(a.Pool).Sales(ctx)
		listed := []response{}
		for _, sale := range sales.Listed {
			listed = append(listed, reservationFields(sale))
		}
		return response{"listed": listed, "unlisted": sales.Unlisted}, err
	case "pool.restock":
		return nil, c.Pool(a.Pool).Restock(ctx, a.Amount)
	case "pool.take":
		taken, err := c.Pool(a.Pool).Take(ctx, a.Key, a.Amount)
		return response{"taken": taken}, err
	case "reserve":
		options := []tenure.ReserveOption{tenure.TTL(a.TTL.duration())}
		if a.Key != "" {
			options = append(options, tenure.IdempotencyKey(a.Key))
		}
		if a.Renew != nil {
			options = append(options, tenure.Renew(*a.Renew))
		}
		reservation, err := c.Reserve(ctx, a.Pool, a.Amount, options...)
		if err != nil {
			return nil, err
		}
		d.keep(l.As, reservation)
		return response{"token": reservation.Token(), "confirmed": reservation.Confirmed(),
			"effect_key": reservation.EffectKey()}, nil
	case "reserve.confirm", "reserve.release", "reserve.give_back":
		reservation, err := on[*tenure.Reservation](d, l.On)
		if err != nil {
			return nil, err
		}
		switch l.Call {
		case "reserve.confirm":
			return nil, reservation.Confirm(ctx)
		case "reserve.give_back":
			return nil, reservation.GiveBack(ctx)
		}
		return nil, reservation.Cancel(ctx)
	}
	return nil, errUnsupported
}

func enqueueMany(ctx context.Context, c *tenure.Client, queue string, count int) (response, error) {
	jobs := make([]tenure.NewJob, count)
	for i := range jobs {
		jobs[i].Payload = fmt.Append(nil, i)
	}

	added, err := c.EnqueueMany(ctx, queue, jobs)
	counts := map[tenure.EnqueueStatus]int{tenure.Enqueued: len(added)}
	if stopped, ok := errors.AsType[*tenure.EnqueueManyError](err); ok {
		for _, outcome := range stopped.Outcomes {
			counts[outcome.Status]++
		}
	} else if err != nil {
		return nil, err
	}
	return response{"enqueued": counts[tenure.Enqueued], "unknown": counts[tenure.EnqueueUnknown],
		"not_enqueued": counts[tenure.NotEnqueued]}, nil
}

func addIf[O any](options []O, isGiven bool, option O) []O {
	if isGiven {
		return append(options, option)
	}
	return options
}

func (d *driver) job(l line) tenure.JobHandle {
	if l.Args.ID == "" {
		return d.client.JobByKey(l.Args.Queue, l.Args.Key)
	}
	return d.client.Job(l.Args.ID)
}

func (d *driver) lock(ctx context.Context, l line) (*tenure.Lock, error) {
	wait := tenure.Wait(l.Args.Wait.duration())
	if l.Args.Session == "" {
		return d.client.Lock(ctx, l.Args.Name, tenure.TTL(l.Args.TTL.duration()), wait)
	}
	session, err := on[*tenure.Session](d, l.Args.Session)
	if err != nil {
		return nil, err
	}
	return session.Lock(ctx, l.Args.Name, wait)
}

// settleAt returns a function that asks the provider, or nil without a URL.
func settleAt(url string) tenure.Settle {
	if url == "" {
		return nil
	}
	return func(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
		status, body, err := callProvider("GET", url, 0, attempt.EffectKey)
		switch {
		case status == http.StatusNotFound:
			return tenure.NotDone(), err
		case status == http.StatusPaymentRequired:
			return tenure.Failed(refusedWith(status)), err
		case status != http.StatusOK:
			return tenure.Undecided(), err
		case attempt.Request != nil:
			return tenure.WasDone(tenure.Response{Status: status, Body: body}), err
		}
		return tenure.WasDone(body), err
	}
}

// callProvider calls the provider of a scenario on a new connection.
func callProvider(method, url string, timeout ms, effectKey string) (status int, body string, err error) {
	return callProviderContext(context.Background(), method, url, timeout, effectKey)
}

func callProviderContext(ctx context.Context, method, url string, timeout ms, effectKey string) (int, string, error) {
	request, err := http.NewRequestWithContext(ctx, method, url, nil)
	if err != nil {
		return 0, "", err
	}
	request.Header.Set("Effect-Key", effectKey)
	request.Close = true
	got, err := (&http.Client{Timeout: timeout.duration()}).Do(request)
	if err != nil {
		return 0, "", err
	}
	defer got.Body.Close()
	content, err := io.ReadAll(got.Body)
	return got.StatusCode, string(content), err
}

// idempotent sends a request through the middleware, without a socket.
func (d *driver) idempotent(l line) (response, error) {
	a := l.Args
	caller := func(r *http.Request) string { return r.Header.Get("X-Caller") }
	options := []tenure.IdempotentOption{tenure.Service("shop"), settleAt(a.Settle)}
	if a.OnUnknown != "" {
		options = append(options, tenure.OnUnknown(strings.ToUpper(a.OnUnknown)))
	}
	if a.RetryFor > 0 {
		options = append(options, tenure.RetryFor(a.RetryFor.duration()))
	}
	if a.Profile == "webhook" {
		options = append(options, tenure.Webhook())
		if a.Caller == "" {
			caller = nil
		}
	}
	handler := d.client.Idempotent(caller, options...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(a.Work.duration())
		for name, value := range a.Headers {
			w.Header().Set(name, value)
		}
		if a.URL == "" {
			w.WriteHeader(a.Status)
			io.Copy(w, r.Body)
		} else if status, body, err := callProvider("POST", a.URL, a.Timeout, tenure.EffectKey(r.Context())); err != nil {
			w.WriteHeader(http.StatusInternalServerError)
		} else {
			w.WriteHeader(status)
			io.WriteString(w, body)
		}
	}))
	request := httptest.NewRequest("POST", strings.TrimSuffix("/pay?"+a.Query, "?"), strings.NewReader(text(a.Body)))
	request.Host = cmp.Or(a.Host, "127.0.0.1")
	request.Header.Set("X-Caller", a.Caller)
	if a.Key != "" {
		request.Header.Set("Idempotency-Key", a.Key)
	}
	got := httptest.NewRecorder()
	handler.ServeHTTP(got, request)
	isReplay := got.Header().Get("Idempotent-Replayed") == "true"
	return response{"status": got.Code, "body": got.Body.String(), "replayed": isReplay}, nil
}

// text returns a string unchanged, and everything else as JSON.
func text(body any) string {
	if body, ok := body.(string); ok {
		return body
	}
	content, _ := json.Marshal(body)
	return string(content)
}

// runningWorker is a worker that a scenario has started.
type runningWorker struct {
	client  *tenure.Client
	stop    context.CancelFunc
	stopped chan error
	mu      sync.Mutex
	bodies  []string
	traces  []string // the trace id of each handler call
	errors  []string // the text of each error that OnError has received
}

func (w *runningWorker) noteError(err error, _ *tenure.Job) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.errors = append(w.errors, err.Error())
}

// handle runs a job as the call `work` describes.
func (w *runningWorker) handle(ctx context.Context, job *tenure.Job, l line) (any, error) {
	for _, text := range l.Args.Progress {
		job.ReportProgress(text)
	}

	values, err := step{Locked: l.Args.Lock, AroundSteps: true, Steps: l.Args.Steps}.runLocked(ctx, w.client, job)
	if err == errUndone {
		return "declined", nil
	}
	if err != nil {
		return nil, workError{err}
	}

	result := l.Args.Returns
	if text, isText := result.(string); isText {
		result = strings.Repeat(text, max(l.Args.Repeat, 1))
	} else if l.Args.ReturnsTick {
		result = max(job.ScheduledAt.UnixMilli(), 0)
	} else if result == nil && len(values) > 0 {
		result = values
	}
	return result, w.afterSteps(ctx, job, l)
}

func (w *runningWorker) afterSteps(ctx context.Context, job *tenure.Job, l line) error {
	a := l.Args
	w.mu.Lock()
	w.traces = append(w.traces, trace.SpanContextFromContext(ctx).TraceID().String())
	w.mu.Unlock()
	if a.GivesUp {
		for ctx.Err() == nil {
			time.Sleep(20 * time.Millisecond)
		}
		return nil
	}
	if a.IgnoresCancel {
		ctx = context.WithoutCancel(ctx)
	}
	if a.Once != "" {
		work := func(context.Context, tenure.Attempt) (string, error) {
			time.Sleep(a.Work.duration())
			return "sent", nil
		}
		if _, err := w.client.Once(ctx, a.Once, work, tenure.Scope(""), tenure.TTL(a.Visibility.duration()), settleAt(a.Settle)); err != nil {
			return workError{err}
		}
	} else if a.Slow == nil || text(a.Slow) == string(job.Payload) {
		select {
		case <-time.After(a.Work.duration()):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if a.URL != "" {
		status, _, err := callProvider("POST", a.URL, 0, job.EffectKey)
		if err != nil {
			return err
		}
		if status/100 != 2 {
			return statusError{status}
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.bodies = append(w.bodies, string(job.Payload))
	if a.Fail {
		return errors.New("failed on request")
	}
	return nil
}

func reservationFields(r tenure.ReservationInfo) response {
	return response{"key": r.Key, "state": r.State, "quantity": r.Quantity, "returned": r.Returned,
		"remaining_ms": r.Remaining.Milliseconds(), "effect_key": r.EffectKey}
}
