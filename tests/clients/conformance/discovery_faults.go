package main

// The faults of -discovery. Each one begins and ends with three instances in the front end's list.

import (
	"fmt"
	"slices"
	"time"

	"tenure.dev/tests/harness/launch"
)

// outageLength lets every TTL run out, and every call of a follower time out.
const outageLength = instanceTTL + time.Second

var discoveryFaults = []fleetFault[*discovery]{
	{"kill", func(d *discovery) error { return d.killInstance(nil) }},
	{"deploy", (*discovery).deploy},
	{"same-address", (*discovery).deployInPlace},
	{"silent-member", (*discovery).silenceMembers},
	{"long-outage", func(d *discovery) error { return d.outage("kill", "start") }},
	{"silent-outage", func(d *discovery) error { return d.outage("freeze", "continue") }},
	{"network", (*discovery).cutOffAll},
}

// killInstance kills the oldest instance, and replaces it once the front end has dropped it. A
// member is frozen until then, unless it is nil.
func (d *discovery) killInstance(member *launch.Member) error {
	d.killProcess(d.takeOldest().process)
	if member != nil {
		if err := member.Freeze(); err != nil {
			return err
		}
	}

	if _, err := d.awaitCluster(); err != nil {
		return err
	}
	if err := d.timeSettling("dropped", time.Now()); err != nil {
		return err
	}

	if member != nil {
		if err := member.Resume(); err != nil {
			return err
		}
	}
	if err := d.addInstance(d.newEndpoint()); err != nil {
		return err
	}
	return d.settle()
}

// silenceMembers takes each member in turn, because only a client knows which one it follows.
func (d *discovery) silenceMembers() error {
	for _, m := range d.cluster.members {
		if err := d.killInstance(m); err != nil {
			return err
		}
	}
	return nil
}

// deploy replaces each instance by one at a new address.
func (d *discovery) deploy() error {
	for range instanceCount {
		since, err := d.replaceOldest()
		if err != nil {
			return err
		}
		if err := d.timeSettling("dropped", since); err != nil {
			return err
		}
	}
	return nil
}

// deployInPlace replaces each instance by a process with the same id and address, which registers
// before the old one deregisters. If the old one removed its successor, the token would show that,
// even after the successor has registered again. No stall explains it.
func (d *discovery) deployInPlace() error {
	for range instanceCount {
		at := d.instances[0].endpoint
		if err := d.addInstance(at); err != nil {
			return err
		}
		before, err := d.registrationToken(at)
		if err != nil {
			return err
		}

		since := time.Now()
		if err := d.retire(d.takeOldest()); err != nil {
			return err
		}

		after, err := d.registrationToken(at)
		if err != nil {
			return err
		}
		if after != before {
			return fmt.Errorf("the old process of %s has deregistered its successor", at)
		}
		if err := d.timeSettling("converged", since); err != nil {
			return err
		}
	}
	return nil
}

// outage interrupts all members. The cluster then gives each instance a new TTL, so a heartbeat that
// does not resume shows only after that time.
func (d *discovery) outage(begin, end string) error {
	if _, err := d.interruptMembers(begin, end, outageLength); err != nil {
		return err
	}

	since := time.Now()
	if err := d.timeSettling("converged", since); err != nil {
		return err
	}
	if err := d.pause(instanceTTL + instanceTTL/6 - time.Since(since)); err != nil {
		return err
	}
	return d.settle()
}

// cutOffAll separates all processes from a cluster that keeps serving, and so drops all instances.
// They return one by one, so the front end may miss some of them for a moment, but never all.
func (d *discovery) cutOffAll() error {
	d.required = nil
	if err := d.setNetwork("down"); err != nil {
		return err
	}
	if err := d.pause(outageLength); err != nil {
		return err
	}

	// The front end returns first, and finds no instance.
	if err := d.frontEnd.setNetwork("well"); err != nil {
		return err
	}
	if err := d.pause(time.Second); err != nil {
		return err
	}
	if err := d.setNetwork("well"); err != nil {
		return err
	}

	since := time.Now()
	if err := d.await("the instances do not return", d.areAllHealthy); err != nil {
		return err
	}
	d.noteRecovery("returned", since)

	// The front end's old list looks right, but a shorter one may still follow. Only a list with a
	// new instance is known to be newer than that.
	if _, err := d.replaceOldest(); err != nil {
		return err
	}
	return d.settle()
}

func (d *discovery) areAllHealthy() (bool, error) {
	var reply struct{ Instances []endpoint }
	err := d.cluster.call("services:get", object{"service": serviceName}, &reply)
	return slices.Equal(reply.Instances, d.liveEndpoints()), err
}
