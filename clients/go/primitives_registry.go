package tenure

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// Registry knows the instances of services. An instance that it returns was alive at its last
// heartbeat, so callers still need timeouts, and another instance to try.
type Registry struct{ client *Client }

// Registry returns the service registry.
func (c *Client) Registry() Registry { return Registry{c} }

// ServiceInstance is one instance of a service.
type ServiceInstance struct {
	Instance string            // its id within the service
	Address  string            // a host name or an IP address
	Port     int               // 0 if the address needs none
	Tags     []string          // labels that Find can filter by
	Meta     map[string]string // further details, such as a version
	Weight   int               // its share of the traffic, relative to the other instances
	Health   string            // passing or warning; critical only if a guard keeps it
}

// Find returns the instances of a service that accept callers and have all of these tags, sorted by
// id. An unknown service has none.
func (r Registry) Find(ctx context.Context, service string, tags ...string) ([]ServiceInstance, error) {
	var reply struct{ Instances []ServiceInstance }
	err := r.client.Read(ctx, "services:get", Fields{"service": service, "tags": tags}, &reply)
	for i, one := range reply.Instances {
		reply.Instances[i].Health = strings.ToLower(one.Health)
	}
	return reply.Instances, err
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

// Registration is an instance that this process keeps registered.
type Registration struct {
	client     *Client
	body       Fields
	stop       context.CancelFunc
	token      atomic.Uint64
	isDraining atomic.Bool
}

// Register adds an instance to a service, and sends heartbeats until Deregister, even after ctx has
// ended. If the process dies, Find stops returning the instance after the TTL, by default 15 s.
//
// If a long outage, a restore or an operator removes the instance, it is registered again. If
// another process replaces it, a warning is logged, and the heartbeats end. Register returns
// ErrHeld if a live instance on another machine has the same id.
func (r Registry) Register(
	ctx context.Context, service, address string, port int, options ...RegisterOption,
) (*Registration, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	body := Fields{
		"service": service, "instance": net.JoinHostPort(address, strconv.Itoa(port)),
		"address": address, "port": port, "host": hostname(), "check": Fields{"ttl_ms": o.ttl.Milliseconds()},
	}
	registration := &Registration{client: r.client, body: body.with(o.fields)}
	if err := registration.register(ctx); err != nil {
		return nil, err
	}
	ctx, registration.stop = context.WithCancel(context.Background())
	go registration.keepAlive(ctx, o.ttl)
	return registration, nil
}

// Drain hides the instance from Find, so that it can finish its requests before Deregister.
func (r *Registration) Drain(ctx context.Context) error {
	r.isDraining.Store(true)
	return r.withdraw(ctx, "services:drain")
}

// Deregister removes the instance, even after ctx has ended. After an error, Find stops returning
// it when its TTL ends.
func (r *Registration) Deregister(ctx context.Context) error {
	r.stop()
	return r.withdraw(ctx, "services:deregister")
}

// withdraw makes a call that has nothing to do if the instance was removed or replaced.
func (r *Registration) withdraw(ctx context.Context, call string) error {
	ctx, cancel := r.client.releaseContext(ctx)
	defer cancel()
	if err := r.client.Change(ctx, call, r.ref(), nil); !isAny(err, ErrNotFound, ErrFenced) {
		return err
	}
	return nil
}

func (r *Registration) ref() Fields {
	return Fields{"service": r.body["service"], "instance": r.body["instance"], "token": r.token.Load()}
}

func (r *Registration) register(ctx context.Context) error {
	var reply struct {
		Token uint64 `json:"token,string"`
	}
	err := r.client.Change(ctx, "services:register", r.body, &reply)
	if err == nil {
		r.token.Store(reply.Token)
	}
	return err
}

func (r *Registration) keepAlive(ctx context.Context, ttl time.Duration) {
	c := r.client
	log := c.log.With("service", r.body["service"], "instance", r.body["instance"])
	isMissing, failures := false, 0
	for pause := ttl / 3; sleep(ctx, pause); {
		var err error
		if !isMissing {
			err = c.once(ctx, ttl/6, c.renewals, "services:heartbeat", r.ref(), nil)
			if r.isReplaced(err) {
				log.Warn("tenure: another process has replaced a registration")
				return
			}
			isMissing = isAny(err, ErrNotFound, ErrFenced)
		}
		if isMissing && r.isDraining.Load() {
			return
		}
		// After a lost response, only a repeat of the registration returns its token.
		if isMissing {
			err = r.register(ctx)
			isMissing = err != nil
		}
		if err == nil {
			pause, failures = ttl/3, 0
		} else if pause, failures = ttl/30, failures+1; failures == len(c.endpoints)+1 {
			log.Warn("tenure: a registration cannot be renewed, and the client keeps trying", "error", err)
		}
	}
}

// isReplaced reports whether a heartbeat has met a newer registration. A restore can bring back an
// older one.
func (r *Registration) isReplaced(err error) bool {
	var refused *RefusedError
	if !errors.As(err, &refused) || refused.Code != ErrFenced {
		return false
	}
	current, _ := strconv.ParseUint(refused.Facts["token"], 10, 64)
	return current > r.token.Load()
}
