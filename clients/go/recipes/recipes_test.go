// Package recipes runs the programs in this directory, and kills or freezes them in the middle.
package recipes

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"tenure"
	"tenure/internal/member"
)

var (
	binaries string
	client   *tenure.Client
)

func TestMain(m *testing.M) {
	code, err := prepared(m)
	if err != nil {
		fmt.Println(err)
		code = 1
	}
	os.Exit(code)
}

func prepared(m *testing.M) (int, error) {
	var err error
	if binaries, err = os.MkdirTemp("", "tenure-recipes-"); err != nil {
		return 0, err
	}
	defer os.RemoveAll(binaries)
	if text, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", binaries, "./...").CombinedOutput(); err != nil {
		return 0, fmt.Errorf("%w: %s", err, text)
	}
	address, stop, err := member.Start()
	if err != nil {
		return 0, err
	}
	defer stop()
	os.Setenv("TENURE_ENDPOINTS", address)
	os.Setenv("WORLD_AWAITS_INPUT", "1")
	if client, err = tenure.New(tenure.Options{Timeout: member.Timeout}); err != nil {
		return 0, err
	}
	return m.Run(), nil
}

// program is a running recipe. Several programs can share a directory.
type program struct {
	*exec.Cmd
	mu    sync.Mutex
	text  bytes.Buffer
	ended chan error
	input io.Closer
}

func (p *program) Write(text []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.text.Write(text)
}

func (p *program) says() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.text.String()
}

func start(t *testing.T, directory, recipe string, args ...string) *program {
	t.Helper()
	p := startPaused(t, directory, recipe, args...)
	p.release()
	return p
}

func (p *program) release() { p.input.Close() }

// startPaused starts a recipe that blocks in its first call to package world until release is
// called.
func startPaused(t *testing.T, directory, recipe string, args ...string) *program {
	t.Helper()
	p := &program{Cmd: exec.Command(filepath.Join(binaries, recipe), args...), ended: make(chan error, 1)}
	p.Dir, p.Stdout, p.Stderr = directory, p, p
	var err error
	p.input, err = p.StdinPipe()
	check(t, err)
	check(t, p.Start())
	go func() { p.ended <- p.Wait() }()
	t.Cleanup(func() {
		p.Process.Kill()
		if t.Failed() {
			t.Logf("%s %v said:\n%s", recipe, args, p.says())
		}
	})
	return p
}

func (p *program) end(t *testing.T) {
	t.Helper()
	select {
	case <-p.ended:
	case <-time.After(member.Timeout):
		t.Fatalf("%v does not end", p.Args)
	}
}

// kill is kill -9: the program cannot clean up.
func (p *program) kill(t *testing.T) {
	check(t, p.Process.Kill())
	p.end(t)
}

// terminate sends SIGTERM to a program, and expects an orderly exit.
func (p *program) terminate(t *testing.T) {
	t.Helper()
	check(t, p.Process.Signal(syscall.SIGTERM))
	p.release()
	if p.end(t); !p.ProcessState.Success() {
		t.Fatal(p.ProcessState)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func eventually(t *testing.T, description string, happened func() bool) {
	t.Helper()
	for end := time.Now().Add(member.Timeout); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if happened() {
			return
		}
	}
	t.Fatalf("not in %v: %s", member.Timeout, description)
}

// lines returns the lines of a file in a directory.
func lines(directory, file string) []string {
	text, _ := os.ReadFile(filepath.Join(directory, file))
	return strings.Fields(strings.ReplaceAll(string(text), " ", "_"))
}

func begun(t *testing.T, directory, file string) {
	t.Helper()
	eventually(t, file+" has a line", func() bool { return len(lines(directory, file)) > 0 })
}

// waiters returns the length of a lock's queue.
func waiters(t *testing.T, name string) int {
	var reply struct {
		Lock struct {
			Count int `json:"waiter_count,string"`
		}
	}
	check(t, client.Read(t.Context(), "locks:get", tenure.Fields{"name": name}, &reply))
	return reply.Lock.Count
}

// The next three functions end a lease, so that a test need not wait for the recipe's default TTL.

func endAttempt(t *testing.T, key string) {
	var reply struct {
		Records []struct{ Scope, Key, Attempt string }
	}
	check(t, client.Read(t.Context(), "idempotency", tenure.Fields{"all_scopes": true, "state": "running"}, &reply))
	for _, r := range reply.Records {
		if r.Key == key {
			failure := tenure.Fields{"scope": r.Scope, "key": key, "attempt": r.Attempt, "unknown": true}
			check(t, client.Change(t.Context(), "idempotency:fail", failure, nil))
		}
	}
}

func endDelivery(t *testing.T, id string) (effectKey string) {
	var reply struct{ Job tenure.Job }
	check(t, client.Read(t.Context(), "jobs:get", tenure.Fields{"id": id}, &reply))
	failure := tenure.Fields{"id": id, "token": reply.Job.Token, "delay_ms": 0}
	check(t, client.Change(t.Context(), "queues:nack", failure, nil))
	return reply.Job.EffectKey
}

func endLeadership(t *testing.T, name string) {
	_, token, err := client.GetLeader(t.Context(), name)
	check(t, err)
	release := tenure.Fields{"name": name, "expected_token": token, "reason": "the leader is gone"}
	check(t, client.Change(t.Context(), "locks:force-release", release, nil))
}

func TestChargeOnce(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	first := startPaused(t, directory, "charge-once", "43")
	begun(t, directory, "charges.log")
	first.kill(t)
	endAttempt(t, "order=43")
	for range 2 {
		again := start(t, directory, "charge-once", "43")
		again.end(t)
		if again.says() != "receipt for order 43\n" || len(lines(directory, "charges.log")) != 1 {
			t.Fatal(again.says(), lines(directory, "charges.log"))
		}
	}
}

func TestChargeOnceHTTP(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	address := member.Reserve()
	pay := func(key string) string {
		ask, err := http.NewRequest("POST", "http://"+address+"/orders/43", nil)
		check(t, err)
		ask.Header.Set("X-User", "ann")
		ask.Header.Set("Idempotency-Key", key)
		response, err := http.DefaultClient.Do(ask)
		if err != nil {
			return ""
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return string(text)
	}
	first := startPaused(t, directory, "charge-once-http", address)
	go func() {
		for pay("8f14e45f") == "" && len(lines(directory, "charges.log")) == 0 {
			time.Sleep(20 * time.Millisecond)
		}
	}()
	begun(t, directory, "charges.log")
	first.kill(t)
	endAttempt(t, "8f14e45f")
	second := startPaused(t, directory, "charge-once-http", address)
	eventually(t, "the customer has the receipt", func() bool { return pay("8f14e45f") == "receipt for order 43" })
	if charges := lines(directory, "charges.log"); len(charges) != 1 {
		t.Fatal(charges)
	}

	// After SIGTERM, a running payment ends, and its response is stored.
	receipt := make(chan string, 1)
	go func() { receipt <- pay("c9f0f895") }()
	eventually(t, "the second charge", func() bool { return len(lines(directory, "charges.log")) == 2 })
	check(t, second.Process.Signal(syscall.SIGTERM))
	eventually(t, "the port is closed", func() bool {
		conn, err := net.Dial("tcp", address)
		if err == nil {
			conn.Close()
		}
		return err != nil
	})
	second.release()
	second.end(t)
	if got := <-receipt; got != "receipt for order 43" || !second.ProcessState.Success() {
		t.Fatal(got, second.ProcessState)
	}
}

func TestCronOnce(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	first := startPaused(t, directory, "cron-once", "monday")
	begun(t, directory, "reports.log")
	first.kill(t)
	endAttempt(t, "report=monday")
	second, third := start(t, directory, "cron-once", "monday"), start(t, directory, "cron-once", "monday")
	second.end(t)
	third.end(t)
	if reports := lines(directory, "reports.log"); len(reports) != 2 || reports[0] != reports[1] {
		t.Fatal(reports)
	}
}

// This test is not parallel, because TestWelcomeOnce enqueues mails too.
func TestWorkerPool(t *testing.T) {
	queue := tenure.Fields{"queue": "mails", "settings": tenure.Fields{"backoff_first_ms": 50}}
	check(t, client.Change(t.Context(), "queues:configure", queue, nil))
	directory := t.TempDir()
	first := startPaused(t, directory, "worker-pool")
	added, err := client.Enqueue(t.Context(), "mails", []byte("ada@example.org"))
	check(t, err)
	begun(t, directory, "mails.log")
	first.kill(t)
	key := "mail@" + endDelivery(t, added.ID)
	endAttempt(t, key)
	next := start(t, directory, "worker-pool")
	eventually(t, "it is reported", func() bool { return strings.Contains(next.says(), "NEEDS_RECONCILE") })
	decision := tenure.Fields{"scope": "job-steps/mails", "key": key, "complete": tenure.Fields{}}
	check(t, client.Change(t.Context(), "idempotency:reconcile", decision, nil))
	eventually(t, "the job is done", func() bool { return isDone(t, added.ID) })
	check(t, next.Process.Signal(syscall.SIGTERM))
	next.end(t)
	mails := strings.Count(fmt.Sprint(lines(directory, "mails.log")), "ada@example.org")
	if mails != 1 || !strings.Contains(next.says(), "stopped <nil>") {
		t.Fatal(mails, next.says())
	}
}

func TestChargeQueue(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	first := startPaused(t, directory, "charge-queue")
	added, err := client.Enqueue(t.Context(), "charges", []byte("43"))
	check(t, err)
	begun(t, directory, "charges.log")
	first.kill(t)
	effectKey := endDelivery(t, added.ID)
	endAttempt(t, "charge@"+effectKey)
	other, err := client.Enqueue(t.Context(), "charges", []byte("44"))
	check(t, err)
	next := start(t, directory, "charge-queue")
	eventually(t, "both jobs are done", func() bool { return isDone(t, added.ID) && isDone(t, other.ID) })
	next.terminate(t)
	charges := strings.Join(lines(directory, "charges.log"), " ")
	wanted := regexp.MustCompile(`^order_43_under_key_` + effectKey + ` order_44_under_key_\w{64}$`)
	if !wanted.MatchString(charges) {
		t.Fatal(charges)
	}
}

// This test is not parallel, because other recipes use the queue "mails" too.
func TestCheckout(t *testing.T) {
	directory := t.TempDir()
	check(t, client.Pool("lamps").Create(t.Context(), 1))
	order := func(id string) tenure.EnqueuedJob {
		added, err := client.Enqueue(t.Context(), "checkouts", []byte(`{"order": "`+id+`"}`))
		check(t, err)
		return added
	}

	worker := start(t, directory, "checkout")
	var result string
	for _, test := range [][2]string{{"declined", "declined"}, {"1", "paid"}, {"2", "sold out"}} {
		check(t, order(test[0]).Result(t.Context(), &result, tenure.Wait(time.Minute)))
		if result != test[1] {
			t.Fatal(test, result)
		}
	}

	var receipt struct{ Job struct{ ID string } }
	check(t, client.Read(t.Context(), "jobs:get", tenure.Fields{"queue": "mails", "key": "receipt-1"}, &receipt))
	check(t, client.Change(t.Context(), "queues:cancel", tenure.Fields{"id": receipt.Job.ID}, nil))
	worker.terminate(t)
}

func isDone(t *testing.T, id string) bool {
	var reply struct{ Job struct{ State string } }
	check(t, client.Read(t.Context(), "jobs:get", tenure.Fields{"id": id}, &reply))
	return reply.Job.State == "done"
}

func TestWelcomeOnce(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	first := startPaused(t, directory, "welcome-once")
	added, err := client.Enqueue(t.Context(), "customers", []byte("ada"))
	check(t, err)
	begun(t, directory, "edits.log")
	first.kill(t)
	endDelivery(t, added.ID)
	next := startPaused(t, directory, "welcome-once")
	eventually(t, "the job came twice", func() bool { return len(lines(directory, "edits.log")) == 2 })
	next.terminate(t)
	if credit, err := client.Counter("credit/ada").Get(t.Context()); err != nil || credit != 500 {
		t.Fatal(credit, err)
	}
}

func TestLiveSettings(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	publish := func(content string) {
		check(t, client.Change(t.Context(), "configs:publish", tenure.Fields{"key": "app/limits", "content": content}, nil))
	}
	publish(`{"rate": 100}`)
	app := start(t, directory, "live-settings")
	eventually(t, "the first rate", func() bool { return strings.Contains(app.says(), "the rate is 100\n") })
	publish(`{"rate": 200}`)
	eventually(t, "the second rate", func() bool { return strings.Contains(app.says(), "the rate is 200\n") })
	publish(`{"rate": 0}`)
	eventually(t, "the third is refused", func() bool { return strings.Contains(app.says(), "is refused") })
	app.kill(t)

	away := &program{Cmd: exec.Command(filepath.Join(binaries, "live-settings")), ended: make(chan error, 1)}
	away.Dir, away.Stdout, away.Env = directory, away, append(os.Environ(), "TENURE_ENDPOINTS="+member.Reserve())
	check(t, away.Start())
	defer away.Process.Kill()
	eventually(t, "it starts without a server", func() bool { return away.says() == "the rate is 200\n" })
}

func TestOneLeader(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	leads := func(name string) func() bool {
		return func() bool { value, _, _ := client.GetLeader(t.Context(), "scheduler"); return value == name }
	}
	ann := start(t, directory, "one-leader", "ann")
	eventually(t, "ann leads", leads("ann"))
	bob := start(t, directory, "one-leader", "bob")
	ann.kill(t)
	endLeadership(t, "scheduler")
	eventually(t, "bob leads", leads("bob"))
	cleo := start(t, directory, "one-leader", "cleo")
	check(t, bob.Process.Signal(syscall.SIGTERM))
	bob.end(t)
	eventually(t, "cleo leads", leads("cleo"))
	if !strings.Contains(cleo.says(), "cleo leads") {
		eventually(t, "cleo knows it", func() bool { return strings.Contains(cleo.says(), "cleo leads") })
	}
}

func TestLeadSafely(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	address := func(want string) func() bool {
		return func() bool { record, _ := client.Get(t.Context(), "address"); return record.Value == want }
	}
	ann := start(t, directory, "lead-safely", "ann")
	eventually(t, "ann leads", address("ann:5432"))
	start(t, directory, "lead-safely", "bob")
	check(t, ann.Process.Signal(syscall.SIGSTOP))
	endLeadership(t, "main")
	eventually(t, "bob leads", address("bob:5432"))
	check(t, ann.Process.Signal(syscall.SIGCONT))
	eventually(t, "ann knows it", func() bool { return strings.Contains(ann.says(), "lost the lock") })
	if !address("bob:5432")() {
		t.Fatal(ann.says())
	}

	// Bob campaigns again too, and would win if he reached the queue first.
	eventually(t, "ann is in the queue", func() bool { return waiters(t, "main") == 1 })
	endLeadership(t, "main")
	eventually(t, "ann leads again", address("ann:5432"))
}

func TestLastSeat(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	check(t, client.Pool("concert").Create(t.Context(), 1))
	start(t, directory, "last-seat", "declined").end(t)
	first := startPaused(t, directory, "last-seat", "ann")
	begun(t, directory, "charges.log")
	first.kill(t)
	endAttempt(t, "ann")
	other := start(t, directory, "last-seat", "bob")
	other.end(t)
	repeats := []*program{start(t, directory, "last-seat", "ann"), start(t, directory, "last-seat", "ann")}
	for _, repeat := range repeats {
		if repeat.end(t); repeat.says() != "sold\n" {
			t.Error(repeat.says())
		}
	}
	if charges := lines(directory, "charges.log"); len(charges) != 1 || !strings.Contains(other.says(), "HELD") {
		t.Fatal(charges, other.says())
	}
}

func TestWikiPage(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	_, err := client.Put(t.Context(), "wiki/home", "Welcome.")
	check(t, err)
	start(t, t.TempDir(), "wiki-page", "Cleo").end(t)
	ann := startPaused(t, directory, "wiki-page", "Ann")
	begun(t, directory, "edits.log")
	// The new page reaches the version that Ann has read.
	check(t, client.Delete(t.Context(), "wiki/home"))
	_, err = client.Put(t.Context(), "wiki/home", "Welcome.")
	check(t, err)
	bob := start(t, directory, "wiki-page", "Bob")
	bob.end(t)
	ann.release()
	ann.end(t)
	page, err := client.Get(t.Context(), "wiki/home")
	check(t, err)
	if page.Value != "Welcome. Bob was here." || !strings.Contains(ann.says(), "CONFLICT") {
		t.Fatal(page.Value, ann.says(), bob.says())
	}
}

func TestEachProgramIsShortAndSaysHowToRunIt(t *testing.T) {
	programs, err := filepath.Glob("*/main.go")
	check(t, err)
	for _, path := range programs {
		program, err := os.ReadFile(path)
		check(t, err)
		header, _, _ := bytes.Cut(program, []byte("package main"))
		if !bytes.Contains(header, []byte("go run .")) {
			t.Errorf("the comment at the top of %s does not say how to run it", path)
		}
		_, body, _ := strings.Cut(string(program), "\n)\n")
		count := 0
		for scanner := bufio.NewScanner(strings.NewReader(body)); scanner.Scan(); {
			if scanner.Text() != "" {
				count++
			}
		}
		longer := map[string]int{
			"charge-once": 27, "charge-once-http": 37, "last-seat": 27, "cron-once-postgres": 24, "outbox-postgres": 20,
			"checkout": 50, "charge-queue": 18, "one-leader": 17, "lead-safely": 22, "leader-postgres": 43, "live-settings": 22,
		}
		if count > max(15, longer[filepath.Dir(path)]) {
			t.Errorf("%s has %d lines", path, count)
		}
	}
}

// This test follows the first steps of the client's README in an empty directory, like a new user.
func TestTheFirstMinute(t *testing.T) {
	t.Parallel()
	readme, err := os.ReadFile("../README.md")
	check(t, err)
	module, err := filepath.Abs("..")
	check(t, err)
	block := func(language string) string {
		_, rest, _ := strings.Cut(string(readme), "\n```"+language+"\n")
		text, _, _ := strings.Cut(rest, "```")
		return strings.ReplaceAll(text, "/path/to/tenure/clients/go", module)
	}
	directory := t.TempDir()
	check(t, os.WriteFile(filepath.Join(directory, "main.go"), []byte(block("go")), 0o644))
	shell := exec.Command("sh", "-ec", block("sh")+"go run .")
	shell.Dir = directory
	shell.Env = append(os.Environ(), "GOPROXY=off")
	text, err := shell.CombinedOutput()
	if err != nil || !strings.HasSuffix(string(text), " receipt\n") {
		t.Fatalf("%v: %s", err, text)
	}
}
