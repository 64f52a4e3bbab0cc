package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/google/uuid"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/harness/proxy"
)

// trial runs one plan with one client. It only records what happens: the oracle judges that.
type trial struct {
	plan
	cluster     *cluster
	store       *proxy.Proxy // between the member and PostgreSQL, if the plan needs that
	recorder    *recorder
	providerURL string
	workers     []*worker
	newest      int // the worker that was last put to work; those after it are spares
	closers     []func()

	mu        sync.Mutex
	incidents []incident
}

// worker is a process of the client, with its own network.
type worker struct {
	*driver
	network      *proxy.Proxy
	isTerminated bool
}

// trialResult has a history for each handler.
type trialResult struct {
	histories []history
	// How many changes the handlers could make after they had caught an error that ends an attempt.
	compensations int
	slots         int
}

const generatedQueue = "generated"

func runTrial(binary string, client client, p plan) (result trialResult, _ error) {
	t := &trial{plan: p}
	defer t.close()
	if err := t.startServers(binary); err != nil {
		return result, err
	}
	if err := t.startWorkers(client); err != nil {
		return result, err
	}

	ids, err := t.enqueue()
	if err != nil {
		return result, err
	}

	awaitSenders := t.startSenders(ids)
	for _, f := range p.Faults {
		time.Sleep(f.After.duration())
		if err := t.inject(f); err != nil {
			return result, fmt.Errorf("%s: %w", f.Kind, err)
		}
	}
	if err := awaitSenders(); err != nil {
		return result, err
	}

	jobs, err := t.awaitRest(ids)
	if err != nil {
		return result, err
	}
	return t.collect(jobs)
}

func (t *trial) onClose(closer func()) { t.closers = append(t.closers, closer) }

func (t *trial) close() {
	for _, closer := range slices.Backward(t.closers) {
		closer()
	}
}

func (t *trial) newDirectory() (string, error) {
	directory, err := os.MkdirTemp("", "conformance")
	t.onClose(func() { os.RemoveAll(directory) })
	return directory, err
}

// ---- Setup ----

// storeWindow is the smallest number of records that a member can keep for itself.
const storeWindow = 1024

func (t *trial) startServers(binary string) error {
	flags := ""
	if t.needsStore() {
		if err := t.startStore(); err != nil {
			return err
		}
		flags = fmt.Sprintf("--record-store postgres://postgres@%s/postgres?sslmode=disable --record-store-window %d",
			t.store.Addr(), storeWindow)
	}

	directory, err := t.newDirectory()
	if err != nil {
		return err
	}
	t.cluster = newCluster(binary, directory, 1, flags)
	t.cluster.members[0].Port = launch.Reserve()
	if err := t.cluster.members.Start(); err != nil {
		return err
	}
	t.onClose(t.cluster.stop)

	if t.needsStore() {
		if err := t.fillWindow(); err != nil {
			return err
		}
	}
	return t.createQueues()
}

func (t *trial) createQueues() error {
	settings := object{"backoff_first_ms": 100, "backoff_max_ms": 500, "jitter": false}
	if err := t.configure(generatedQueue, settings); err != nil || !t.HasCleanups {
		return err
	}

	settings["max_attempts"] = cleanupAttempts
	if err := t.configure(cleanupQueue, settings); err != nil {
		return err
	}
	return t.configure(generatedQueue, object{"cleanup": cleanupQueue})
}

func (t *trial) configure(queue string, settings object) error {
	return t.cluster.call("queues:configure", object{"queue": queue, "settings": settings}, nil)
}

// startStore uses a real database, so that its outage reaches a client over any protocol.
func (t *trial) startStore() error {
	directory, err := t.newDirectory()
	if err != nil {
		return err
	}
	address, stop, err := startPostgres(directory)
	if err != nil {
		return err
	}
	t.onClose(stop)

	t.store, err = proxy.Start(address)
	t.onClose(t.store.Close)
	return err
}

// fillWindow pushes records out of the member. Until then, a new key does not need the store.
func (t *trial) fillWindow() error {
	const records, batch = 3 * storeWindow, 64
	for range records / batch {
		var operations []object
		for range batch {
			operations = append(operations, object{"once": object{"record": object{"key": uuid.NewString()}}})
		}
		if err := t.cluster.call("txn:run", object{"then": operations}, nil); err != nil {
			return err
		}
	}

	return launch.Until(launch.Timeout, func() error {
		var status struct {
			Records int `json:"member_records,string"`
		}
		err := t.cluster.call("record-store", nil, &status)
		if err == nil && status.Records >= records {
			return errors.New("no records have left the member")
		}
		return err
	})
}

func needsSpareWorker(kind string) bool { return kind == deploy || isHarmful(kind) }

// startWorkers also starts the spares, so that a slow startup does not delay a fault.
func (t *trial) startWorkers(client client) error {
	count := 1
	for _, f := range t.Faults {
		if needsSpareWorker(f.Kind) {
			count++
		}
	}

	member := t.cluster.members[0]
	for range count {
		network, err := proxy.Start(member.Addr())
		if err != nil {
			return err
		}
		t.onClose(network.Close)

		driver, err := startDriver(client, []string{network.Addr()})
		if err != nil {
			return err
		}
		t.onClose(driver.kill)
		if err := driver.ready(); err != nil {
			return err
		}
		t.workers = append(t.workers, &worker{driver: driver, network: network})
	}

	t.recorder = newRecorder(t.allHandlers())
	provider := httptest.NewServer(t.recorder)
	t.providerURL = provider.URL
	t.onClose(func() { provider.Config.Close() })

	t.watchForStalls(allWorkers, func() { _ = t.cluster.call("queues/"+generatedQueue, nil, nil) })
	return t.putToWork(0)
}

func (t *trial) putToWork(index int) error {
	w := t.workers[index]
	t.newest = index
	t.watchForStalls(index, func() { _ = w.ready() })

	args := object{
		"queue":         generatedQueue,
		"url":           fmt.Sprint(t.providerURL, "/", index),
		"concurrency":   t.Slots,
		"visibility_ms": t.Lease,
		"grace_ms":      t.Grace,
		"async":         t.IsAsync,
	}
	if t.HasCleanups {
		args["cleanup_queue"] = cleanupQueue
	}
	replies, err := w.call(object{"call": "work.generated", "args": args})
	if err != nil {
		return err
	}

	var got reply
	select {
	case got = <-replies:
	case <-time.After(launch.Timeout):
	}
	if fits(object{"kind": "unsupported"}, got.Error) == nil {
		return fmt.Errorf("work.generated: %w", errUnsupported)
	}
	if got.OK == nil {
		return fmt.Errorf("the worker does not start: %s\n%s", show(got.Error), w.lastWords())
	}
	return nil
}

func (t *trial) enqueue() (ids []string, _ error) {
	var jobs []object
	for i, h := range t.Handlers {
		jobs = append(jobs, object{"payload": t.payload(i), "delay_ms": h.Delay, "max_attempts": h.MaxAttempts})
	}

	const batchMax = 100
	for batch := range slices.Chunk(jobs, batchMax) {
		var reply struct{ Jobs []struct{ ID string } }
		if err := t.cluster.call("queues:enqueue", object{"queue": generatedQueue, "jobs": batch}, &reply); err != nil {
			return nil, err
		}
		for _, job := range reply.Jobs {
			ids = append(ids, job.ID)
		}
	}
	return ids, nil
}

// ---- Faults ----

// beginIncident records an incident, and returns the function that records its end.
func (t *trial) beginIncident(kind string, worker int, began time.Duration) (end func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	index := len(t.incidents)
	t.incidents = append(t.incidents, incident{kind, worker, began, never})

	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.incidents[index].ended = t.recorder.now()
	}
}

// watchForStalls repeats a probe, and records each slow round. The rounds leave no gaps, so they
// also show a stall of this program and its proxies.
func (t *trial) watchForStalls(worker int, probe func()) {
	closed := make(chan struct{})
	t.onClose(func() { close(closed) })

	previous := t.recorder.now()
	go func() {
		for {
			select {
			case <-closed:
				return
			case <-time.After(t.Lease.duration() / 24):
			}
			probe()

			now := t.recorder.now()
			if now-previous > t.Lease.duration()/6 {
				t.beginIncident(stall, worker, previous)()
			}
			previous = now
		}
	}()
}

func (t *trial) inject(f fault) error {
	if needsSpareWorker(f.Kind) {
		return t.injectIntoWorker(f)
	}
	end := t.beginIncident(f.Kind, allWorkers, t.recorder.now())
	defer end()

	switch f.Kind {
	case serverOutage, serverRestart:
		err := t.setNetworks("down")
		t.cluster.members.Kill()
		time.Sleep(f.Lasts.duration())
		return errors.Join(err, t.cluster.members.Start(), t.setNetworks("well"))
	case storeOutage:
		t.store.Close()
		time.Sleep(f.Lasts.duration())
		return t.store.Listen()
	case lostResponses:
		err := t.setNetworks("responses lost")
		time.Sleep(f.Lasts.duration())
		return errors.Join(err, t.setNetworks("well"))
	case reset:
		return t.setNetworks("cut")
	}
	return nil
}

func (t *trial) setNetworks(phrase string) (err error) {
	for _, w := range t.workers {
		err = errors.Join(err, setNetwork(w.network, phrase))
	}
	return err
}

// injectIntoWorker hits the newest worker, after it has put a spare to work beside it.
func (t *trial) injectIntoWorker(f fault) error {
	index := t.newest
	if err := t.putToWork(index + 1); err != nil {
		return err
	}
	w := t.workers[index]
	end := t.beginIncident(f.Kind, index, t.recorder.now())

	// The next fault may come during the grace period.
	if f.Kind == deploy {
		w.isTerminated = true
		go func() {
			<-w.done
			end()
		}()
		return w.signal(syscall.SIGTERM)
	}

	defer end()
	switch f.Kind {
	case freeze:
		err := w.signal(syscall.SIGSTOP)
		time.Sleep(f.Lasts.duration())
		return errors.Join(err, w.signal(syscall.SIGCONT))
	case cutOff:
		err := setNetwork(w.network, "requests held, responses held")
		time.Sleep(f.Lasts.duration())
		return errors.Join(err, setNetwork(w.network, "well"))
	}
	w.kill()
	return nil
}

// ---- After the faults ----

// awaitRest returns the jobs once all are at rest, or after three minutes without progress. It
// counts its pauses instead of reading the clock, so that a stall does not use up that time.
func (t *trial) awaitRest(ids []string) ([]jobStatus, error) {
	const pause = 500 * time.Millisecond
	const pausesMax = int(3 * launch.Timeout / pause)
	pauses, progress := 0, 0

	jobs := make([]jobStatus, len(ids))
	for i := 0; i < len(ids); {
		for _, w := range t.workers {
			if w.hasFailed() && !w.isTerminated {
				return nil, fmt.Errorf("a worker has ended by itself; its last words:\n%s", w.lastWords())
			}
		}

		if now := t.recorder.progress(); now > progress {
			pauses, progress = 0, now
		}

		job, isAtRest, err := t.readJob(ids[i])
		if err != nil {
			return nil, fmt.Errorf("%w\n%s", err, t.cluster.members.Output())
		}
		if isAtRest || pauses == pausesMax {
			jobs[i] = job
			i++
		} else {
			time.Sleep(pause)
			pauses++
		}
	}
	return jobs, nil
}

func (t *trial) collect(jobs []jobStatus) (result trialResult, _ error) {
	for _, w := range t.workers {
		if !w.isTerminated {
			continue
		}
		select {
		case <-w.done:
		case <-time.After(launch.Timeout):
			return result, fmt.Errorf("a worker does not exit after SIGTERM; its last words:\n%s", w.lastWords())
		}
	}

	result.slots = t.Slots

	// This comes before the events, which must account for each of these changes.
	var err error
	if result.compensations, err = t.countCompensations(); err != nil {
		return result, err
	}

	t.mu.Lock()
	incidents := slices.Clone(t.incidents)
	t.mu.Unlock()
	for i, h := range t.Handlers {
		result.histories = append(result.histories, history{
			handler: h, lease: t.Lease.duration(), grace: t.Grace.duration(),
			events: t.recorder.eventsOf(i), incidents: incidents, job: jobs[i],
		})
	}

	// A driver that cannot run its handlers would keep all promises.
	hasStarted := slices.ContainsFunc(result.histories, func(h history) bool { return len(h.starts()) > 0 })
	if !hasStarted {
		return result, fmt.Errorf("no handler has reached the provider:\n%s", t.workers[0].lastWords())
	}

	if t.HasCleanups {
		err = t.collectCleanups(result.histories)
	}
	return result, err
}

func (t *trial) countCompensations() (int, error) {
	got, err := t.cluster.ask("GET", "/v1/kv/compensated", nil, "")
	if err != nil || got.status != http.StatusOK {
		return 0, err
	}

	var reply struct {
		Record struct {
			Version int `json:",string"`
		}
	}
	err = json.Unmarshal(got.body, &reply)
	return reply.Record.Version, err
}
