package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"tenure"
)

// follower is a follower of any type that a scenario has started.
type follower interface {
	state() response
	wait(ctx context.Context) (response, error)
	seen() response
}

// startFollower starts a follower that runs until the driver ends.
func startFollower(c *tenure.Client, l line) (follower, error) {
	ctx := context.Background()
	switch l.Call {
	case "follow.service":
		instances, err := c.Registry().Follow(ctx, l.Args.Service, l.Args.Tags...)
		if err != nil {
			return nil, err
		}
		return record(instances, describeInstances), nil
	case "follow.leader":
		leader, err := c.FollowLeader(ctx, l.Args.Name)
		if err != nil {
			return nil, err
		}
		return record(leader, describeLeader), nil
	}

	settings, err := followSettings(ctx, c, l)
	if err != nil {
		return nil, err
	}
	return record(settings.Follower, func(text string) any { return text }), nil
}

func followSettings(ctx context.Context, c *tenure.Client, l line) (_ *tenure.Settings[string], err error) {
	a := l.Args
	validate := func(content string) error {
		time.Sleep(a.Callback.duration())
		if number, err := strconv.Atoi(content); a.Max != nil && (err != nil || number > *a.Max) {
			return fmt.Errorf("expected an integer of at most %d", *a.Max)
		}
		return nil
	}
	return tenure.FollowSettings(ctx, c, a.Name, a.Default,
		tenure.LastKnown(a.File), tenure.InstanceName(a.Instance), tenure.Validate(validate))
}

func describeInstances(all []tenure.ServiceInstance) any {
	instances := []response{}
	for _, one := range all {
		instances = append(instances, response{
			"instance": one.Instance, "address": one.Address, "port": one.Port,
			"health": one.Health, "reason": one.Reason,
		})
	}
	return instances
}

func describeLeader(leader *tenure.LeaderInfo) any {
	if leader == nil {
		return nil
	}
	return response{"value": leader.Value, "token": leader.Token}
}

// recording reads two channels of a follower: one all the time, and one in each follow.wait.
type recording[T any] struct {
	follower *tenure.Follower[T]
	describe func(T) any
	waits    <-chan T

	mu     sync.Mutex
	values []any
}

func record[T any](follower *tenure.Follower[T], describe func(T) any) *recording[T] {
	r := &recording[T]{follower: follower, describe: describe, waits: follower.Changes(context.Background())}
	<-r.waits // the starting value is not a change

	changes := follower.Changes(context.Background())
	r.values = []any{describe(<-changes)}
	go func() {
		for value := range changes {
			r.mu.Lock()
			r.values = append(r.values, describe(value))
			r.mu.Unlock()
		}
	}()
	return r
}

func (r *recording[T]) state() response {
	return response{"value": r.describe(r.follower.Get()), "stale": r.follower.IsStale()}
}

func (r *recording[T]) wait(ctx context.Context) (response, error) {
	select {
	case value := <-r.waits:
		return response{"value": r.describe(value)}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (r *recording[T]) seen() response {
	r.mu.Lock()
	defer r.mu.Unlock()
	return response{"values": slices.Clone(r.values)}
}
