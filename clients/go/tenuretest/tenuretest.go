// Package tenuretest gives each test an empty Tenure server.
//
//	func TestCharge(t *testing.T) {
//		server := tenuretest.Start(t)
//		charge(server.Client, "order-7")
//	}
//
// It runs the program that TENURE_BINARY names, or else tenure from PATH. example_test.go shows how
// to test a retry, a crash, a worker and a lost lock.
package tenuretest

import (
	"cmp"
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"tenure"
	"tenure/internal/devserver"
)

// Server is the server of one test.
type Server struct {
	Endpoint string         // host:port
	Client   *tenure.Client // connected to this server

	t          testing.TB
	isParallel bool
	allowed    []string
}

// Start starts an empty server, which stops when the test ends.
//
// During the test, the developer's TENURE_* variables are unset, and TENURE_ENDPOINTS names the
// server. All clients use it, whatever their Endpoints are, even if they were created earlier or in
// a child process. [Server.Allow] makes an exception. After the test, the calls of these clients
// fail until the next Start.
//
// Work that is stuck in RunAsLeader fails the test, instead of ending the process.
//
// A parallel test calls t.Parallel first, and passes Client or Endpoint to its code. A process has
// only one environment, so calls of other clients fail while such a test runs.
func Start(t testing.TB) *Server {
	t.Helper()
	endpoint, stop, err := devserver.Start(cmp.Or(os.Getenv("TENURE_BINARY"), "tenure"))
	if err != nil {
		t.Fatal("tenuretest: ", err)
	}
	t.Cleanup(stop)
	s := &Server{Endpoint: endpoint, t: t, isParallel: isParallel(t)}
	running.update(func() {
		running.servers = append(running.servers, s)
		running.publish() // so that New recognizes the endpoint
		s.Client, err = tenure.New(tenure.Options{Endpoints: []string{endpoint}, Timeout: 30 * time.Second})
	})
	t.Cleanup(func() {
		running.update(func() {
			running.servers = slices.DeleteFunc(running.servers, func(other *Server) bool { return other == s })
		})
	})
	s.check(err)
	t.Cleanup(s.Client.Close)
	return s
}

// Allow lets clients with these endpoints use them for the rest of the test.
func (s *Server) Allow(endpoints ...string) {
	running.update(func() {
		for _, endpoint := range endpoints {
			s.allowed = append(s.allowed, devserver.Address(endpoint))
		}
	})
}

// isParallel reports whether t is a parallel test. It relies on Setenv, which panics in parallel
// tests and forbids a later t.Parallel.
func isParallel(t testing.TB) (is bool) {
	defer func() { is = recover() != nil }()
	t.Setenv("TENURETEST", "1")
	return false
}

var running registry

// registry lists the running servers. The newest server is the default.
type registry struct {
	mu      sync.Mutex
	servers []*Server
	saved   []string // the developer's settings
}

// update clears the TENURE_* variables, calls change, and then sets the variables for the new
// default server.
func (r *registry) update(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	settings := slices.DeleteFunc(os.Environ(), func(entry string) bool { return !devserver.IsSetting(entry) })
	if len(r.servers) == 0 {
		r.saved = settings
	}
	// Without this variable, a child process would use a server on the default port.
	os.Setenv("TENURE_ENDPOINTS", "parallel-tests-must-pass-their-endpoint.invalid:1")
	for _, entry := range settings {
		if name, _, _ := strings.Cut(entry, "="); name != "TENURE_ENDPOINTS" {
			os.Unsetenv(name)
		}
	}
	change()
	if len(r.servers) == 0 {
		devserver.Default.Store(nil)
		os.Unsetenv("TENURE_ENDPOINTS")
		os.Unsetenv(devserver.TestEndpoints)
		for _, entry := range r.saved {
			name, value, _ := strings.Cut(entry, "=")
			os.Setenv(name, value)
		}
	} else {
		r.publish()
	}
}

// publish redirects the clients of this process and of its children.
func (r *registry) publish() {
	target := &devserver.Target{Fail: r.fail}
	for _, s := range r.servers {
		target.Servers, target.Allowed = append(target.Servers, s.Endpoint), append(target.Allowed, s.allowed...)
	}
	if newest := r.servers[len(r.servers)-1]; !newest.isParallel && newest.Client != nil {
		target.Client = newest.Client
		os.Setenv("TENURE_ENDPOINTS", newest.Endpoint)
	}
	devserver.Default.Store(target)
	all := slices.Concat([]string{os.Getenv("TENURE_ENDPOINTS")}, target.Servers, target.Allowed)
	os.Setenv(devserver.TestEndpoints, strings.Join(all, ","))
}

// fail holds the mutex, so that no test can end before it has failed.
func (r *registry) fail(endpoint, message string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	isKnown := slices.ContainsFunc(r.servers, func(s *Server) bool { return s.Endpoint == endpoint })
	for _, s := range r.servers {
		if s.Endpoint == endpoint || !isKnown {
			s.t.Error(message)
		}
	}
}

// ExpireAttempt ends the running attempt for a key, as if its process had died. The key is that of
// Once, the Idempotency-Key of a request, or the name of a step. Call it while the work runs. With
// Skip, it takes a second, and the work can no longer store its result. To make a job recover from
// the loss of a step's value, use [Server.CrashStep].
//
// If the key is running in several scopes, the test fails unless you pass the scope.
func (s *Server) ExpireAttempt(key tenure.Key, scope ...tenure.Scope) {
	s.t.Helper()
	text, isText := key.(string)
	if !isText {
		var err error
		text, err = tenure.KeyText(key)
		s.check(err)
	}
	var found struct{ Records []record }
	ctx := context.Background()
	s.check(s.Client.Read(ctx, "idempotency", tenure.Fields{"all_scopes": true, "state": "running", "limit": 1000}, &found))
	attempts := slices.DeleteFunc(found.Records, func(r record) bool {
		isSelected := len(scope) == 0 || slices.Contains(scope, tenure.Scope(r.Scope))
		return !isSelected || (r.stepName() != text && r.Key != s.storedKey(r.Scope, text))
	})
	if len(attempts) == 0 {
		s.t.Fatalf("tenuretest: no attempt is running for the key %q: call ExpireAttempt during the work", text)
	}
	if slices.ContainsFunc(attempts, func(r record) bool { return r.Scope != attempts[0].Scope }) {
		s.t.Fatalf("tenuretest: the key %q is running in several scopes: pass its tenure.Scope to ExpireAttempt", text)
	}
	for _, r := range attempts {
		if r.OnUnknown == "SKIP" {
			s.replaceAndExpire(r)
			continue
		}
		s.check(s.Client.Change(ctx, "idempotency:fail",
			tenure.Fields{"scope": r.Scope, "key": r.Key, "attempt": r.Attempt, "unknown": true}, nil))
	}
}

// storedKey returns a key as a scope stores it, with its fields in the server's order, or "".
func (s *Server) storedKey(scope, key string) string {
	s.t.Helper()
	var found struct{ Record record }
	err := s.Client.Read(context.Background(), "idempotency:get", tenure.Fields{"scope": scope, "key": key}, &found)
	if !errors.Is(err, tenure.ErrNotFound) {
		s.check(err)
	}
	return found.Record.Key
}

type record struct {
	Scope, Key, Attempt, State, Note string
	OnUnknown                        string `json:"on_unknown"`
	Retention                        any    `json:"retention_ms"`
	Fingerprint                      any
}

// stepName returns "" if the record is not a step.
func (r record) stepName() string {
	if !strings.HasPrefix(r.Scope, "job-steps/") {
		return ""
	}
	return r.Key[:strings.LastIndex(r.Key, "@")]
}

// replaceAndExpire replaces an attempt with one that is never renewed, and waits until that has
// expired. Skip does not cover a reported failure.
func (s *Server) replaceAndExpire(r record) {
	s.t.Helper()
	ctx := context.Background()
	fail := tenure.Fields{"scope": r.Scope, "key": r.Key, "attempt": r.Attempt, "retryable": true}
	begin := tenure.Fields{"scope": r.Scope, "key": r.Key, "note": r.Note, "on_unknown": r.OnUnknown,
		"retention_ms": r.Retention, "fingerprint": r.Fingerprint, "attempt_ttl_ms": 1000}
	if r.stepName() != "" {
		id := strings.TrimPrefix(r.Note, "a step of job ")
		var reply struct{ Job struct{ Token string } }
		s.check(s.Client.Read(ctx, "jobs:get", tenure.Fields{"id": id}, &reply))
		begin["job_id"], begin["job_token"] = id, reply.Job.Token
	}

	replace := []tenure.Fields{{"idempotency_fail": fail}, {"idempotency_begin": begin}}
	s.check(s.Client.Change(ctx, "txn:run", tenure.Fields{"then": replace}, nil))
	for found := (struct{ Record record }{r}); found.Record.State == "running"; {
		time.Sleep(50 * time.Millisecond)
		s.check(s.Client.Read(ctx, "idempotency:get", tenure.Fields{"scope": r.Scope, "key": r.Key}, &found))
	}
}

// CrashStep makes the next run of a step end after its work, as if the worker had died before it
// could store the outcome. The step's OnUnknown applies, and the job's next attempt follows at
// once, or with Skip after a second.
//
// The worker must run in this process. The test fails if it ends before the step has run.
func (s *Server) CrashStep(name string) {
	s.t.Helper()
	crash := devserver.Crash{Server: s.Endpoint, Step: name}
	if _, isPending := devserver.Crashes.LoadOrStore(crash, true); isPending {
		s.t.Fatalf("tenuretest: the step %q has not run since the last call of CrashStep", name)
	}

	s.t.Cleanup(func() {
		if _, isPending := devserver.Crashes.LoadAndDelete(crash); isPending {
			s.t.Errorf("tenuretest: CrashStep did nothing, because no step %q has run in this process", name)
		}
	})
}

// SkipBackoff waits until a job of the queue pauses after a failed attempt, and ends the pause of
// all such jobs. The test fails if none gets there within 30 s.
func (s *Server) SkipBackoff(queue string) {
	s.t.Helper()
	body := tenure.Fields{"queue": queue, "backoff": true}
	for end := time.Now().Add(30 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		var reply struct {
			Count int `json:"count,string"`
		}
		err := s.Client.Change(context.Background(), "queues:redrive", body, &reply)
		if !errors.Is(err, tenure.ErrNotFound) { // the first job creates the queue
			s.check(err)
		}
		if reply.Count > 0 {
			return
		}
	}
	s.t.Fatalf("tenuretest: no job of the queue %q pauses after a failed attempt", queue)
}

// SkipWait waits until a job of the queue is suspended for the wait or sleep with this name, and lets
// that time run out for all such jobs. The test fails if none gets there within 30 s.
func (s *Server) SkipWait(queue, name string) {
	s.t.Helper()
	for end := time.Now().Add(30 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		ids := slices.Concat(s.suspendedJobs(queue, "sleeping", name), s.suspendedJobs(queue, "waiting", name))

		hasSkipped := false
		for _, id := range ids {
			var reply struct{ Woken bool }
			body := tenure.Fields{"id": id, "skip_wait": name}
			s.check(s.Client.Change(context.Background(), "jobs:run-now", body, &reply))
			hasSkipped = hasSkipped || reply.Woken
		}
		if hasSkipped {
			return
		}
	}
	s.t.Fatalf("tenuretest: no job of the queue %q is suspended for %q", queue, name)
}

// suspendedJobs returns the ids of the jobs in a state that wait for this name.
func (s *Server) suspendedJobs(queue, state, name string) (ids []string) {
	s.t.Helper()
	body := tenure.Fields{"queue": queue, "state": state, "brief": true}
	for {
		var page struct {
			Next string
			Jobs []struct {
				ID         string
				WaitingFor []string `json:"waiting_for"`
			}
		}
		err := s.Client.Read(context.Background(), "jobs", body, &page)
		if !errors.Is(err, tenure.ErrNotFound) { // the first job creates the queue
			s.check(err)
		}

		for _, job := range page.Jobs {
			if slices.Contains(job.WaitingFor, name) {
				ids = append(ids, job.ID)
			}
		}
		if page.Next == "" {
			return ids
		}
		body["after"] = page.Next
	}
}

// RevokeLock takes a lock or a leadership from its holders. Their fenced writes fail at once.
// The holder's Check and Context notice it with the next renewal, after at most a third of the TTL.
func (s *Server) RevokeLock(name string) {
	s.t.Helper()
	var reply struct {
		Lock struct{ Holders []struct{ Token string } }
	}
	ctx := context.Background()
	s.check(s.Client.Read(ctx, "locks:get", tenure.Fields{"name": name}, &reply))
	if len(reply.Lock.Holders) == 0 {
		s.t.Fatalf("tenuretest: the lock %q is not held", name)
	}
	for _, holder := range slices.Compact(reply.Lock.Holders) {
		s.check(s.Client.Change(ctx, "locks:force-release",
			tenure.Fields{"name": name, "expected_token": holder.Token, "reason": "revoked by a test"}, nil))
	}
}

func (s *Server) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal("tenuretest: ", err)
	}
}
