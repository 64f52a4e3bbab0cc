package main

// The mode -replicas: a service with three replicas must always get a leader, and never two.
//
// Each replica is a driver process with one campaign, whose work writes its token into a key
// without naming the lock. A round injects one fault after another. After each one, it measures the
// time until someone leads, waits until all replicas campaign again, and checks the new writes
// against the lock's history.
//
// The work lingers after a loss until observe has seen that. So old work and new work do run at the
// same time, and an overlap within a process lasts long enough to be seen.

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	replicaCount = 3
	electionName = "scheduler"
	writtenKey   = "plan"
	electionTTL  = 3 * time.Second
	// Someone must lead within this time after the cluster serves again.
	takeoverLimit = electionTTL + 2*time.Second
)

var replicasMode = fleetMode[*service]{
	flag:      "-replicas",
	create:    func(f *fleet) *service { return &service{fleet: f} },
	faults:    replicaFaults,
	limit:     takeoverLimit,
	bugs:      replicaBugs,
	bugFaults: "force-release,cut-off",
}

// service is the replicas of one client.
type service struct {
	*fleet
	replicas []*replica

	// The current term, as of the last awaitLeader or settle.
	leader *replica
	token  uint64

	history writeHistory
}

// replica is a process of the service.
type replica struct {
	*process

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

// ---- Processes ----

func (s *service) start() error {
	for range replicaCount {
		if err := s.addReplica(); err != nil {
			return err
		}
	}
	return nil
}

// addReplica starts a process, and waits until it campaigns.
func (s *service) addReplica() error {
	isAsync := s.started%2 == 0
	p, err := s.startProcess("replica")
	if err != nil {
		return err
	}
	r := &replica{process: p}
	s.replicas = append(s.replicas, r)

	args := object{"name": electionName, "value": r.name, "ttl_ms": electionTTL.Milliseconds(),
		"writes": writtenKey, "lingers": true, "async": isAsync}
	if err := r.request(object{"call": "campaign", "as": "campaign", "args": args}, nil); err != nil {
		return err
	}
	return s.settle()
}

func (s *service) removeReplica(r *replica) {
	s.killProcess(r.process)
	s.replicas = slices.DeleteFunc(s.replicas, func(other *replica) bool { return other == r })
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

// finish shows that every replica is still campaigning: each one must lead in its turn.
func (s *service) finish() error {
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

// ---- Observations ----

func (s *service) observe() error {
	for _, r := range s.replicas {
		if r.isFrozen {
			continue
		}
		if err := r.observe(); err != nil {
			return err
		}
	}
	return nil
}

func (s *service) describe() string {
	var lines []string
	for _, r := range s.replicas {
		lines = append(lines, fmt.Sprintf("%s has the terms %+v", r.name, r.state.Terms))
	}
	return strings.Join(lines, "\n")
}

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
		s.noteRecovery("led", since)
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
