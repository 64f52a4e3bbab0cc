package tenure

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// register adds an instance whose TTL is so long that it sends no regular heartbeat in a test.
func register(t *testing.T, client *Client, service string, options ...RegisterOption) *Registration {
	t.Helper()
	options = append([]RegisterOption{Instance("ann"), TTL(time.Hour)}, options...)
	registration, err := client.Registry().Register(t.Context(), service, "10.0.0.7", 8080, options...)
	check(t, err)
	t.Cleanup(func() { registration.Deregister(t.Context()) })
	return registration
}

// registerElsewhere is like register, but stands for another process: no registration ends another.
func registerElsewhere(t *testing.T, client *Client, service string, options ...RegisterOption) *Registration {
	t.Helper()
	registration := register(t, client, service, options...)
	ownRegistrations.Delete(registration.key)
	return registration
}

func find(t *testing.T, service string) []ServiceInstance {
	t.Helper()
	instances, err := connect(t).Registry().Find(t.Context(), service)
	check(t, err)
	return instances
}

func TestOverlappingRegistrationsLeaveNothingBehind(t *testing.T) {
	t.Parallel()
	client, service := connect(t), unique()
	registrations := make(chan *Registration)
	for range 8 {
		go func() {
			registration, _ := client.Registry().Register(t.Context(), service, "10.0.0.7", 8080, TTL(time.Hour))
			registrations <- registration
		}()
	}

	var all []*Registration
	for range 8 {
		all = append(all, <-registrations)
	}
	for _, registration := range all {
		check(t, registration.Deregister(t.Context()))
	}

	if left := find(t, service); len(left) > 0 {
		t.Fatal(left)
	}
}

func TestAShutdownDuringRegisterCanStillDeregister(t *testing.T) {
	t.Parallel()
	ctx, shutDown := context.WithCancel(t.Context())
	defer shutDown()
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call == "services:register" {
			shutDown()
		}
		return ""
	}))
	service := unique()

	registration, err := client.Registry().Register(ctx, service, "10.0.0.7", 8080, TTL(time.Hour))
	check(t, err)
	check(t, registration.Deregister(ctx))

	_, err = client.Registry().Register(ctx, service, "10.0.0.7", 8080, TTL(time.Hour))
	wants(t, err, context.Canceled)
	if left := find(t, service); len(left) > 0 {
		t.Fatal(left)
	}
}

func TestInstancesAreFollowedByTheirTags(t *testing.T) {
	t.Parallel()
	ctx, client, service := t.Context(), connect(t), unique()
	follower, err := client.Registry().Follow(ctx, service, "blue")
	check(t, err)
	changes := follower.Changes(ctx)
	expect := func(want string) {
		t.Helper()
		instances, _ := nextValue(t, changes)
		got := ""
		for _, one := range instances {
			got += fmt.Sprintf("%s %s %s;", one.Instance, one.Health, one.Reason)
		}
		if got != want {
			t.Fatalf("got %q, not %q", got, want)
		}
	}
	expect("")

	register(t, client, service, Instance("bob")) // not a change, because it lacks the tag
	ann := register(t, client, service, Tags("blue"))
	expect("ann passing ;")

	check(t, ann.SetHealth(ctx, HealthWarning, "slow disk"))
	expect("ann warning slow disk;")

	check(t, ann.Deregister(ctx))
	expect("")
}

func TestPickFollowsTheWeights(t *testing.T) {
	t.Parallel()
	instances := []ServiceInstance{{Instance: "idle"}, {Instance: "big", Weight: 9}, {Instance: "small", Weight: 1}}

	counts := map[string]int{}
	for range 10_000 {
		picked, _ := Pick(instances)
		counts[picked.Instance]++
	}

	if len(counts) != 2 || counts["small"] < 700 || counts["small"] > 1300 { // ten standard deviations
		t.Error(counts)
	}
	for _, none := range [][]ServiceInstance{nil, instances[:1]} {
		if picked, ok := Pick(none); ok {
			t.Error("picked", picked)
		}
	}
}

func TestHostPortCanBeDialled(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		address string
		port    int
		want    string
	}{{"db", 80, "db:80"}, {"::1", 80, "[::1]:80"}, {"[::1]", 80, "[::1]:80"}, {"db", 0, "db"}} {
		if got := (ServiceInstance{Address: c.address, Port: c.port}).HostPort(); got != c.want {
			t.Errorf("got %s, not %s", got, c.want)
		}
	}
}

func TestAnOldProcessDoesNotDeregisterItsSuccessor(t *testing.T) {
	t.Parallel()
	service := unique()
	old, successor := registerElsewhere(t, connect(t), service), register(t, connect(t), service)

	check(t, old.Deregister(t.Context()))
	if len(find(t, service)) != 1 {
		t.Fatal("the successor is gone")
	}

	check(t, successor.Deregister(t.Context()))
	if len(find(t, service)) != 0 {
		t.Fatal("the successor is still there")
	}
}

func TestAnOldProcessDoesNotHideItsSuccessor(t *testing.T) {
	t.Parallel()
	service := unique()
	old := registerElsewhere(t, connect(t), service)
	register(t, connect(t), service)

	check(t, old.SetHealth(t.Context(), HealthCritical, "shutting down"))

	if got := find(t, service); len(got) != 1 || got[0].Health != HealthPassing {
		t.Fatal(got)
	}
}

func TestRegisteringAgainEndsTheEarlierRegistrationOfAnyClient(t *testing.T) {
	t.Parallel()
	ctx, service := t.Context(), unique()
	first := register(t, connect(t), service)

	second := register(t, connect(t), service, Weight(10))

	wants(t, first.SetHealth(ctx, HealthCritical, ""), ErrInvalid)
	check(t, first.Deregister(ctx))
	if got := find(t, service); len(got) != 1 || got[0].Weight != 10 {
		t.Fatal(got)
	}

	// The earlier handle has not made the process forget the newer one.
	register(t, connect(t), service)
	wants(t, second.SetHealth(ctx, HealthCritical, ""), ErrInvalid)
}

func TestRegisteringInAnotherNamespaceEndsNothing(t *testing.T) {
	t.Parallel()
	service := unique()
	first := register(t, connect(t), service)

	register(t, connectToNewNamespace(t), service)

	check(t, first.SetHealth(t.Context(), HealthWarning, ""))
}

func TestHealthSurvivesARemovalAndALongReason(t *testing.T) {
	t.Parallel()
	ctx, client, service := t.Context(), connect(t), unique()
	registration := register(t, client, service)
	check(t, client.Change(ctx, "services:deregister", Fields{"service": service, "instance": "ann"}, nil))

	check(t, registration.SetHealth(ctx, HealthWarning, strings.Repeat("€", 200)))

	got := find(t, service)
	if len(got) != 1 || got[0].Health != HealthWarning || got[0].Reason != strings.Repeat("€", 170) {
		t.Fatal(got)
	}
}

func TestHealthFromAnOutageArrivesAfterIt(t *testing.T) {
	t.Parallel()
	client, isDown := connectThroughOutage(t)
	log, service := recordLog(client), unique()
	registration := register(t, client, service)

	isDown.Store(true)
	for range 4 {
		check(t, registration.SetHealth(t.Context(), HealthCritical, "no database"))
	}
	isDown.Store(false)

	eventually(t, "it recovers", func() bool { return log.count("can renew") == 1 })
	if got := find(t, service); len(got) != 0 {
		t.Fatal(got)
	}
	log.wants(t, "cannot renew", 1)
}

func TestSetHealthFailsIfNoHeartbeatCanDeliverIt(t *testing.T) {
	t.Parallel()
	ctx, client, service := t.Context(), connect(t), unique()
	recordLog(client)
	old := registerElsewhere(t, client, service)
	successor := register(t, client, service, Tags("new"))

	wants(t, successor.SetHealth(ctx, "draining", ""), ErrInvalid)
	wants(t, old.SetHealth(ctx, HealthCritical, ""), ErrFenced)
	check(t, successor.Deregister(ctx))
	wants(t, successor.SetHealth(ctx, HealthPassing, ""), ErrInvalid)
}

func TestAReplacedInstanceReturnsWhenItsSuccessorEnds(t *testing.T) {
	t.Parallel()
	for _, ending := range []string{"deregisters", "dies"} {
		t.Run(ending, func(t *testing.T) {
			ctx, client, service := t.Context(), connect(t), unique()
			log, old := recordLog(client), registerElsewhere(t, client, service)
			successor := register(t, connect(t), service, Tags("new"), TTL(renewedTTL))
			for range 3 {
				wants(t, old.SetHealth(ctx, HealthWarning, ""), ErrFenced)
			}

			if ending == "dies" {
				successor.stop(nil)
			} else {
				check(t, successor.Deregister(ctx))
			}

			eventually(t, "it returns", func() bool { return log.count("is registered again") == 1 })
			if got := find(t, service); len(got) != 1 || len(got[0].Tags) != 0 || got[0].Health != HealthWarning {
				t.Fatal(got)
			}
			check(t, old.SetHealth(ctx, HealthPassing, ""))
			log.wants(t, "has replaced", 1)
			log.wants(t, "level=", 2)
		})
	}
}

func TestARefusedRegistrationDoesNotDisplaceALaterProcess(t *testing.T) {
	t.Parallel()
	for _, code := range []Code{ErrHeld, ErrRateLimited} {
		t.Run(string(code), func(t *testing.T) {
			var isRefusing atomic.Bool
			client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
				if call == "services:register" && isRefusing.Load() {
					return code
				}
				return ""
			}))
			recordLog(client)
			ctx, service := t.Context(), unique()
			old := registerElsewhere(t, client, service)
			isRefusing.Store(true)
			check(t, client.Change(ctx, "services:deregister", Fields{"service": service, "instance": "ann"}, nil))
			if err := old.SetHealth(ctx, HealthPassing, ""); (err == errReplaced) != (code == ErrHeld) {
				t.Fatal(err)
			}

			register(t, connect(t), service, Tags("new"))
			old.SetHealth(ctx, HealthPassing, "") // waits for a try that began before the successor
			isRefusing.Store(false)
			wants(t, old.SetHealth(ctx, HealthPassing, ""), ErrFenced)
			check(t, old.Deregister(ctx))

			if got := find(t, service); len(got) != 1 || len(got[0].Tags) != 1 {
				t.Fatal(got)
			}
		})
	}
}

func TestADrainAndItsEndAreLoggedOnce(t *testing.T) {
	t.Parallel()
	ctx, client, service := t.Context(), connect(t), unique()
	log, registration := recordLog(client), register(t, client, service)
	drain := Fields{"service": service, "instance": "ann"}

	check(t, client.Change(ctx, "services:drain", drain, nil))
	for _, health := range []Health{HealthPassing, HealthCritical, HealthPassing} {
		check(t, registration.SetHealth(ctx, health, ""))
	}
	log.wants(t, "is drained, so it gets no callers. Undo that with `tenure service drain "+service+" ann --undo`", 1)
	log.wants(t, "gets callers again", 0)

	check(t, client.Change(ctx, "services:drain", drain.with(Fields{"undo": true}), nil))
	for range 2 {
		check(t, registration.SetHealth(ctx, HealthPassing, ""))
	}
	log.wants(t, "gets callers again", 1)
}
