package main

// The mode -discovery: a front end that follows a service must always have instances to call.
//
// Three driver processes each register an instance, and a fourth follows the service. A round
// injects one fault after another. After each one, it waits until the front end's list has exactly
// the live instances. Meanwhile, it checks every list that the front end has had, however briefly.
//
// An instance whose process gets no CPU time misses its heartbeats, and is rightly dropped. So a
// missing instance is only "unsure" if the machine has stalled.

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"tenure.dev/tests/harness/launch"
)

const (
	instanceCount = 3
	serviceName   = "prices"
	instanceTTL   = 3 * time.Second
	// While the cluster serves, a dead instance must be dropped within this time.
	dropLimit = instanceTTL + 2*time.Second
)

var discoveryMode = fleetMode[*discovery]{
	flag:      "-discovery",
	create:    func(f *fleet) *discovery { return &discovery{fleet: f} },
	faults:    discoveryFaults,
	limit:     dropLimit,
	bugs:      discoveryBugs,
	bugFaults: "same-address,network",
}

// discovery is the front end and the instances of one client.
type discovery struct {
	*fleet
	frontEnd  *process
	instances []*instance // the live ones, the oldest first
	stalls    stallDetector

	// What the front end has reported at the last observation.
	lists   [][]endpoint
	isStale bool

	// The instances that every further list must have, until one of them is stopped on purpose.
	required []endpoint
}

// instance is a process that has registered itself.
type instance struct {
	*process
	endpoint
}

// endpoint is an entry of the front end's list.
type endpoint struct {
	Instance, Address string
	Port              int
}

func (e endpoint) String() string { return e.Instance }

// ---- Processes ----

func (d *discovery) start() (err error) {
	for _, m := range d.cluster.members {
		d.stalls.watchMember(d.cluster, m, d.closed)
	}

	// As the oldest process, the front end is the first to lose its network, and to get it back.
	if d.frontEnd, err = d.startWatchedProcess("front-end"); err != nil {
		return err
	}
	for range instanceCount {
		if err := d.addInstance(d.newEndpoint()); err != nil {
			return err
		}
	}

	if err := d.frontEnd.open("follow.service", "follower", object{"service": serviceName, "tags": []string{}}); err != nil {
		return err
	}
	return d.settle()
}

// finish shows that the front end still follows the service, which an unchanged list does not.
func (d *discovery) finish() error {
	if _, err := d.replaceOldest(); err != nil {
		return err
	}
	return d.settle()
}

func (d *discovery) startWatchedProcess(role string) (*process, error) {
	p, err := d.startProcess(role)
	if err != nil {
		return nil, err
	}

	// The start of a process is slow, but is not a stall.
	if err := p.ready(); err != nil {
		return nil, err
	}
	d.stalls.watchProcess(p)
	return p, nil
}

// newEndpoint returns an id and an address that no earlier process has had.
func (d *discovery) newEndpoint() endpoint {
	port := 8000 + d.started
	return endpoint{Instance: fmt.Sprint("prices-", port), Address: "10.0.0.7", Port: port}
}

// addInstance starts a process, and waits until it has registered.
func (d *discovery) addInstance(at endpoint) error {
	p, err := d.startWatchedProcess("instance")
	if err != nil {
		return err
	}
	d.instances = append(d.instances, &instance{p, at})

	return p.open("register", "registration", object{"service": serviceName, "instance": at.Instance,
		"address": at.Address, "port": at.Port, "tags": []string{}, "ttl_ms": instanceTTL.Milliseconds()})
}

// open makes a call whose result gets a name. It repeats the call if that times out, as it may on a
// busy machine.
func (p *process) open(call, name string, args object) error {
	for deadline := time.Now().Add(launch.Timeout); ; {
		err := p.request(object{"call": call, "as": name, "args": args}, nil)
		if !errors.Is(err, errNoService) || time.Now().After(deadline) {
			return err
		}
	}
}

// takeOldest takes the oldest instance out of the live ones. The caller must end its process.
func (d *discovery) takeOldest() *instance {
	old := d.instances[0]
	d.instances = d.instances[1:]

	if !slices.Contains(d.liveEndpoints(), old.endpoint) {
		d.required = slices.DeleteFunc(d.required, func(e endpoint) bool { return e == old.endpoint })
	}
	return old
}

// retire lets an instance deregister, and ends its process.
func (d *discovery) retire(old *instance) error {
	err := old.request(object{"call": "register.end", "on": "registration", "args": object{}}, nil)
	if errors.Is(err, errNoService) {
		err = d.blameUnlessStalled(err)
	}
	if err == nil {
		d.killProcess(old.process)
	}
	return err
}

// replaceOldest starts an instance at a new address, and retires the oldest one. It returns when
// that one began to deregister.
func (d *discovery) replaceOldest() (time.Time, error) {
	if err := d.addInstance(d.newEndpoint()); err != nil {
		return time.Time{}, err
	}

	old, since := d.takeOldest(), time.Now()
	if err := d.retire(old); err != nil {
		return since, err
	}

	// The end of its TTL would hide a deregistration that has no effect.
	token, err := d.registrationToken(old.endpoint)
	if token != "" {
		err = d.blameUnlessStalled(fmt.Errorf("%s is still registered after it has deregistered", old.endpoint))
	}
	return since, err
}

// ---- Observations ----

// observe reads the front end's lists, and checks the new ones.
func (d *discovery) observe() error {
	var state struct{ Stale bool }
	if err := d.frontEnd.request(object{"call": "follow.get", "on": "follower", "args": object{}}, &state); err != nil {
		return err
	}
	var seen struct{ Values [][]endpoint }
	if err := d.frontEnd.request(object{"call": "follow.seen", "on": "follower", "args": object{}}, &seen); err != nil {
		return err
	}

	checked := min(len(d.lists), len(seen.Values))
	d.lists, d.isStale = seen.Values, state.Stale
	for _, list := range d.lists[checked:] {
		if err := d.check(list); err != nil {
			return err
		}
	}
	return nil
}

func (d *discovery) check(list []endpoint) error {
	if len(list) == 0 {
		return d.blameUnlessStalled(errors.New("the front end's list was empty"))
	}

	for _, e := range d.required {
		if !slices.Contains(list, e) {
			return d.blameUnlessStalled(fmt.Errorf("the live instance %s was dropped", e))
		}
	}
	return nil
}

// blameUnlessStalled returns a finding, or only records it if a stall of the machine explains it.
func (d *discovery) blameUnlessStalled(finding error) error {
	// A heartbeat that was missed just before this fault has its effect up to a TTL later.
	hasStalled := d.stalls.hasStalledSince(d.stageBegan.Add(-instanceTTL))
	if !hasStalled || os.Getenv("TENURE_TIME_LIMITS") == "1" {
		return finding
	}

	d.result.unsure = append(d.result.unsure, fmt.Errorf("%s: %w", d.stage, finding))
	return nil
}

func (d *discovery) describe() string {
	const listsMax = 10
	latest := d.lists[max(len(d.lists)-listsMax, 0):]
	return fmt.Sprintf("%v are alive; the front end's latest lists are %v (stale: %v)", d.liveEndpoints(), latest, d.isStale)
}

// liveEndpoints returns the list that the front end should have.
func (d *discovery) liveEndpoints() (live []endpoint) {
	for _, it := range d.instances {
		live = append(live, it.endpoint)
	}
	slices.SortFunc(live, func(a, b endpoint) int { return cmp.Compare(a.Instance, b.Instance) })
	return slices.Compact(live)
}

// settle waits until the front end has exactly the live instances, and is not stale. From then on,
// it must keep them.
func (d *discovery) settle() error {
	live := d.liveEndpoints()
	err := d.await("the front end's list does not converge", func() (bool, error) {
		return !d.isStale && len(d.lists) > 0 && slices.Equal(d.lists[len(d.lists)-1], live), nil
	})

	d.required = live
	return err
}

// timeSettling is like settle, and records the time that it took.
func (d *discovery) timeSettling(event string, since time.Time) error {
	err := d.settle()
	if err == nil {
		d.noteRecovery(event, since)
	}
	return err
}

// registrationToken asks the cluster for the token of an instance of any health. It returns "" if
// the instance is not registered.
func (d *discovery) registrationToken(e endpoint) (string, error) {
	var reply struct {
		Instances []struct{ Instance, Token string }
	}
	err := d.cluster.call("services:get", object{"service": serviceName, "all": true}, &reply)

	for _, it := range reply.Instances {
		if it.Instance == e.Instance {
			return it.Token, nil
		}
	}
	return "", err
}
