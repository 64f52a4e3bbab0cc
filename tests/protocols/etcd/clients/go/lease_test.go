package clients

import (
	"errors"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"tenure.dev/tests/harness/launch"
)

func TestLeaseExpiryDeletesKeys(t *testing.T) {
	client, prefix, ctx := start(t)
	granted := time.Now()
	lease := must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, shortTTL))
	first := put(t, ctx, client, prefix+"a", "v", clientv3.WithLease(lease.ID))
	put(t, ctx, client, prefix+"b", "v", clientv3.WithLease(lease.ID))
	watch := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithRev(first))
	collect(t, ctx, watch, 2)
	if took := time.Since(granted); took < shortTTL*time.Second {
		t.Errorf("deleted after %v, before its TTL was over", took)
	} else if took > launch.Limit((shortTTL+4)*time.Second) {
		t.Errorf("deleted only after %v", took)
	}
	state := must[*clientv3.LeaseTimeToLiveResponse](t)(client.TimeToLive(ctx, lease.ID))
	if state.TTL != -1 {
		t.Errorf("an expired lease has %d s left", state.TTL)
	}
}

func TestLeaseKeepAliveHoldsKeys(t *testing.T) {
	client, prefix, ctx := start(t)
	lease := must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 9))
	put(t, ctx, client, prefix+"k", "v", clientv3.WithLease(lease.ID))
	alive := must[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(ctx, lease.ID))
	for expired := canary(t, ctx, client, 9); expired != nil; {
		select {
		case resp, open := <-alive:
			if !open || resp.TTL != 9 {
				t.Fatalf("keep-alive returned %v, open %v", resp, open)
			}
		case <-expired:
			expired = nil
		}
	}
	if value(t, ctx, client, prefix+"k") != "v" {
		t.Fatal("the key of a live lease is gone")
	}
	must[*clientv3.LeaseRevokeResponse](t)(client.Revoke(ctx, lease.ID))
	if value(t, ctx, client, prefix+"k") != "<absent>" {
		t.Fatal("revoking left the key")
	}
	for range alive { // ends when the lease is gone
	}
	if _, err := client.KeepAliveOnce(ctx, lease.ID); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		t.Fatalf("keep-alive of a revoked lease: %v", err)
	}
}

func TestLeaseTimeToLiveWithKeys(t *testing.T) {
	client, prefix, ctx := start(t)
	lease := must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 3600))
	put(t, ctx, client, prefix+"a", "", clientv3.WithLease(lease.ID))
	put(t, ctx, client, prefix+"b", "", clientv3.WithLease(lease.ID))
	put(t, ctx, client, prefix+"a", "") // detaches the key from its lease
	state := must[*clientv3.LeaseTimeToLiveResponse](t)(client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys()))
	if state.GrantedTTL != 3600 || state.TTL < 3400 || len(state.Keys) != 1 || string(state.Keys[0]) != prefix+"b" {
		t.Fatalf("%+v", state)
	}
	found := false
	for _, each := range must[*clientv3.LeaseLeasesResponse](t)(client.Leases(ctx)).Leases {
		found = found || each.ID == lease.ID
	}
	if !found {
		t.Fatal("the lease is not listed")
	}
}

func TestLeaseSurvivesReconnect(t *testing.T) {
	client, prefix, ctx := start(t)
	p := startProxy(t)
	holder := connect(t, p.Addr())
	lease := must[*clientv3.LeaseGrantResponse](t)(holder.Grant(ctx, 9))
	put(t, ctx, holder, prefix+"k", "v", clientv3.WithLease(lease.ID))
	alive := must[<-chan *clientv3.LeaseKeepAliveResponse](t)(holder.KeepAlive(ctx, lease.ID))
	for expired := canary(t, ctx, client, 9); expired != nil; {
		select {
		case _, open := <-alive:
			if !open {
				t.Fatal("the client has given up the lease")
			}
			p.ResetConnections()
		case <-expired:
			expired = nil
		}
	}
	if value(t, ctx, client, prefix+"k") != "v" {
		t.Fatal("the lease has expired although its holder reconnected each time")
	}
}

// If the network of a holder is dead, but its connection is still open, it loses its lease.
func TestLeaseOfHalfOpenConnectionExpires(t *testing.T) {
	client, prefix, ctx := start(t)
	p := startProxy(t)
	holder := connect(t, p.Addr())
	lease := must[*clientv3.LeaseGrantResponse](t)(holder.Grant(ctx, shortTTL))
	put(t, ctx, holder, prefix+"k", "v", clientv3.WithLease(lease.ID))
	alive := must[<-chan *clientv3.LeaseKeepAliveResponse](t)(holder.KeepAlive(ctx, lease.ID))
	<-alive
	holdTraffic(p)
	held := time.Now()
	for value(t, ctx, client, prefix+"k") == "v" {
		if time.Since(held) > launch.Limit((shortTTL+6)*time.Second) {
			t.Fatalf("still alive %v after its holder became silent", time.Since(held))
		}
		time.Sleep(50 * time.Millisecond)
	}
	for range alive { // the client notices this by its own clock, and closes the channel
	}
}
