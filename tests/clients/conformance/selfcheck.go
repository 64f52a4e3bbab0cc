package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"tenure.dev/tests/harness/launch"
)

// bug is a typical client mistake, expressed as a patch to the Python client, which needs no
// compiler. The suite must detect it.
type bug struct {
	description, scenario string
	file, from, to        string
}

var bugs = []bug{
	{"a renewal counts from its response", "renewal-counts-from-its-sending",
		"_leases/lease.py", "lease.renewed(sent, ", "lease.renewed(now(), "},
	{"a change is sent again under a new id", "response-lost",
		"_transport/core.py", "yield ApiRequest(self.members[member] + path, content,",
		"yield ApiRequest(self.members[member] + path, json.dumps({**body, 'request': self.change_ids.request().meta} if 'request' in body else body).encode(),"},
	{"every refused piece counts as not enqueued", "bulk-response-not-kept",
		"_jobs/bulk.py", `return cause.outcome != "not_applied" or cause._follows_lost_try`, "return False"},
	{"a lost session is renewed", "lost-stays-lost",
		"_leases/lease.py", "while lease.needs_renewal():", "while True:"},
}

// selfcheck runs the scenario of each bug twice. It must fail with the bug, and pass without it.
func selfcheck(o options, all []scenario, only *regexp.Regexp) (passed, failed int, err error) {
	python, err := o.python()
	if err != nil {
		return 0, 0, err
	}
	var (
		mu    sync.Mutex
		group sync.WaitGroup
	)
	for _, b := range bugs {
		if !only.MatchString(b.scenario) {
			continue
		}
		directory, err := os.MkdirTemp("", "conformance-bug")
		if err != nil {
			return 0, 0, err
		}
		defer os.RemoveAll(directory)
		spoiled, err := b.plant(python, directory)
		if err != nil {
			return 0, 0, err
		}
		s := all[slices.IndexFunc(all, func(s scenario) bool { return s.Name == b.scenario })]
		group.Go(func() {
			var sound, broken error
			var both sync.WaitGroup
			both.Go(func() { sound = play(o.binary, python, s, launch.Timeout) })
			// Use a shorter time limit, because a planted bug may show as a wait that never ends.
			both.Go(func() { broken = play(o.binary, spoiled, s, 40*time.Second) })
			both.Wait()
			mu.Lock()
			defer mu.Unlock()
			switch {
			case sound != nil:
				fmt.Printf("FAIL %s\nrepeat: -selfcheck -only '^%s$'\n  it fails without the bug, too: %v\n", b.description, b.scenario, sound)
			case broken == nil:
				fmt.Printf("FAIL %s\nrepeat: -selfcheck -only '^%s$'\n  the bug is not noticed\n", b.description, b.scenario)
			default:
				fmt.Printf("found %s: %s, %v\n", b.description, b.scenario, strings.Split(broken.Error(), "\n")[0])
				passed++
				return
			}
			failed++
		})
	}
	group.Wait()
	return passed, failed, nil
}

// generatedBugs show without any fault. Each has the start of the finding that it must cause.
var generatedBugs = []struct {
	bug
	finding string
}{
	{bug{description: "a declared failure is not stored", file: "_once/work.py",
		from: `{"final": stored}`, to: `{"retryable": True}`},
		"promise 1: a stored step ran again"},
	{bug{description: "a replay loses its value", file: "_once/work.py",
		from: `return work.replay(replay["result"])`, to: "return Once(unconfirmed=True)"},
		"promise 1: two attempts saw different outcomes"},
	{bug{description: "every error means that nothing was done", file: "_once/work.py",
		from: "if did_nothing else", to: "if True else"},
		"promise 2: a step repeated against its policy"},
	{bug{description: "a snooze leaves the outcome unknown", file: "_once/work.py",
		from: "if did_nothing else", to: "if False else"},
		"promise 2: a step needs a decision"},
	{bug{description: "a failure uses no attempt", file: "_jobs/worker.py",
		from: "reports.NACK, reports.nack(error, job))", to: "*(reports.put_back(job) if 'ProviderError' in repr(type(error)) else (reports.NACK, reports.nack(error, job))))"},
		"promise 3"},
	{bug{description: "an undecided settle function lets the work run", file: "_once/settle.py",
		from: "if isinstance(decision, NotDone):", to: "if isinstance(decision, (NotDone, Undecided)):"},
		"promise 2: a handler went on although settle was undecided"},
	{bug{description: "a handler can swallow the error of a step", file: "_jobs/attempt.py",
		from: "return self._scope.error is not None", to: "return False"},
		"promise 4: a job is done"},
	{bug{description: "only an ack frees a slot", file: "_jobs/worker.py",
		from: "receiver.slots.free()", to: "pass"},
		"a worker has ended by itself"},
	{bug{description: "an ended attempt can still make changes", file: "_transport/context.py",
		from: "_ALWAYS_ALLOWED.fullmatch(path)", to: "True"},
		"promise 4: a handler made a change"},
	{bug{description: "a wait loses its value", file: "_jobs/steps.py",
		from: `outcome["state"] == "received"`, to: "False"},
		"promise 5: a handler and the senders disagree"},
	{bug{description: "a pending wait looks like a timeout", file: "_jobs/steps.py",
		from: `outcome["state"] == "pending"`, to: "False"},
		"promise 5: a wait or a sleep ended before its time"},
	{bug{description: "each attempt of a step has a new effect key", file: "_once/work.py",
		from: `granted["effect_key"]`, to: `granted["effect_key"] + str(granted["attempt"])`},
		"promise 6: a step was charged twice"},
	{bug{description: "the conflict of a repeat is stored as a failure", file: "_once/work.py",
		from: "doubt_in_repeat and attempt._is_after_unknown", to: "False"},
		"promise 6: a step was charged, but has failed"},
	{bug{description: "every failed attempt makes its job dead", file: "_jobs/attempt.py",
		from: "if error is self._fatal_error:", to: "if True:"},
		"promise 7: a job is dead although it had attempts left"},
	{bug{description: "a wait after a step makes its job dead", file: "_jobs/attempt.py",
		from: "if self._keyed_call:", to: "if self._keyed_call or self._has_stored_outcome:"},
		"promise 7: a job is dead although it had attempts left"},
	{bug{description: "a step may run anywhere", file: "_jobs/attempt.py",
		from: "self._refuse_if_misplaced(step)", to: "pass"},
		"promise 7: a job is done in spite of its mistake"},
	{bug{description: "a mistake counts as a rejection", file: "_jobs/reports.py",
		from: `body["mistake"] = True`, to: "pass"},
		"promise 8: a mistake has started a cleanup"},
	{bug{description: "a cleanup takes an unknown outcome for no effect", file: "_jobs/cleanup.py",
		from: `if reply["outcome"] == "no-effect":`, to: "if True:"},
		"promise 8: a cleanup has missed a charge"},
	{bug{description: "a worker has twice its slots", file: "_jobs/worker.py",
		from: "self._concurrency = concurrency", to: "self._concurrency = 2 * concurrency"},
		"promise 9"},
}

// selfcheckGenerated runs the same handlers without a bug, and then with each one.
func selfcheckGenerated(o options) (bool, error) {
	python, err := o.python()
	if err != nil {
		return false, err
	}

	p := generate(0, []string{noFault})
	if it := judgeTrial(o.binary, python, p); it.word == "FAIL" {
		return false, fmt.Errorf("the handlers fail without a bug: %s", it.details)
	}

	failed := 0
	for _, b := range generatedBugs {
		directory, err := os.MkdirTemp("", "conformance-bug")
		if err != nil {
			return false, err
		}
		defer os.RemoveAll(directory)
		spoiled, err := b.plant(python, directory)
		if err != nil {
			return false, err
		}

		result, err := runTrial(o.binary, spoiled, p)
		if err != nil && strings.HasPrefix(err.Error(), b.finding) {
			fmt.Printf("found %s: %s\n", b.description, b.finding)
			continue
		}
		if err != nil {
			return false, fmt.Errorf("%s: %w", b.description, err)
		}

		groups := result.findings()
		at := slices.IndexFunc(groups, func(g findingGroup) bool { return strings.HasPrefix(g.String(), b.finding) })
		if at >= 0 {
			fmt.Printf("found %s: %s\n", b.description, groups[at])
		} else {
			fmt.Printf("FAIL %s\nrepeat: -generate -selfcheck\n  wanted %q, got %v\n", b.description, b.finding, groups)
			failed++
		}
	}
	fmt.Printf("%d passed, %d failed\n", len(generatedBugs)-failed, failed)
	return failed == 0, nil
}

// expectedBug is a bug with a part of the error that it must cause.
type expectedBug struct {
	bug
	finding string
}

// replicaBugs show after forced releases.
var replicaBugs = []expectedBug{
	{bug{description: "a write does not require its lock", file: "_leases/fence.py",
		from: "[*named, *enclosing]", to: "[*named]"},
		"a stale write was accepted"},
	{bug{description: "a campaign ends at its first loss", file: "_leases/campaign.py",
		from: "if release is Release.LOST:", to: "if False:"},
		"has ended by itself"},
	{bug{description: "a campaign does not wait for its old work", file: "_leases/campaign.py",
		from: "if term.lost and not has_cancelled:", to: "if term.lost and (task.cancel() or True): return Outcome()\n                if False:"},
		"two terms overlap"},
	{bug{description: "a campaign hangs after a loss", file: "_leases/campaign.py",
		from: "if release is Release.LOST:", to: "if release is Release.LOST and not (yield Pause(600)):"},
		"do not form a queue"},
}

// discoveryBugs show in a deployment at the same address, or after an outage of the network.
var discoveryBugs = []expectedBug{
	{bug{description: "a deregistration does not name its owner", file: "_primitives/registry.py",
		from: `{**self._name(), "owner_id": self._body["owner_id"]}`, to: "self._name()"},
		"has deregistered its successor"},
	{bug{description: "a follower trusts an empty list after an outage", file: "_primitives/registry.py",
		from: "RETURN_GRACE = 5.0", to: "RETURN_GRACE = 0.0"},
		"list was empty"},
}

// selfcheck runs the application with each bug.
func (m fleetMode[A]) selfcheck(o options) (bool, error) {
	python, err := o.python()
	if err != nil {
		return false, err
	}
	faults, err := m.chooseFaults(m.bugFaults)
	if err != nil {
		return false, err
	}

	failed := 0
	for _, b := range m.bugs {
		directory, err := os.MkdirTemp("", "conformance-bug")
		if err != nil {
			return false, err
		}
		defer os.RemoveAll(directory)
		spoiled, err := b.plant(python, directory)
		if err != nil {
			return false, err
		}

		// Use a shorter time limit, because a planted bug may show as a wait that never ends.
		result, err := m.runClient(o.binary, spoiled, faults, 20*time.Second)
		findings := append(result.unsure, err)
		if at := slices.IndexFunc(findings, b.isFoundBy); at >= 0 {
			fmt.Printf("found %s: %s\n", b.description, firstLine(findings[at]))
		} else {
			fmt.Printf("FAIL %s\nrepeat: %s -selfcheck\n  wanted %q, got %v\n", b.description, m.flag, b.finding, findings)
			failed++
		}
	}
	fmt.Printf("%d passed, %d failed\n", len(m.bugs)-failed, failed)
	return failed == 0, nil
}

func (b expectedBug) isFoundBy(err error) bool {
	return strings.Contains(firstLine(err), b.finding)
}

func firstLine(err error) string {
	line, _, _ := strings.Cut(fmt.Sprint(err), "\n")
	return line
}

func (o options) python() (client, error) {
	at := slices.IndexFunc(o.clients, func(c client) bool { return c.Name == "Python" })
	if at < 0 {
		return client{}, errors.New("-selfcheck changes a copy of the Python client, which is not among the clients")
	}
	return o.clients[at], nil
}

// plant copies the package into a directory, adds the bug, and returns a client that uses the copy.
func (b bug) plant(python client, directory string) (client, error) {
	driver := filepath.Join(python.Directory, python.Command[len(python.Command)-1])
	if err := os.CopyFS(directory, os.DirFS(filepath.Join(filepath.Dir(driver), "src"))); err != nil {
		return client{}, err
	}

	file := filepath.Join(directory, "tenure", b.file)
	text, err := os.ReadFile(file)
	if err != nil {
		return client{}, err
	}
	if strings.Count(string(text), b.from) != 1 {
		return client{}, fmt.Errorf("%s must contain %q once: update the bug `%s`", b.file, b.from, b.description)
	}

	python.Environment = []string{"PYTHONPATH=" + directory}
	return python, os.WriteFile(file, []byte(strings.Replace(string(text), b.from, b.to, 1)), 0o644)
}
