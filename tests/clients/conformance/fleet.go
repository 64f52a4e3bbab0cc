package main

// What the modes -replicas and -discovery share: several processes of one client run against three
// members, while one fault follows another. A mode adds its processes, its faults and its promises.

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/harness/proxy"
)

// fleetMode describes a mode whose processes form an application of the type A.
type fleetMode[A application] struct {
	flag   string
	create func(*fleet) A
	faults []fleetFault[A]
	limit  time.Duration // of each recovery

	// For -selfcheck: the bugs, and the faults after which they show.
	bugs      []expectedBug
	bugFaults string
}

// application is what the processes of a fleet do together.
type application interface {
	start() error
	// observe checks the promises. It is called again and again during every wait.
	observe() error
	// finish shows that the last fault has left the application working.
	finish() error
	// describe returns the last observed state, for the report of a failure.
	describe() string
}

type fleetFault[A any] struct {
	kind string
	run  func(A) error
}

// fleet is the processes of one client, and their cluster.
type fleet struct {
	client    client
	cluster   *cluster
	processes []*process
	app       application
	patience  time.Duration // the limit of every wait
	started   int           // the number of processes so far
	closed    chan struct{}

	stage      string // the kind of the current fault, "the start" or "the end"
	stageBegan time.Time
	result     fleetResult
}

// fleetResult is what a run has found, apart from a failure.
type fleetResult struct {
	recoveries map[string]recoveries // by the kind of fault
	unsure     []error               // broken promises that a stall of the machine would explain
}

// recoveries are the times from a fault until an event, such as "led".
type recoveries struct {
	event string
	times []time.Duration
}

// process is a driver with a proxy for each member.
type process struct {
	*driver
	name    string
	proxies []*proxy.Proxy
}

// errNoService means that a call of a client has timed out, or has found no member that serves.
var errNoService = errors.New("the cluster does not serve it")

// run runs the rounds for every client, each with its own cluster.
func (m fleetMode[A]) run(o options) (bool, error) {
	if o.selfcheck {
		return m.selfcheck(o)
	}
	faults, err := m.chooseFaults(o.generate.faults)
	if err != nil {
		return false, err
	}

	var (
		mu     sync.Mutex
		group  sync.WaitGroup
		failed int
	)
	slots := make(chan struct{}, cmp.Or(o.parallel, len(o.clients)))
	for _, client := range o.clients {
		slots <- struct{}{}
		group.Go(func() {
			defer func() { <-slots }()
			result, err := m.runClient(o.binary, client, schedule(faults, o.rounds), launch.Timeout)

			mu.Lock()
			defer mu.Unlock()
			if !m.report(client.Name, faults, result, err) {
				failed++
			}
		})
	}
	group.Wait()

	fmt.Printf("%d passed, %d failed\n", len(o.clients)-failed, failed)
	return failed == 0, nil
}

// chooseFaults returns the faults in a list with commas, or all if it is empty.
func (m fleetMode[A]) chooseFaults(kinds string) (chosen []fleetFault[A], _ error) {
	if kinds == "" {
		return m.faults, nil
	}

	for kind := range strings.SplitSeq(kinds, ",") {
		at := slices.IndexFunc(m.faults, func(f fleetFault[A]) bool { return f.kind == kind })
		if at < 0 {
			return nil, fmt.Errorf("unknown fault %q: README.md lists those of %s", kind, m.flag)
		}
		chosen = append(chosen, m.faults[at])
	}
	return chosen, nil
}

// schedule repeats the faults. Later rounds have other orders, which are the same in every run.
func schedule[F any](faults []F, rounds int) []F {
	all := slices.Clone(faults)
	for round := 1; round < rounds; round++ {
		for _, i := range rand.New(rand.NewPCG(uint64(round), 0)).Perm(len(faults)) {
			all = append(all, faults[i])
		}
	}
	return all
}

// runClient starts the application with one client, and injects the faults.
func (m fleetMode[A]) runClient(binary string, client client, faults []fleetFault[A], patience time.Duration) (fleetResult, error) {
	directory, err := os.MkdirTemp("", "conformance")
	if err != nil {
		return fleetResult{}, err
	}
	defer os.RemoveAll(directory)

	f := &fleet{client: client, cluster: newCluster(binary, directory, 3, ""), patience: patience}
	defer f.close()
	f.closed, f.result.recoveries = make(chan struct{}), map[string]recoveries{}
	app := m.create(f)
	f.app = app

	if err := f.startCluster(); err != nil {
		return f.result, err
	}

	stages := slices.Concat([]fleetFault[A]{{"the start", A.start}}, faults, []fleetFault[A]{{"the end", A.finish}})
	for _, stage := range stages {
		f.stage, f.stageBegan = stage.kind, time.Now()
		if err := stage.run(app); err != nil {
			return f.result, f.explain(err)
		}
	}
	return f.result, nil
}

// report prints the times for each kind of fault, and returns whether the client has passed.
func (m fleetMode[A]) report(client string, faults []fleetFault[A], result fleetResult, err error) bool {
	for _, f := range faults {
		event := result.recoveries[f.kind].event
		times := slices.Sorted(slices.Values(result.recoveries[f.kind].times))
		if len(times) == 0 {
			continue
		}

		word, longest := "ok", times[len(times)-1]
		if longest > m.limit {
			word = "slow"
		}
		if longest > launch.Limit(m.limit) {
			err = errors.Join(err, fmt.Errorf("%s: %s only after more than %v", f.kind, event, m.limit))
		}
		fmt.Printf("%-5s %-10s %-14s %s after %3.1f to %3.1f s (n=%d)\n",
			word, client, f.kind, event, times[0].Seconds(), longest.Seconds(), len(times))
	}

	for _, finding := range result.unsure {
		fmt.Printf("unsure %s: %v, but the machine has stalled\n", client, finding)
	}
	if err != nil {
		fmt.Printf("FAIL  %s\nrepeat: %s\n      %s\n", client, m.flag, strings.ReplaceAll(err.Error(), "\n", "\n      "))
	}
	return err == nil
}

func (f *fleet) explain(err error) error {
	err = fmt.Errorf("%s: %w\n%s", f.stage, err, f.app.describe())
	for _, p := range f.processes {
		err = fmt.Errorf("%w\nthe last words of %s:\n%s", err, p.name, p.lastWords())
	}
	return err
}

// noteRecovery records the time until an event that ends the current fault.
func (f *fleet) noteRecovery(event string, since time.Time) {
	times := append(f.result.recoveries[f.stage].times, time.Since(since))
	f.result.recoveries[f.stage] = recoveries{event, times}
}

// ---- Processes ----

func (f *fleet) startCluster() error {
	// A proxy keeps its member's address after a kill, so the port must be reserved.
	for _, m := range f.cluster.members {
		m.Port = launch.Reserve()
	}
	return f.cluster.members.Start()
}

// startProcess starts a driver. Its name consists of its role and a number.
func (f *fleet) startProcess(role string) (_ *process, err error) {
	p := &process{name: fmt.Sprint(role, "-", f.started)}
	f.started++

	var endpoints []string
	for _, m := range f.cluster.members {
		link, err := proxy.Start(m.Addr())
		if err != nil {
			return nil, err
		}
		p.proxies, endpoints = append(p.proxies, link), append(endpoints, link.Addr())
	}

	if p.driver, err = startDriver(f.client, endpoints); err != nil {
		return nil, err
	}
	f.processes = append(f.processes, p)
	return p, nil
}

func (f *fleet) killProcess(p *process) {
	p.kill()
	for _, link := range p.proxies {
		link.Close()
	}
	f.processes = slices.DeleteFunc(f.processes, func(other *process) bool { return other == p })
}

func (f *fleet) close() {
	close(f.closed)
	for len(f.processes) > 0 {
		f.killProcess(f.processes[0])
	}
	f.cluster.stop()
}

func (p *process) request(call object, result any) error {
	replies, err := p.call(call)
	if err != nil {
		return fmt.Errorf("%s: %w", p.name, err)
	}

	select {
	case reply, ok := <-replies:
		if !ok {
			return fmt.Errorf("%s has exited", p.name)
		}
		if fits(object{"kind": "unavailable"}, reply.Error) == nil || fits(object{"kind": "unknown"}, reply.Error) == nil {
			return fmt.Errorf("%s: %s: %w", p.name, call["call"], errNoService)
		}
		if reply.Error != nil {
			return fmt.Errorf("%s: %s: %s", p.name, call["call"], excerpt(reply.Error))
		}
		return json.Unmarshal([]byte(show(reply.OK)), &result)
	case <-time.After(launch.Timeout):
		return fmt.Errorf("%s does not respond to %s", p.name, call["call"])
	}
}

// ---- Faults ----

func (p *process) setNetwork(phrase string) (err error) {
	for _, link := range p.proxies {
		err = errors.Join(err, setNetwork(link, phrase))
	}
	return err
}

// setNetwork changes the network of every process, beginning with the oldest.
func (f *fleet) setNetwork(phrase string) (err error) {
	for _, p := range f.processes {
		err = errors.Join(err, p.setNetwork(phrase))
	}
	return err
}

// interruptMembers applies one verb of cluster.do to all members, and another one after some time.
// Like awaitCluster, it returns the revision of the first write after that.
func (f *fleet) interruptMembers(begin, end string, length time.Duration) (uint64, error) {
	if err := f.doToMembers(begin); err != nil {
		return 0, err
	}
	if err := f.pause(length); err != nil {
		return 0, err
	}
	if err := f.doToMembers(end); err != nil {
		return 0, err
	}
	return f.awaitCluster()
}

func (f *fleet) doToMembers(verb string) (err error) {
	for i := range f.cluster.members {
		err = errors.Join(err, f.cluster.do(verb, i))
	}

	// The address of a killed member refuses connections.
	network := "well"
	if verb == "kill" {
		network = "down"
	}
	return errors.Join(err, f.setNetwork(network))
}

// ---- Waits ----

// await observes the application until a condition holds. An error ends the wait at once.
func (f *fleet) await(problem string, condition func() (bool, error)) error {
	for deadline := time.Now().Add(f.patience); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		if err := f.app.observe(); err != nil {
			return err
		}
		if holds, err := condition(); holds || err != nil {
			return err
		}
	}
	return fmt.Errorf("%s within %v", problem, f.patience)
}

// pause lets time pass, and keeps observing the application.
func (f *fleet) pause(length time.Duration) error {
	end := time.Now().Add(length)
	return f.await("a pause does not end", func() (bool, error) { return time.Now().After(end), nil })
}

// awaitCluster waits until the cluster commits a write, and returns the revision of that write.
func (f *fleet) awaitCluster() (uint64, error) {
	if _, err := f.cluster.leader(); err != nil {
		return 0, err
	}

	var reply struct {
		Header struct {
			Revision uint64 `json:",string"`
		}
	}
	err := f.cluster.call("kv:put", object{"key": "probe"}, &reply)
	return reply.Header.Revision, err
}
