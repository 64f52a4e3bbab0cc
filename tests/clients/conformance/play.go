package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/google/uuid"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/harness/proxy"
)

// starting limits how many scenarios start their processes at once. Startup takes most of a
// scenario's CPU time, and must not delay the clients of running scenarios.
var starting = make(chan struct{}, runtime.NumCPU())

// reference is `$name.field.0`.
var reference = regexp.MustCompile(`\$\w+(\.\w+)*`)

// errUnsupported means that the client does not have a call.
var errUnsupported = errors.New("the client lacks it")

// stage is the environment of one scenario: members, proxies and a driver that no other scenario
// uses.
type stage struct {
	directory string
	client    client
	cluster   *cluster
	provider  *provider
	proxies   []*proxy.Proxy
	scheme    string // the URL scheme of the addresses that the client gets
	driver    *driver
	// The limit of every wait.
	patience time.Duration
	// The results of calls and when they ended, by name.
	results map[string]any
	ended   map[string]time.Time
	open    map[string][]<-chan outcome
	// Set if the client does not support one of the scenario's calls.
	lacks atomic.Bool
	// Closed when the scenario has ended.
	over chan struct{}
}

// outcome is the response of a member or of the driver.
type outcome struct {
	reply
	err error // no response was received
}

// play runs a scenario with a client. The error names the failed step.
func play(binary string, client client, s scenario, patience time.Duration) error {
	starting <- struct{}{}
	started := sync.OnceFunc(func() { <-starting })
	defer started()
	directory, err := os.MkdirTemp("", "conformance")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	st := &stage{directory: directory, client: client, patience: patience, results: map[string]any{}, ended: map[string]time.Time{}, open: map[string][]<-chan outcome{}}
	if st.cluster, err = startCluster(binary, directory, s); err != nil {
		return err
	}
	defer st.cluster.stop()
	st.over = make(chan struct{})
	defer close(st.over)
	st.provider = newProvider()
	payments := httptest.NewServer(st.provider)
	defer payments.Close()
	st.results["provider"] = payments.URL
	if s.Guarded {
		st.scheme, st.client.Environment = "https://", append(st.cluster.login, client.Environment...)
	}
	for i := range max(s.Proxies, s.Members, 1) {
		member := st.cluster.members[i%len(st.cluster.members)]
		p, err := proxy.Start(member.Addr())
		if err != nil {
			return err
		}
		defer p.Close()
		st.proxies = append(st.proxies, p)
	}
	defer func() {
		if st.driver != nil {
			st.driver.kill()
		}
	}()
	if err := st.drive("start"); err != nil {
		return err
	}
	started()
	for i := range s.Steps {
		if err := st.do(&s.Steps[i]); err != nil {
			if !errors.Is(err, errUnsupported) {
				err = fmt.Errorf("step %d, %s: %w", i+1, &s.Steps[i], err)
				if words := st.driver.lastWords(); words != "" {
					err = fmt.Errorf("%w\nthe driver's last words:\n%s", err, words)
				}
				err = fmt.Errorf("%w\n%s", err, st.cluster.members.Output())
			}
			return err
		}
	}
	return nil
}

func (st *stage) do(s *step) error {
	for path, wanted := range s.If {
		if fits(wanted, st.fill(path)) != nil {
			return nil
		}
	}
	switch {
	case s.Net != "":
		for i, p := range st.proxies {
			// The proxy of a killed member stays closed.
			if (s.Proxy == nil || *s.Proxy == i) && st.cluster.members[i%len(st.cluster.members)].Alive() {
				if err := setNetwork(p, s.Net); err != nil {
					return err
				}
			}
		}
		return nil
	case s.Driver != "":
		return st.drive(s.Driver)
	case s.Member != "":
		return st.member(s)
	case s.Cut != "":
		return os.Truncate(st.fill(s.Cut).(string), s.Bytes)
	case s.Renew != "":
		return st.keepAlive(plain(st.fill(s.Renew)))
	case s.WaitMS != 0:
		from := time.Now()
		if s.Since != "" {
			from = st.ended[s.Since]
		}
		time.Sleep(time.Until(from.Add(time.Duration(s.WaitMS) * time.Millisecond)))
		return nil
	}
	return st.talk(s)
}

func (st *stage) drive(verb string) (err error) {
	switch verb {
	case "start":
		var endpoints []string
		for _, p := range st.proxies {
			endpoints = append(endpoints, st.scheme+p.Addr())
		}
		if st.driver, err = startDriver(st.client, endpoints); err != nil {
			return err
		}
		return st.driver.ready()
	case "kill":
		st.driver.kill()
		return nil
	case "freeze":
		return st.driver.signal(syscall.SIGSTOP)
	case "continue":
		return st.driver.signal(syscall.SIGCONT)
	}
	return fmt.Errorf("the driver cannot %q: say `start`, `kill`, `freeze` or `continue`", verb)
}

// member runs a step that kills, freezes or otherwise acts on a member. `as` stores the member's
// number, for `$NAME`.
func (st *stage) member(s *step) error {
	verb, target, _ := strings.Cut(st.fill(s.Member).(string), " ")
	i, err := strconv.Atoi(target)
	if target == "leader" {
		i, err = st.cluster.leader()
	}
	if err == nil && i >= len(st.cluster.members) {
		err = fmt.Errorf("there are %d, from 0", len(st.cluster.members))
	}
	if err != nil {
		return fmt.Errorf("no member is %q: %w", target, err)
	}
	if s.As != "" {
		st.results[s.As] = json.Number(strconv.Itoa(i))
	}
	for d, p := range st.proxies {
		if d%len(st.cluster.members) == i && verb == "kill" {
			p.Close()
		}
	}
	if err := st.cluster.do(verb, i); err != nil {
		return err
	}
	for d, p := range st.proxies {
		if d%len(st.cluster.members) == i && verb == "start" {
			if err := p.Listen(); err != nil {
				return err
			}
		}
	}
	return nil
}

// keepAlive renews a session of the client at the first member, for the rest of the scenario. The
// session then never expires, so a scenario can tell whether the client ends it without measuring
// time.
func (st *stage) keepAlive(id string) error {
	body := fmt.Appendf(nil, `{"sessions": [{"id": %q}]}`, id)
	renew := func() (response, error) {
		return st.cluster.send(st.cluster.members[0], "POST", "/v1/sessions:renew", body, "")
	}

	got, err := renew()
	if err != nil {
		return err
	}
	if got.status != http.StatusOK {
		return fmt.Errorf("the session was not renewed: %s", got.body)
	}

	go func() {
		for {
			select {
			case <-st.over:
				return
			case <-time.After(500 * time.Millisecond):
				renew()
			}
		}
	}()
	return nil
}

// talk makes calls or waits for their responses, and checks the results.
func (st *stage) talk(s *step) error {
	limit := st.patience
	if s.LatencyMS != 0 {
		limit = min(limit, launch.Limit(time.Duration(s.LatencyMS)*time.Millisecond))
	}
	began := time.Now()
	deadline, name := began.Add(limit), s.As
	for {
		waiting := st.open[s.Await]
		if s.Await != "" {
			if waiting == nil {
				return fmt.Errorf("no call named %q is open", s.Await)
			}
			delete(st.open, s.Await)
			name = s.Await
		} else {
			for index := range max(s.Times, 1) {
				st.results["index"] = index
				one, err := st.begin(s)
				if err != nil {
					return err
				}
				waiting = append(waiting, one)
			}
		}
		if s.Later != "" {
			st.open[s.Later] = waiting
			if s.Call != "" {
				// Wait until the driver has read the call, so that the next step cannot overtake
				// it.
				return st.driver.ready()
			}
			return nil
		}
		err := st.checkResults(s, name, waiting, time.After(time.Until(deadline)))
		if st.lacks.Load() {
			return errUnsupported
		}
		if err == nil {
			return nil
		}
		if st.driver.hasFailed() {
			return errors.New("the driver has ended by itself")
		}
		if !s.Until {
			return err
		}
		if time.Until(deadline) < 100*time.Millisecond {
			return fmt.Errorf("after %v still: %w", limit, err)
		}
		time.Sleep(min(s.pollPause(time.Since(began)), time.Until(deadline)/2))
	}
}

// pollPause is the time between two tries of a step with `until`. Polls cost a member more CPU time
// than the client's calls, so they slow down. A step with a name stays exact, for `since`.
func (s *step) pollPause(waited time.Duration) time.Duration {
	const shortest, longest = 20 * time.Millisecond, 250 * time.Millisecond
	if s.Ask == "" || s.As != "" {
		return shortest
	}
	return min(max(waited/8, shortest), longest)
}

func (st *stage) begin(s *step) (<-chan outcome, error) {
	waiting := make(chan outcome, 1)
	if s.Ask == "provider" {
		waiting <- read(st.provider.ledger(), nil)
		return waiting, nil
	}
	if s.Ask != "" {
		method, path, _ := strings.Cut(st.fill(s.Ask).(string), " ")
		var body []byte
		id := ""
		if s.Body != nil {
			body, id = []byte(show(st.fill(s.Body))), cmp.Or(s.ID, uuid.NewString())
		}
		go func() { waiting <- read(st.cluster.ask(method, path, body, id)) }()
		return waiting, nil
	}
	call := map[string]any{"call": s.Call}
	if s.On != "" {
		call["on"] = s.On
	}
	if s.As != "" {
		call["as"] = s.As
	}
	args := st.fill(s.Args).(map[string]any)
	if args == nil {
		args = map[string]any{}
	}
	call["args"] = args
	replies, err := st.driver.call(call)
	if err != nil {
		return nil, err
	}
	go func() {
		reply, ok := <-replies
		if !ok {
			waiting <- outcome{err: errors.New("the driver ended without a response")}
			return
		}
		if fits(map[string]any{"kind": "unsupported"}, reply.Error) == nil {
			st.lacks.Store(true)
		}
		waiting <- outcome{reply: reply}
	}()
	return waiting, nil
}

// read converts an HTTP API response to the format of a driver's reply.
func read(got response, err error) outcome {
	if err != nil {
		return outcome{err: err}
	}
	var body any
	decoder := json.NewDecoder(bytes.NewReader(got.body))
	decoder.UseNumber()
	if err := decoder.Decode(&body); err != nil {
		return outcome{err: fmt.Errorf("status %d, no JSON: %s", got.status, got.body)}
	}
	if got.status >= 400 {
		return outcome{reply: reply{Error: body}}
	}
	return outcome{reply: reply{OK: body}}
}

func (st *stage) checkResults(s *step, name string, waiting []<-chan outcome, late <-chan time.Time) error {
	for _, one := range waiting {
		var got outcome
		select {
		case got = <-one:
		case <-late:
			return errors.New("no response in time")
		}
		if got.err != nil {
			return got.err
		}
		switch {
		case s.Fails != nil && got.Error == nil:
			return fmt.Errorf("wanted the error %s, got the response %s", show(s.Fails), excerpt(got.OK))
		case s.Fails != nil:
			if err := fits(st.fill(s.Fails), got.Error); err != nil {
				return fmt.Errorf("%w, in the error %s", err, excerpt(got.Error))
			}
		case got.Error != nil:
			return fmt.Errorf("the error %s", excerpt(got.Error))
		case s.Gives != nil:
			if err := fits(st.fill(s.Gives), got.OK); err != nil {
				return fmt.Errorf("%w, in the response %s", err, excerpt(got.OK))
			}
		}
		if name != "" {
			st.results[name], st.ended[name] = got.OK, time.Now()
			if got.Error != nil {
				st.results[name] = got.Error
			}
		}
	}
	return nil
}

// fill replaces `$name.field.0` by this part of the named result, and `$directory` by a directory
// of this scenario. A number stays a number, unless it is part of a longer text.
func (st *stage) fill(value any) any {
	switch value := value.(type) {
	case map[string]any:
		if value == nil {
			return value
		}
		filled := map[string]any{}
		for name, inner := range value {
			filled[name] = st.fill(inner)
		}
		return filled
	case []any:
		filled := make([]any, len(value))
		for i, inner := range value {
			filled[i] = st.fill(inner)
		}
		return filled
	case string:
		if value != "" && reference.FindString(value) == value {
			if number, ok := st.resolve(value).(json.Number); ok {
				return number
			}
		}
		return reference.ReplaceAllStringFunc(value, func(path string) string { return plain(st.resolve(path)) })
	}
	return value
}

func (st *stage) resolve(path string) any {
	if path == "$directory" {
		return st.directory
	}
	if path == "$large" {
		return strings.Repeat("x", 600<<10)
	}
	names := strings.Split(path[1:], ".")
	found := st.results[names[0]]
	for _, name := range names[1:] {
		switch inner := found.(type) {
		case map[string]any:
			found = inner[name]
		case []any:
			if i, err := strconv.Atoi(name); err == nil && i < len(inner) {
				found = inner[i]
			}
		}
	}
	return found
}
