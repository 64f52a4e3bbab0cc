package tenure

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	heartbeatTryMin = 500 * time.Millisecond
	heartbeatTryMax = 2 * time.Second
	standbyPauseMax = time.Second
	healthReasonMax = 512 // bytes
)

var errReplaced = fmt.Errorf("tenure: another process has replaced this registration (%w)", ErrFenced)

// Registry knows the instances of services. An instance that it returns was alive at its last
// heartbeat, so callers still need timeouts, and another instance to try.
type Registry struct{ client *Client }

// Registry returns the service registry.
func (c *Client) Registry() Registry { return Registry{c} }

// Health says whether an instance should get callers.
type Health string

// The states of health.
const (
	HealthPassing  Health = "passing"  // the instance works
	HealthWarning  Health = "warning"  // it needs attention, but still gets callers
	HealthCritical Health = "critical" // it gets no callers, unless the service's guard keeps it
)

// ServiceInstance is one instance of a service.
type ServiceInstance struct {
	Instance string            // its id within the service
	Address  string            // a host name or an IP address
	Port     int               // 0 if the address needs none
	Tags     []string          // labels that Find can filter by
	Meta     map[string]string // further details, such as a version
	Weight   int               // its share of the traffic, relative to the other instances
	Health   Health            // passing or warning; critical only if a guard keeps it
	Reason   string            // why it has this health, or empty
}

// HostPort returns host:port, with brackets around an IPv6 address. Without a port, it returns only
// the address.
func (s ServiceInstance) HostPort() string {
	if s.Port == 0 {
		return s.Address
	}
	return net.JoinHostPort(strings.Trim(s.Address, "[]"), strconv.Itoa(s.Port))
}

// Pick returns a random instance, in proportion to the weights. ok is false if there is no
// instance, or if all weights are 0.
func Pick(instances []ServiceInstance) (picked ServiceInstance, ok bool) {
	total := 0
	for _, one := range instances {
		if one.Weight <= 0 {
			continue
		}
		total += one.Weight
		if rand.N(total) < one.Weight {
			picked = one
		}
	}
	return picked, total > 0
}

// Find returns the instances of a service that accept callers and have all of these tags, sorted by
// id. An unknown service has none. Find fails in an outage, so a program that calls a service
// regularly should use Follow.
func (r Registry) Find(ctx context.Context, service string, tags ...string) ([]ServiceInstance, error) {
	reply, err := readInstances(ctx, r.client.Read, Fields{"service": service, "tags": tags})
	return reply.Instances, err
}

// Follow follows the instances that Find would return, until ctx ends or the client is closed. If
// the first read fails, Follow returns its error.
//
//	billing, err := client.Registry().Follow(ctx, "billing")
//	instance, ok := tenure.Pick(billing.Get())
//
// In an outage, the last list stays. For 5 s after a longer one, instances that are missing stay in
// the list too, because they may need a moment to send their next heartbeats.
func (r Registry) Follow(ctx context.Context, service string, tags ...string) (*Follower[[]ServiceInstance], error) {
	source := newInstancesSource(Fields{"service": service, "tags": slices.Clone(tags)})
	return follow(ctx, r.client, subject{"service", service}, source)
}

// RegisterOption is an option of Register: TTL, Instance, Tags, Meta or Weight.
type RegisterOption interface {
	option
	forRegister()
}

type registerOption Fields

func (r registerOption) apply(o *options) error { return Fields(r).apply(o) }

func (registerOption) forRegister() {}
func (TTL) forRegister()            {}

// Instance is the instance's id within its service, by default address:port.
func Instance(id string) RegisterOption { return registerOption{"instance": id} }

// Tags are labels that Find can filter by: at most 64.
func Tags(tags ...string) RegisterOption { return registerOption{"tags": slices.Clone(tags)} }

// Meta has further details for callers, such as a version: at most 64 entries.
func Meta(meta map[string]string) RegisterOption { return registerOption{"meta": maps.Clone(meta)} }

// Weight is the instance's share of the traffic, from 0 to 65,535, by default 1.
func Weight(weight int) RegisterOption { return registerOption{"weight": weight} }

// ownRegistrations has the *Registration of each instanceKey that this process keeps registered.
var ownRegistrations sync.Map

type instanceKey struct {
	scope             nameScope
	service, instance string
}

// Registration is an instance that this process keeps registered. Goroutines can share it.
type Registration struct {
	client            *Client
	service, instance string
	ownerID           string // processes at one address share a token, but not this
	body              Fields // of services:register
	ttl               time.Duration
	health            atomic.Pointer[healthReport]
	key               instanceKey
	firstRevision     uint64
	isSuperseded      atomic.Bool // this process has registered the instance again

	// One goroutine sends all heartbeats, so that an older health does not overtake a newer one.
	life     context.Context
	stop     context.CancelCauseFunc
	stopped  chan struct{}
	renewNow chan chan<- error // requests a heartbeat, and receives its result

	// Only that goroutine uses these, until it has stopped:
	token, revision uint64
	mayHaveNewToken bool // the response to a register call was lost
	isStandingBy    bool // another process has replaced the instance
	isDrained       bool
}

type healthReport struct {
	health Health
	reason string
}

// Register adds an instance to a service, and sends heartbeats until Deregister, even after ctx has
// ended. If the process dies, Find stops returning the instance after the TTL, by default 15 s.
//
// If a long outage, a restore or an operator removes the instance, it is registered again. If
// another process replaces it, it logs a warning and stands by: it is registered again when that
// process has deregistered, or has missed its TTL. Register returns ErrHeld if a live instance on
// another machine has the same id.
//
// Registering an instance again ends this process's earlier Registration of it, even one of another
// client. Its Deregister then does nothing, and its SetHealth returns ErrInvalid.
func (r Registry) Register(
	ctx context.Context, service, address string, port int, options ...RegisterOption,
) (*Registration, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}

	ownerID := strconv.FormatUint(randomID(), 16)
	body := Fields{
		"service": service, "instance": net.JoinHostPort(address, strconv.Itoa(port)),
		"address": address, "port": port, "host": hostname(), "owner_id": ownerID,
		"check": Fields{"ttl_ms": o.ttl.Milliseconds()},
	}.with(o.fields)
	registration := &Registration{
		client: r.client, service: service, instance: body["instance"].(string), ownerID: ownerID,
		body: body, ttl: o.ttl, stopped: make(chan struct{}), renewNow: make(chan chan<- error),
	}
	registration.health.Store(&healthReport{health: HealthPassing})

	if err := ctx.Err(); err != nil {
		return nil, err
	}

	// A call that is cut off may leave a listed instance, which nobody could deregister.
	registering, cancel := r.client.releaseContext(ctx)
	defer cancel()
	if err := registration.register(registering, 0); err != nil {
		if failed := (*failure)(nil); errors.As(err, &failed) && ctx.Err() != nil {
			failed.ended = ctx.Err()
		}
		return nil, err
	}

	registration.key = instanceKey{r.client.nameScope(), service, registration.instance}
	registration.firstRevision = registration.revision
	registration.life, registration.stop = context.WithCancelCause(context.Background())
	go registration.keepAlive()

	registration.supersedeEarlier()
	return registration, nil
}

// supersedeEarlier ends this process's earlier registration of the instance. Two responses may
// arrive in any order, so the revisions decide which one is earlier.
func (r *Registration) supersedeEarlier() {
	for {
		other, exists := ownRegistrations.LoadOrStore(r.key, r)
		switch {
		case !exists:
			return
		case other.(*Registration).firstRevision > r.firstRevision:
			r.supersede()
			return
		case ownRegistrations.CompareAndSwap(r.key, other, r):
			other.(*Registration).supersede()
			return
		}
	}
}

func (r *Registration) supersede() {
	r.isSuperseded.Store(true)
	r.stop(invalid("this process has registered %s again: use the newer registration", r.name()))
	<-r.stopped
}

// SetHealth reports the instance's health at once, and with all later heartbeats. The reason is for
// people, and is cut to 512 bytes. A new reason wakes all followers, so leave out changing figures.
//
// An outage is not an error, because a later heartbeat delivers the health. That also holds if ctx
// ends first. SetHealth returns ErrFenced while another process has replaced the instance. The
// health then applies when the instance is registered again.
func (r *Registration) SetHealth(ctx context.Context, health Health, reason string) error {
	if !slices.Contains([]Health{HealthPassing, HealthWarning, HealthCritical}, health) {
		return invalid("a health must be passing, warning or critical, not %q", health)
	}
	r.health.Store(&healthReport{health, truncate(reason, healthReasonMax)})

	result := make(chan error, 1)
	go func() {
		select {
		case r.renewNow <- result:
		case <-r.life.Done():
			result <- nil
		}
	}()

	select {
	case err := <-result:
		if err == errReplaced || isAny(err, ErrInvalid, ErrDenied, ErrUnauthenticated) {
			return err
		}
		return context.Cause(r.life)
	case <-unobserved(ctx).Done():
		return ctx.Err()
	}
}

// Deregister removes the instance, even after ctx has ended. After an error, Find stops returning
// it when its TTL ends. If another process has registered the instance since, it stays.
//
// For a clean shutdown, keep serving until the callers have noticed:
//
//	registration.Deregister(ctx)
//	time.Sleep(5 * time.Second)
//	server.Shutdown(context.Background()) // finishes the open requests
func (r *Registration) Deregister(ctx context.Context) error {
	r.stop(invalid("%s was deregistered", r.name()))
	<-r.stopped
	ownRegistrations.CompareAndDelete(r.key, r)
	if r.isSuperseded.Load() {
		return nil
	}

	ctx, cancel := r.client.releaseContext(ctx)
	defer cancel()
	err := r.client.Change(ctx, "services:deregister", r.ref(), nil)
	if isAny(err, ErrNotFound, ErrFenced) { // the instance was removed or replaced
		return nil
	}
	return err
}

func (r *Registration) name() string {
	return fmt.Sprintf("instance `%s` of service `%s`", r.instance, r.service)
}

func (r *Registration) ref() Fields {
	return Fields{"service": r.service, "instance": r.instance, "token": r.token, "owner_id": r.ownerID}
}

func (r *Registration) keepAlive() {
	defer close(r.stopped)
	log := r.client.log
	// A round over all members may fail in an election, which deserves no warning.
	failures, failuresToWarn := 0, len(r.client.endpoints)+1

	for pause := r.ttl / 3; r.life.Err() == nil; {
		var result chan<- error
		select {
		case <-r.life.Done():
			return
		case <-time.After(pause):
		case result = <-r.renewNow:
		}

		err := r.renew()
		switch {
		case r.life.Err() != nil:
		case err == nil:
			if r.isStandingBy {
				log.Warn(fmt.Sprintf("tenure: %s is registered again", r.name()))
			} else if failures >= failuresToWarn {
				log.Warn(fmt.Sprintf("tenure: can renew %s again", r.name()))
			}
			pause, failures, r.isStandingBy = r.ttl/3, 0, false
		case err == errReplaced, r.isStandingBy && isOutage(err):
			if !r.isStandingBy {
				log.Warn("tenure: another process has replaced a registration, which returns if that process ends",
					"service", r.service, "instance", r.instance)
			}
			pause, failures, r.isStandingBy = min(r.ttl/3, standbyPauseMax), 0, true
		default:
			pause, failures = min(r.ttl/30, pauseMax), failures+1
			if failures == failuresToWarn {
				log.Warn(fmt.Sprintf("tenure: cannot renew %s, and keeps trying", r.name()), "error", err)
			}
		}
		if result != nil {
			result <- err
		}
	}
}

// renew sends a heartbeat, and registers the instance again if it is missing. Registering can
// displace a live process, so the heartbeat comes first. The exception is a register call whose
// response was lost, because only a repeat returns its token.
func (r *Registration) renew() error {
	tryLimit := min(max(r.ttl/6, heartbeatTryMin), heartbeatTryMax)
	if !r.mayHaveNewToken {
		err := r.heartbeat(tryLimit)
		if isMissing := err != errReplaced && isAny(err, ErrNotFound, ErrFenced); !isMissing {
			return err
		}
	}

	err := r.register(r.life, tryLimit)
	switch {
	case errors.Is(err, ErrHeld):
		r.mayHaveNewToken = false
		return errReplaced
	case errors.Is(err, ErrUnknown):
		r.mayHaveNewToken = true
		return err
	case err != nil:
		return err
	}
	return r.heartbeat(tryLimit) // registering has reset the health
}

func (r *Registration) register(ctx context.Context, tryLimit time.Duration) error {
	var reply struct {
		Header header
		Token  uint64 `json:"token,string"`
		Health string
	}
	call := request{call: "services:register", body: r.body, tryLimit: tryLimit}
	if err := r.client.change(ctx, call, &reply); err != nil {
		return err
	}

	r.token, r.revision, r.mayHaveNewToken = reply.Token, reply.Header.Revision, false
	r.noteDrain(reply.Health)
	return nil
}

func (r *Registration) heartbeat(tryLimit time.Duration) error {
	report := r.health.Load()
	body := r.ref().with(Fields{"health": strings.ToUpper(string(report.health)), "reason": report.reason})
	var reply struct{ Health string }
	err := r.client.once(r.life, tryLimit, r.client.renewals, "services:heartbeat", body, &reply)

	if r.isReplaced(err) {
		return errReplaced
	}
	if err == nil {
		r.noteDrain(reply.Health)
	}
	return asCallError("services:heartbeat", err)
}

// noteDrain logs the start and the end of an operator's drain, given the health in a response.
func (r *Registration) noteDrain(health string) {
	isDrained := health == "DRAINING"
	if health == "CRITICAL" || isDrained == r.isDrained { // CRITICAL hides a drain
		return
	}
	r.isDrained = isDrained

	if !isDrained {
		r.client.log.Warn(fmt.Sprintf("tenure: %s gets callers again", r.name()))
		return
	}
	command := r.client.operatorCommand("service drain", []string{r.service, r.instance}, "--undo")
	r.client.log.Warn(fmt.Sprintf("tenure: %s is drained, so it gets no callers. Undo that with `%s`", r.name(), command))
}

// isReplaced reports whether a heartbeat has met a newer registration. A restore can bring back an
// older one.
func (r *Registration) isReplaced(err error) bool {
	var refused *RefusedError
	if !errors.As(err, &refused) || refused.Code != ErrFenced {
		return false
	}
	current, _ := strconv.ParseUint(refused.Facts["token"], 10, 64)
	return current > r.token
}
