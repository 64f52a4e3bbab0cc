package main

// The faults of -replicas. Each one begins and ends with a leader and two standbys.

import (
	"errors"
	"syscall"
	"time"

	"tenure.dev/tests/harness/launch"
)

// handoverPause is the time before each restart of kill-rolling. The dead leader has then missed a
// renewal, and its TTL has not run out.
const handoverPause = electionTTL / 2

var replicaFaults = []fleetFault[*service]{
	{"force-release", (*service).forceReleases},
	{"kill", (*service).killLeader},
	{"freeze", func(s *service) error { return s.freezeLeader(nil) }},
	{"silent-member", (*service).silenceMembers},
	{"cut-off", (*service).cutOffLeader},
	{"deploy", (*service).deploy},
	{"rolling", (*service).rollingRestart},
	{"kill-rolling", (*service).killDuringHandovers},
	{"short-outage", func(s *service) error { return s.outage("freeze", "continue", electionTTL/3) }},
	{"restart", func(s *service) error { return s.outage("kill", "start", 0) }},
	{"long-outage", func(s *service) error { return s.outage("kill", "start", 2*electionTTL) }},
	{"silent-outage", func(s *service) error { return s.outage("freeze", "continue", 2*electionTTL) }},
}

// forceReleases takes the lock from three leaders in a row, while the work of the first one keeps
// running. If that replica campaigned again too early, its turn would come, and two terms would overlap.
func (s *service) forceReleases() error {
	slow := s.leader
	slow.isSlow = true
	isTold := func() (bool, error) { return slow.state.Terms[len(slow.state.Terms)-1].Told, nil }

	for range replicaCount {
		since := time.Now()
		body := object{"name": electionName, "expected_token": s.token, "reason": "a test"}
		err := s.cluster.call("locks:force-release", body, nil)
		// On a busy machine, the lease may just have expired.
		if err != nil && !errors.Is(err, errRefused) {
			return err
		}

		if err := s.awaitLeader(since, 0, s.token+1); err != nil {
			return err
		}
		if err := s.await("the old work is not told of its loss", isTold); err != nil {
			return err
		}
		if err := s.settle(); err != nil {
			return err
		}
	}

	slow.isSlow = false
	return s.settle()
}

func (s *service) killLeader() error {
	s.removeReplica(s.leader)

	if err := s.awaitLeader(time.Now(), 0, s.token+1); err != nil {
		return err
	}
	return s.addReplica()
}

// freezeLeader freezes the leader until another replica leads, and a member too unless that is nil.
func (s *service) freezeLeader(member *launch.Member) error {
	old := s.leader
	old.isFrozen = true
	if err := old.signal(syscall.SIGSTOP); err != nil {
		return err
	}
	if member != nil {
		if err := member.Freeze(); err != nil {
			return err
		}
	}

	after, err := s.awaitCluster()
	if err != nil {
		return err
	}
	if err := s.awaitLeader(time.Now(), after, 0); err != nil {
		return err
	}

	old.isFrozen = false
	if err := old.signal(syscall.SIGCONT); err != nil {
		return err
	}
	if member != nil {
		if err := member.Resume(); err != nil {
			return err
		}
	}
	return s.settle()
}

// silenceMembers takes each member in turn, because only a client knows which one it waits at.
func (s *service) silenceMembers() error {
	for _, m := range s.cluster.members {
		if err := s.freezeLeader(m); err != nil {
			return err
		}
	}
	return nil
}

// cutOffLeader holds the leader's requests, so that its last write arrives in the next term.
func (s *service) cutOffLeader() error {
	old := s.leader
	if err := old.setNetwork("requests held, responses held"); err != nil {
		return err
	}

	if err := s.awaitLeader(time.Now(), 0, s.token+1); err != nil {
		return err
	}

	if err := old.setNetwork("well"); err != nil {
		return err
	}
	return s.settle()
}

// deploy replaces three leaders in a row.
func (s *service) deploy() error {
	for range replicaCount {
		since := time.Now()
		if err := s.retireLeader(); err != nil {
			return err
		}

		if err := s.awaitLeader(since, 0, s.token+1); err != nil {
			return err
		}
		if err := s.addReplica(); err != nil {
			return err
		}
	}
	return nil
}

// rollingRestart restarts every member in turn, as an upgrade does. After each restart, a replica
// must lead, which may be the same one.
func (s *service) rollingRestart() error {
	for _, m := range s.cluster.members {
		since := time.Now()
		if err := s.restartMember(m); err != nil {
			return err
		}

		after, err := s.awaitCluster()
		if err != nil {
			return err
		}
		if err := s.awaitLeader(since, after, 0); err != nil {
			return err
		}
	}
	return s.settle()
}

// killDuringHandovers kills the leader, and keeps restarting the member that leads the cluster until
// another replica leads. If each handover renewed the dead session, none ever would.
func (s *service) killDuringHandovers() error {
	s.removeReplica(s.leader)
	since := time.Now()

	isLed, restarted := make(chan struct{}), make(chan error, 1)
	go func() { restarted <- s.repeatHandovers(isLed) }()
	err := s.awaitLeader(since, 0, s.token+1)
	close(isLed)

	if err := errors.Join(err, <-restarted); err != nil {
		return err
	}
	return s.addReplica()
}

func (s *service) repeatHandovers(stop <-chan struct{}) error {
	for {
		select {
		case <-stop:
			return nil
		case <-time.After(handoverPause):
		}

		leader, err := s.cluster.leader()
		if err != nil {
			return err
		}
		if err := s.restartMember(s.cluster.members[leader]); err != nil {
			return err
		}
	}
}

// restartMember stops a member with SIGTERM, so a leader hands over first. It returns when the
// member serves again.
func (s *service) restartMember(m *launch.Member) error {
	if err := m.Terminate(); err != nil {
		return err
	}
	select {
	case <-m.Done():
	case <-time.After(s.patience):
		return errors.New("a member does not stop after SIGTERM")
	}

	if err := m.Spawn(); err != nil {
		return err
	}
	return m.AwaitReady()
}

func (s *service) outage(begin, end string, length time.Duration) error {
	after, err := s.interruptMembers(begin, end, length)
	if err != nil {
		return err
	}

	if err := s.awaitLeader(time.Now(), after, 0); err != nil {
		return err
	}
	return s.settle()
}
