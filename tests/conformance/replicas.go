package main

// The mode -replicas: a service with three replicas must always get a leader, and never two.
//
// Each replica is a driver process with one campaign, whose work writes its token into a key. A
// round injects one fault after another. After each one, it measures the time until someone leads,
// waits until all replicas campaign again, and checks the new writes against the lock's history.
//
// The work lingers after a loss until observe has seen that. So old work and new work do run at the
// same time, and an overlap within a process lasts long enough to be seen.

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

	"tenure.dev/tests/launch"
	"tenure.dev/tests/proxy"
)

const (
	replicaCount = 3
	electionName = "scheduler"
	writtenKey   = "plan"
	electionTTL  = 3 * time.Second
	// Someone must lead within this time after the cluster serves again.
	takeoverLimit = electionTTL + 2*time.Second
)

// service is the replicas of one client, and their cluster.
type service struct {
	client   client
	cluster  *cluster
	replicas []*replica
	patience time.Duration // the limit of every wait
	started  int           // the number of processes so far

	// The current term, as of the last awaitLeader or settle.
	leader *replica
	token  uint64

	history   writeHistory
	takeovers []time.Duration // of the current fault
}

// replica is a process of the service. It has a proxy for each member.
type replica struct {
	*driver
	name    string
	proxies []*proxy.Proxy

	state     campaignState
	finished  int  // the number of terms whose work has been allowed to return
	isSlow    bool // its work keeps running after a loss
	isFrozen  bool
	isStopped bool
}

// campaignState is the result of `campaign.state`.
type campaignState struct {
	Terms []termState
	Ended bool
}

type termState struct {
	Token         json.Number
	Told, Running bool
}

// runReplicas runs the rounds for every client, each with its own cluster.
func runReplicas(o options) (bool, error) {
	faults, err := chooseReplicaFaults(o.generate.faults)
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
			takeovers, err := runService(o.binary, client, schedule(faults, o.rounds), launch.Timeout)

			mu.Lock()
			defer mu.Unlock()
			if !reportService(client.Name, faults, takeovers, err) {
				failed++
			}
		})
	}
	group.Wait()

	fmt.Printf("%d passed, %d failed\n", len(o.clients)-failed, failed)
	return failed == 0, nil
}

// schedule repeats the faults. Later rounds have other orders, which are the same in every run.
func schedule(faults []replicaFault, rounds int) []replicaFault {
	all := slices.Clone(faults)
	for round := 1; round < rounds; round++ {
		for _, i := range rand.New(rand.NewPCG(uint64(round), 0)).Perm(len(faults)) {
			all = append(all, faults[i])
		}
	}
	return all
}

// reportService prints the times for each kind of fault, and returns whether the client has passed.
func reportService(client string, faults []replicaFault, takeovers map[string][]time.Duration, err error) bool {
	for _, f := range faults {
		times := slices.Sorted(slices.Values(takeovers[f.kind]))
		if len(times) == 0 {
			continue
		}

		word, longest := "ok", times[len(times)-1]
		if longest > takeoverLimit {
			word = "slow"
		}
		if longest > launch.Limit(takeoverLimit) {
			err = errors.Join(err, fmt.Errorf("%s: nobody led within %v", f.kind, takeoverLimit))
		}
		fmt.Printf("%-5s %-10s %-14s led after %3.1f to %3.1f s (n=%d)\n",
			word, client, f.kind, times[0].Seconds(), longest.Seconds(), len(times))
	}

	if err != nil {
		fmt.Printf("FAIL  %s\nrepeat: -replicas\n      %s\n", client, strings.ReplaceAll(err.Error(), "\n", "\n      "))
	}
	return err == nil
}

// runService injects the faults, and returns the times until someone led for each kind.
func runService(binary string, client client, faults []replicaFault, patience time.Duration) (map[string][]time.Duration, error) {
	directory, err := os.MkdirTemp("", "conformance")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(directory)

	s := &service{client: client, cluster: newCluster(binary, directory, 3, ""), patience: patience}
	defer s.close()
	if err := s.start(); err != nil {
		return nil, s.explain("the start", err)
	}

	takeovers := map[string][]time.Duration{}
	for _, f := range faults {
		s.takeovers = nil
		err := f.run(s)
		takeovers[f.kind] = append(takeovers[f.kind], s.takeovers...)
		if err != nil {
			return takeovers, s.explain(f.kind, err)
		}
	}

	if err := s.retireAll(); err != nil {
		return takeovers, s.explain("the end", err)
	}
	return takeovers, nil
}

func (s *service) explain(stage string, err error) error {
	err = fmt.Errorf("%s: %w", stage, err)
	for _, r := range s.replicas {
		err = fmt.Errorf("%w\n%s has the terms %+v; its last words:\n%s", err, r.name, r.state.Terms, r.lastWords())
	}
	return err
}

// ---- Processes ----

func (s *service) start() error {
	// A proxy keeps its member's address after a kill, so the port must be reserved.
	for _, m := range s.cluster.members {
		m.Port = launch.Reserve()
	}
	if err := s.cluster.members.Start(); err != nil {
		return err
	}

	for range replicaCount {
		if err := s.addReplica(); err != nil {
			return err
		}
	}
	return nil
}

// addReplica starts a process, and waits until it campaigns.
func (s *service) addReplica() (err error) {
	r := &replica{name: fmt.Sprint("replica-", s.started)}
	isAsync := s.started%2 == 0
	s.started++

	var endpoints []string
	for _, m := range s.cluster.members {
		p, err := proxy.Start(m.Addr())
		if err != nil {
			return err
		}
		r.proxies, endpoints = append(r.proxies, p), append(endpoints, p.Addr())
	}
	if r.driver, err = startDriver(s.client, endpoints); err != nil {
		return err
	}
	s.replicas = append(s.replicas, r)

	args := object{"name": electionName, "value": r.name, "ttl_ms": electionTTL.Milliseconds(),
		"writes": writtenKey, "lingers": true, "async": isAsync}
	if err := r.request(object{"call": "campaign", "as": "campaign", "args": args}, nil); err != nil {
		return err
	}
	return s.settle()
}

func (s *service) removeReplica(r *replica) {
	r.kill()
	for _, p := range r.proxies {
		p.Close()
	}
	s.replicas = slices.DeleteFunc(s.replicas, func(other *replica) bool { return other == r })
}

func (s *service) close() {
	for len(s.replicas) > 0 {
		s.removeReplica(s.replicas[0])
	}
	s.cluster.stop()
}

// retireLeader stops the leader's campaign, and ends its process once the call has returned.
func (s *service) retireLeader() error {
	old := s.leader
	old.isStopped = true
	if err := old.tell("campaign.stop", nil); err != nil {
		return err
	}

	if err := s.await("a stop does not end the campaign", func() (bool, error) { return old.state.Ended, nil }); err != nil {
		return err
	}
	if err := old.tell("campaign.wait", nil); err != nil {
		return err
	}

	s.removeReplica(old)
	return nil
}

// retireAll shows that every replica is still campaigning: each one must lead in its turn.
func (s *service) retireAll() error {
	for len(s.replicas) > 0 {
		if err := s.settle(); err != nil {
			return err
		}
		if err := s.retireLeader(); err != nil {
			return err
		}
	}
	return s.history.check(s.cluster)
}

// tell makes a call on the replica's campaign.
func (r *replica) tell(call string, result any) error {
	return r.request(object{"call": call, "on": "campaign", "args": object{}}, result)
}

func (r *replica) request(call object, result any) error {
	replies, err := r.call(call)
	if err != nil {
		return fmt.Errorf("%s: %w", r.name, err)
	}

	select {
	case reply, ok := <-replies:
		if !ok {
			return fmt.Errorf("%s has exited", r.name)
		}
		if reply.Error != nil {
			return fmt.Errorf("%s: %s: %s", r.name, call["call"], excerpt(reply.Error))
		}
		return json.Unmarshal([]byte(show(reply.OK)), &result)
	case <-time.After(launch.Timeout):
		return fmt.Errorf("%s does not respond to %s", r.name, call["call"])
	}
}

// ---- Observations ----

// observe reads and checks the state of the replica, and lets work return that has been told to.
func (r *replica) observe() error {
	r.state = campaignState{}
	if err := r.tell("campaign.state", &r.state); err != nil {
		return err
	}
	if r.state.Ended && !r.isStopped {
		return errors.Join(fmt.Errorf("the campaign of %s has ended by itself", r.name), r.tell("campaign.wait", nil))
	}

	terms := r.state.Terms
	if len(terms) == 0 {
		return nil
	}
	if slices.ContainsFunc(terms[:len(terms)-1], func(t termState) bool { return t.Running }) {
		return fmt.Errorf("two terms overlap in %s", r.name)
	}

	if terms[len(terms)-1].Told && r.finished < len(terms) && !r.isSlow {
		r.finished = len(terms)
		return r.tell("campaign.finish", nil)
	}
	return nil
}

// leads reports whether the replica's work is running with this token, and knows of no loss.
func (r *replica) leads(token uint64) bool {
	current := termState{Token: json.Number(fmt.Sprint(token)), Running: true}
	return !r.isFrozen && slices.Contains(r.state.Terms, current)
}

// await observes the replicas until a condition holds. An error ends the wait at once.
func (s *service) await(problem string, condition func() (bool, error)) error {
	for deadline := time.Now().Add(s.patience); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		for _, r := range s.replicas {
			if r.isFrozen {
				continue
			}
			if err := r.observe(); err != nil {
				return err
			}
		}
		if holds, err := condition(); holds || err != nil {
			return err
		}
	}
	return fmt.Errorf("%s within %v", problem, s.patience)
}

// pause lets time pass, and keeps observing the replicas.
func (s *service) pause(length time.Duration) error {
	end := time.Now().Add(length)
	return s.await("a pause does not end", func() (bool, error) { return time.Now().After(end), nil })
}

// awaitCluster waits until the cluster commits a write, and returns the revision of that write.
func (s *service) awaitCluster() (uint64, error) {
	if _, err := s.cluster.leader(); err != nil {
		return 0, err
	}

	var reply struct {
		Header struct {
			Revision uint64 `json:",string"`
		}
	}
	err := s.cluster.call("kv:put", object{"key": "probe"}, &reply)
	return reply.Header.Revision, err
}

// findLeader reports whether a current term has written after a revision. The write of a term that
// has ended in its own process does not count, even if the server has rightly accepted it.
func (s *service) findLeader(after, minToken uint64) (bool, error) {
	if err := s.history.check(s.cluster); err != nil {
		return false, err
	}

	last := s.history.lastWrite
	at := slices.IndexFunc(s.replicas, func(r *replica) bool { return r.leads(last.token) })
	if at < 0 || last.revision <= after || last.token < minToken {
		return false, nil
	}
	s.leader, s.token = s.replicas[at], last.token
	return true, nil
}

// awaitLeader records the time from `since` until a term with at least this token writes.
func (s *service) awaitLeader(since time.Time, after, minToken uint64) error {
	err := s.await("nobody leads", func() (bool, error) { return s.findLeader(after, minToken) })
	if err == nil {
		s.takeovers = append(s.takeovers, time.Since(since))
	}
	return err
}

// settle waits until one replica leads, and the queue is long enough for the others. A replica whose
// old work is still running cannot be in the queue yet.
func (s *service) settle() error {
	after, err := s.awaitCluster()
	if err != nil {
		return err
	}

	return s.await("the replicas do not form a queue behind a leader", func() (bool, error) {
		if isLed, err := s.findLeader(after, 0); !isLed {
			return false, err
		}

		var reply struct {
			Lock struct {
				Holders []struct {
					Token uint64 `json:",string"`
				}
				Waiters []struct{}
			}
		}
		err := s.cluster.call("locks:get", object{"name": electionName}, &reply)

		standbys := 0
		for _, r := range s.replicas {
			if r != s.leader && !r.isSlow {
				standbys++
			}
		}
		holders := reply.Lock.Holders
		return len(holders) == 1 && holders[0].Token == s.token && len(reply.Lock.Waiters) >= standbys, err
	})
}
