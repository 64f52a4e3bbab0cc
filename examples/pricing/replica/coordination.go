package main

// Everything that a replica does with Tenure: it follows the margin and the leader, registers
// itself, reports its health, and campaigns. SQL is in store.go, and HTTP is in http.go.

import (
	"context"
	"errors"
	"log"
	"net"
	"sync/atomic"
	"time"

	"tenure"
)

type replica struct {
	config
	store  *store
	margin *tenure.Settings[marginSetting]
	leader *tenure.Follower[*tenure.LeaderInfo]
	token  atomic.Uint64 // the fencing token of this replica's term, or 0 while it does not lead
}

// run serves until ctx ends, and then shuts down without failing a request.
func (r *replica) run(ctx context.Context, client *tenure.Client, listener net.Listener) error {
	// The followers must outlast ctx, because the replica still forwards edits while it drains.
	following := context.WithoutCancel(ctx)
	var err error
	r.margin, err = tenure.FollowSettings(following, client, "pricing/margin", defaultMargin,
		tenure.Validate(marginSetting.validate), tenure.LastKnown(r.marginFile))
	if err != nil {
		return err
	}
	r.leader, err = client.FollowLeader(following, "pricing")
	if err != nil {
		return err
	}

	shutDown := r.serve(listener)
	defer shutDown()

	address := listener.Addr().(*net.TCPAddr)
	registration, err := client.Registry().Register(ctx, "pricing", address.IP.String(),
		address.Port, tenure.Instance(r.name), tenure.TTL(r.ttl))
	if err != nil {
		return err
	}
	go r.reportHealth(ctx, registration)

	// This returns when ctx has ended, and the replica has stepped down.
	err = client.RunAsLeader(ctx, "pricing", r.lead, tenure.Value(address.String()),
		tenure.TTL(r.ttl))

	if err := registration.Deregister(ctx); err != nil {
		log.Print(err) // in an outage, the instance expires instead
	}
	log.Printf("draining for %v", r.drainTime)
	time.Sleep(r.drainTime)
	return err
}

// lead is one term. It sets the prices at its start, and after each change of the margin.
func (r *replica) lead(ctx context.Context, term *tenure.Lock) error {
	r.token.Store(term.Token())
	defer r.token.Store(0)
	log.Printf("leading with token %d", term.Token())
	defer log.Print("no longer leading")

	for range r.margin.Changes(ctx) {
		err := r.store.reprice(ctx, term.Token(), r.currentMargin())
		for err != nil && ctx.Err() == nil {
			if errors.Is(err, errRefusedByGuard) {
				return err
			}
			log.Printf("cannot set the prices, and will try again: %v", err)
			time.Sleep(time.Second)
			err = r.store.reprice(ctx, term.Token(), r.currentMargin())
		}
	}
	return nil
}

// reportHealth reports a warning while the margin is stale. The replica still gets calls.
func (r *replica) reportHealth(ctx context.Context, registration *tenure.Registration) {
	for reported := ""; ctx.Err() == nil; time.Sleep(time.Second) {
		health, reason := tenure.HealthPassing, ""
		if err := r.margin.Err(); err != nil {
			health, reason = tenure.HealthWarning, err.Error()
		}

		if reason != reported {
			reported = reason
			if err := registration.SetHealth(ctx, health, reason); err != nil {
				log.Print(err) // a later heartbeat carries the health
			}
		}
	}
}

func (r *replica) currentMargin() margin {
	// Read the version first. If a change comes in between, the next write corrects the number.
	// In the other order, an old percentage would be stored for good under the new version.
	version := r.margin.Version()
	return margin{Percent: r.margin.Get().Percent, Version: version}
}

// leaderAddress returns "" if there is no leader. The address is only a hint for forwarding.
func (r *replica) leaderAddress() string {
	if leader := r.leader.Get(); leader != nil {
		return leader.Value
	}
	return ""
}
