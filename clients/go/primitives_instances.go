package tenure

// The instances of a service, as its follower sees them. A sync reads the whole list, and a wait
// gets only the changes, so the cost does not depend on the size of the list.
//
// After an outage, the server may lack instances that have missed their heartbeats, and are about
// to return. So the follower keeps the instances from before the outage for a few seconds.

import (
	"cmp"
	"context"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"
)

const (
	// burstTime is the least time from a call that has brought changes to the next call.
	burstTime = 250 * time.Millisecond
	// longOutage is the time without a response after which instances may have expired.
	longOutage = 4 * time.Second
	// returnTime is how long a missing instance is kept after an outage.
	returnTime = 5 * time.Second
)

type instancesReply struct {
	Header    header
	Instances []ServiceInstance
	Partial   bool // Instances has only the new and the changed ones
	Removed   []string
}

func readInstances(ctx context.Context, read readFunc, body Fields) (reply instancesReply, _ error) {
	if err := read(ctx, "services:get", body, &reply); err != nil {
		return instancesReply{}, err
	}

	for i, one := range reply.Instances {
		reply.Instances[i].Health = Health(strings.ToLower(string(one.Health)))
	}
	return reply, nil
}

// instancesSource has its times as values of now.
type instancesSource struct {
	filter Fields
	now    func() time.Duration

	revision     uint64
	lastResponse time.Duration
	nextCall     time.Duration

	// A pointer is only replaced if its instance has changed.
	listed map[string]*ServiceInstance // the server's list
	kept   map[string]keptInstance     // the list from before an outage
	value  []*ServiceInstance          // both together, sorted by id

	nextExpiry time.Duration // the earliest end in kept, unless that is empty
}

type keptInstance struct {
	*ServiceInstance
	until time.Duration
}

func newInstancesSource(filter Fields) *instancesSource {
	return &instancesSource{filter: filter, now: bootTime, kept: map[string]keptInstance{}}
}

func (s *instancesSource) sync(ctx context.Context, read readFunc) (reading[[]ServiceInstance], error) {
	reply, err := readInstances(ctx, read, s.filter)
	if err != nil {
		return reading[[]ServiceInstance]{}, err
	}

	// A missing instance gets no more time, or failing waits could keep it for ever.
	if now := s.now(); now-s.lastResponse >= longOutage || len(reply.Instances) == 0 {
		for id, instance := range s.listed {
			s.kept[id] = keptInstance{instance, now + returnTime}
		}
	}
	return s.apply(reply), nil
}

func (s *instancesSource) wait(ctx context.Context, read readFunc) (reading[[]ServiceInstance], error) {
	if pause := s.nextCall - s.now(); pause > 0 {
		sleep(ctx, pause)
	}

	began, wait := s.now(), followWait
	if len(s.kept) > 0 {
		wait = min(wait, max(s.nextExpiry-began, 0)+time.Millisecond)
	}
	position := Fields{"only_changes": true, "after": s.revision, "wait_ms": wait.Milliseconds()}
	reply, err := readInstances(ctx, read, s.filter.with(position))
	if err != nil {
		return reading[[]ServiceInstance]{}, err
	}

	if reply.hasChanges() {
		s.nextCall = began + burstTime
	}
	return s.apply(reply), nil
}

func (r instancesReply) hasChanges() bool {
	return !r.Partial || len(r.Instances) > 0 || len(r.Removed) > 0
}

func (s *instancesSource) apply(reply instancesReply) reading[[]ServiceInstance] {
	s.revision, s.lastResponse = reply.Header.Revision, s.now()
	hasExpired := len(s.kept) > 0 && s.lastResponse >= s.nextExpiry
	if !reply.hasChanges() && !hasExpired {
		return reading[[]ServiceInstance]{}
	}

	s.updateList(reply)
	s.dropExpired(s.lastResponse)

	value := slices.Collect(maps.Values(s.listed))
	for id, kept := range s.kept {
		if s.listed[id] == nil {
			value = append(value, kept.ServiceInstance)
		}
	}
	slices.SortFunc(value, func(a, b *ServiceInstance) int { return strings.Compare(a.Instance, b.Instance) })
	if slices.Equal(value, s.value) {
		return reading[[]ServiceInstance]{}
	}

	s.value = value
	instances := make([]ServiceInstance, len(value))
	for i, instance := range value {
		instances[i] = *instance
	}
	return reading[[]ServiceInstance]{isChange: true, value: instances}
}

func (s *instancesSource) updateList(reply instancesReply) {
	before := s.listed
	if !reply.Partial {
		s.listed = make(map[string]*ServiceInstance, len(reply.Instances))
	}
	for _, id := range reply.Removed {
		delete(s.listed, id)
	}

	for _, received := range reply.Instances {
		id, instance := received.Instance, &received
		kept, isKept := s.kept[id]
		if known := cmp.Or(before[id], kept.ServiceInstance); reflect.DeepEqual(known, instance) {
			instance = known
		}

		s.listed[id] = instance
		if isKept {
			s.kept[id] = keptInstance{instance, kept.until}
		}
	}
}

func (s *instancesSource) dropExpired(now time.Duration) {
	s.nextExpiry = now + returnTime
	for id, kept := range s.kept {
		if kept.until <= now {
			delete(s.kept, id)
		} else {
			s.nextExpiry = min(s.nextExpiry, kept.until)
		}
	}
}
