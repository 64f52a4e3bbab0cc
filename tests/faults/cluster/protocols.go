package main

// The load of -upgrade, in addition to the etcd workload: clients of Tenure, ZooKeeper and Consul
// write unique keys and compete for a lock. Each client keeps one session for the whole run.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
	consul "github.com/hashicorp/consul/api"
	"tenure"

	"tenure.dev/tests/harness/launch"
)

// protocolClient is a client of one protocol. Only one goroutine at a time uses it.
type protocolClient struct {
	write func(key string) error             // stores the key with itself as the value
	read  func(key string) (string, error)   // returns that value
	lock  func(held func(token int64)) error // tries the lock, and calls held before releasing it
	// survives reports whether a restart may cause this error. Any other error fails the run.
	survives func(error) bool
	close    func() error

	protocol string
	written  []string // the acknowledged keys
	acks     []int64  // the times of all acknowledgements
	failures int
}

// nativeClient writes by completing an idempotency record, and then a key. The records have the
// default retention, which is the rule that the next release changes.
func nativeClient(ctx context.Context, addrs []string) (*protocolClient, error) {
	client, err := tenure.New(tenure.Options{Endpoints: addrs, Timeout: launch.Timeout})
	if err != nil {
		return nil, err
	}
	session, err := client.Session(context.Background(), tenure.TTL(launch.Timeout))
	if err != nil {
		return nil, err
	}
	replays := func(key string) error {
		var reply struct {
			Replay struct{ Result struct{ Body string } }
		}
		err := client.Change(ctx, "idempotency:begin", tenure.Fields{"key": key}, &reply)
		if err == nil && reply.Replay.Result.Body != key {
			err = fmt.Errorf("the record %s was completed, but does not replay its result", key)
		}
		return err
	}
	var previous string
	return &protocolClient{
		write: func(key string) error {
			if previous != "" {
				if err := replays(previous); err != nil {
					return err
				}
			}
			if err := completeRecord(ctx, client, key); err != nil {
				return err
			}
			previous = key
			_, err := client.Put(ctx, key, key)
			return err
		},
		read: func(key string) (string, error) {
			record, err := client.Get(ctx, key)
			return record.Value, errors.Join(err, replays(key))
		},
		lock: func(held func(int64)) error {
			lock, err := session.Lock(ctx, "lock")
			if err != nil {
				return except(err, tenure.ErrHeld)
			}
			held(int64(lock.Token()))
			// Release waits only briefly, and then continues in the background.
			return except(lock.Release(ctx), tenure.ErrUnknown, tenure.ErrUnavailable)
		},
		survives: func(error) bool { return false }, // the library hides restarts
		close:    func() error { return errors.Join(session.Check(), session.End(ctx)) },
	}, nil
}

func completeRecord(ctx context.Context, client *tenure.Client, key string) error {
	var reply struct{ Granted struct{ Attempt string } }
	if err := client.Change(ctx, "idempotency:begin", tenure.Fields{"key": key}, &reply); err != nil {
		return err
	}
	outcome := tenure.Fields{"key": key, "attempt": reply.Granted.Attempt, "result": tenure.Fields{"body": key}}
	return client.Change(ctx, "idempotency:complete", outcome, nil)
}

// zookeeperClient locks with an ephemeral znode, whose czxid is the token.
func zookeeperClient(_ context.Context, addrs []string) (*protocolClient, error) {
	conn, _, err := zk.Connect(addrs, launch.Timeout, zk.WithLogger(log.New(io.Discard, "", 0)))
	if err != nil {
		return nil, err
	}
	if _, _, err := conn.Exists("/"); err != nil {
		return nil, err
	}
	session, open := conn.SessionID(), zk.WorldACL(zk.PermAll)
	return &protocolClient{
		write: func(key string) error {
			_, err := conn.Create("/"+key, []byte(key), zk.FlagPersistent, open)
			return err
		},
		read: func(key string) (string, error) {
			value, _, err := conn.Get("/" + key)
			return string(value), err
		},
		lock: func(held func(int64)) error {
			_, refusal := conn.Create("/lock", nil, zk.FlagEphemeral, open)
			if err := except(refusal, zk.ErrNodeExists); err != nil {
				return err
			}
			// After a lost response, the znode may be left from this client's previous try.
			_, stat, err := conn.Exists("/lock")
			if err != nil || stat.EphemeralOwner != session {
				return err
			}
			if refusal == nil {
				held(stat.Czxid)
			}
			return conn.Delete("/lock", -1)
		},
		survives: func(err error) bool {
			return isNetworkError(err) || except(err, zk.ErrConnectionClosed, zk.ErrNoServer) == nil
		},
		close: func() error {
			defer conn.Close()
			if conn.SessionID() != session {
				return errors.New("its session has expired")
			}
			return nil
		},
	}, nil
}

// consulClient locks a key, whose ModifyIndex is the token. The library takes only one address, so
// the client moves to the next one after an error.
func consulClient(_ context.Context, addrs []string) (*protocolClient, error) {
	var agents []*consul.Client
	for _, addr := range addrs {
		agent, err := consul.NewClient(&consul.Config{Address: addr, HttpClient: &http.Client{Timeout: launch.Timeout}})
		if err != nil {
			return nil, err
		}
		agents = append(agents, agent)
	}
	session, _, err := agents[0].Session().CreateNoChecks(&consul.SessionEntry{TTL: "1h"}, nil)
	if err != nil {
		return nil, err
	}
	lock, consistent := &consul.KVPair{Key: "lock", Session: session}, &consul.QueryOptions{RequireConsistent: true}
	var unreleased uint64
	return &protocolClient{
		write: func(key string) error {
			_, err := agents[0].KV().Put(&consul.KVPair{Key: key, Value: []byte(key)}, nil)
			return err
		},
		read: func(key string) (string, error) {
			pair, _, err := agents[0].KV().Get(key, consistent)
			return string(cmp.Or(pair, &consul.KVPair{}).Value), err
		},
		lock: func(held func(int64)) error {
			kv := agents[0].KV()
			if acquired, _, err := kv.Acquire(lock, nil); !acquired {
				return err
			}
			pair, _, err := kv.Get(lock.Key, consistent)
			if err != nil {
				return err
			}
			if pair == nil || pair.Session != session {
				return fmt.Errorf("session %s has acquired the lock, but the key is %+v", session, pair)
			}
			// After a failed release, this may still be the same grant.
			if pair.ModifyIndex != unreleased {
				held(int64(pair.ModifyIndex))
			}
			unreleased = 0
			if _, _, err = kv.Release(lock, nil); err != nil {
				unreleased = pair.ModifyIndex
			}
			return err
		},
		survives: func(err error) bool {
			agents = slices.Concat(agents[1:], agents[:1])
			return isNetworkError(err) || strings.Contains(err.Error(), "No cluster leader")
		},
		close: func() error {
			_, err := agents[0].Session().Destroy(session, nil)
			return err
		},
	}, nil
}

// except returns nil for the listed errors.
func except(err error, harmless ...error) error {
	if slices.ContainsFunc(harmless, func(it error) bool { return errors.Is(err, it) }) {
		return nil
	}
	return err
}

func isNetworkError(err error) bool {
	_, is := errors.AsType[net.Error](err)
	return is
}

// work writes and locks in turn, until stop is closed or an unexpected error occurs. The tokens go
// into the history, so the checks of etcd's mutex cover them too.
func (p *protocolClient) work(stop <-chan struct{}, h *history, id int) error {
	held := func(token int64) {
		now := h.now()
		record(h, &h.holds, hold{Name: p.protocol, Client: id, Token: token, From: now, Until: now})
	}
	for n := 0; ; n++ {
		select {
		case <-stop:
			return nil
		case <-time.After(10 * time.Millisecond):
		}
		var err error
		if key := fmt.Sprintf("%s-%d-%d", p.protocol, id, n); n%2 == 1 {
			err = p.lock(held)
		} else if err = p.write(key); err == nil {
			record(h, &p.written, key)
		}
		switch {
		case err == nil:
			record(h, &p.acks, h.now())
		case p.survives(err):
			p.failures++
		default:
			return fmt.Errorf("a %s client: %w", p.protocol, err)
		}
	}
}

// verify reads every acknowledged write, and ends the session.
func (p *protocolClient) verify() error {
	v := &verdict{}
	for _, key := range p.written {
		if value, err := p.read(key); err != nil || value != key {
			v.add("%s was acknowledged, but is now %q: %v", key, value, err)
		}
	}
	return errors.Join(v.err(), p.close())
}
