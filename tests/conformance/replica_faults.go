package main

// The faults of -replicas. Each one begins and ends with a leader and two standbys.

import (
	"errors"
	"syscall"
	"time"

	"tenure.dev/tests/launch"
)

var replicaFaults = []fleetFault[*service]{
	{"force-release", (*service).forceReleases},
	{"kill", (*service).killLeader},
	{"freeze", func(s *service) error { return s.freezeLeader(nil) }},
	{"silent-member", (*service).silenceMembers},
	{"cut-off", (*service).cutOffLeader},
	{"deploy", (*service).deploy},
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
