package main

// Helpers that run replicas inside the test's process, and call them over HTTP.

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"tenure"
	"tenure/tenuretest"
)

// service is a Tenure server and a database, for one test.
type service struct {
	*tenuretest.Server
	t         *testing.T
	store     *store
	directory string
}

func newService(t *testing.T) *service {
	return &service{tenuretest.Start(t), t, newStore(t), t.TempDir()}
}

type runningReplica struct {
	*replica
	t       *testing.T
	address string
	stop    func()       // like SIGTERM
	wait    func() error // returns the result of run
}

// launch does not wait for the replica. A later one with the same name gets its margin file.
func (s *service) launch(name string, options ...func(*config)) *runningReplica {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(s.t, err)
	client, err := tenure.New(tenure.Options{Timeout: time.Minute})
	check(s.t, err)

	// With this TTL, a test hangs if a replica does not step down or deregister.
	settings := config{name: name, marginFile: filepath.Join(s.directory, name), ttl: time.Hour}
	settings.forwardTimeout = time.Minute
	for _, option := range options {
		option(&settings)
	}
	r := &replica{store: s.store, config: settings}

	ctx, stop := context.WithCancel(context.Background())
	wait := sync.OnceValue(func() error {
		defer listener.Close()
		defer client.Close()
		return r.run(ctx, client, listener)
	})
	go wait()

	s.t.Cleanup(func() {
		stop()
		if r.drainTime == 0 {
			wait()
		} else {
			client.Close() // the replica is still draining
		}
	})
	return &runningReplica{r, s.t, listener.Addr().String(), stop, wait}
}

// start returns when the replica has registered, and knows a leader.
func (s *service) start(name string, options ...func(*config)) *runningReplica {
	s.t.Helper()
	r := s.launch(name, options...)
	eventually(s.t, name+" has registered", func() bool { return s.instance(name).Port != 0 })
	eventually(s.t, name+" knows a leader", func() bool { return r.list().Leader != "" })
	return r
}

func (s *service) startLeader(name string, options ...func(*config)) *runningReplica {
	s.t.Helper()
	r := s.start(name, options...)
	r.awaitTerm()
	return r
}

// instance returns the zero value if callers do not get this replica.
func (s *service) instance(name string) tenure.ServiceInstance {
	instances, err := s.Client.Registry().Find(s.t.Context(), "pricing")
	check(s.t, err)

	for _, one := range instances {
		if one.Instance == name {
			return one
		}
	}
	return tenure.ServiceInstance{}
}

func (s *service) publishMargin(percent int) {
	runTenure(s.t, "config", "put", "pricing/margin", fmt.Sprintf(`{"percent": %d}`, percent))
}

// fenceToken returns the newest token that has written to the database.
func (s *service) fenceToken() (token uint64) {
	const query = "select coalesce(max(token), 0) from tenure_fence where resource = 'pricing'"
	check(s.t, s.store.pool.QueryRow(s.t.Context(), query).Scan(&token))
	return token
}

func (r *runningReplica) awaitTerm() {
	r.t.Helper()
	eventually(r.t, r.name+" leads", func() bool { return r.token.Load() != 0 })
}

func (r *runningReplica) awaitChairPrice(price int64) {
	r.t.Helper()
	eventually(r.t, fmt.Sprint("the chair costs ", price), func() bool {
		return r.chair().Price == price
	})
}

func (r *runningReplica) shutDown() {
	r.stop()
	check(r.t, r.wait())
}

func (r *runningReplica) list() (prices priceList) {
	r.t.Helper()
	expect(r.t, r.call("GET", "/products", "", nil, &prices), http.StatusOK)
	return prices
}

func (r *runningReplica) chair() product { return r.list().Products[0] }

func (r *runningReplica) editChair(cost, version int) (status int, result editResult) {
	body := fmt.Sprintf(`{"cost": %d, "version": %d}`, cost, version)
	status = r.call("PUT", "/products/chair", body, nil, &result)
	return status, result
}

func (r *runningReplica) call(method, path, body string, header http.Header, result any) int {
	r.t.Helper()
	request, err := http.NewRequest(method, "http://"+r.address+path, strings.NewReader(body))
	check(r.t, err)
	request.Header = header

	response, err := http.DefaultClient.Do(request)
	check(r.t, err)
	defer response.Body.Close()

	check(r.t, json.NewDecoder(response.Body).Decode(result))
	return response.StatusCode
}

// eventually waits for a condition. The time limit only ends a test that hangs.
func eventually(t *testing.T, description string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("gave up waiting until ", description)
		}
	}
}

func expect[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
