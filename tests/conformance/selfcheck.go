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

	"tenure.dev/tests/launch"
)

// bug is a typical client mistake, expressed as a patch to the Python client, which needs no
// compiler. The suite must detect it.
type bug struct {
	description, scenario string
	file, from, to        string
}

var bugs = []bug{
	{"a renewal counts from its response", "renewal-counts-from-its-sending",
		"_core.py", "lease.renewed(sent, ", "lease.renewed(now(), "},
	{"a change is sent again under a new id", "response-lost",
		"_core.py", "yield ApiRequest(self.members[member] + path, content,",
		"yield ApiRequest(self.members[member] + path, json.dumps({**body, 'request': self.change_ids.request().meta} if 'request' in body else body).encode(),"},
	{"a lost session is renewed", "lost-stays-lost",
		"_core.py", "while lease.needs_renewal():", "while True:"},
}

// selfcheck runs the scenario of each bug twice. It must fail with the bug, and pass without it.
func selfcheck(o options, all []scenario, only *regexp.Regexp) (passed, failed int, err error) {
	at := slices.IndexFunc(o.clients, func(c client) bool { return c.Name == "Python" })
	if at < 0 {
		return 0, 0, errors.New("-selfcheck changes a copy of the Python client, which is not among the clients")
	}
	python := o.clients[at]
	driver := filepath.Join(python.Directory, python.Command[len(python.Command)-1])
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
		if err := b.plant(filepath.Dir(driver), directory); err != nil {
			return 0, 0, err
		}
		spoiled := python
		spoiled.Environment = []string{"PYTHONPATH=" + directory}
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

// plant copies the package into a directory, and adds the bug.
func (b bug) plant(client, directory string) error {
	if err := os.CopyFS(directory, os.DirFS(filepath.Join(client, "src"))); err != nil {
		return err
	}
	file := filepath.Join(directory, "tenure", b.file)
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	if strings.Count(string(text), b.from) != 1 {
		return fmt.Errorf("%s must contain %q once: update the bug `%s`", b.file, b.from, b.description)
	}
	return os.WriteFile(file, []byte(strings.Replace(string(text), b.from, b.to, 1)), 0o644)
}
