package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

// client is a driver to run.
type client struct {
	Name        string
	Command     []string
	Directory   string // the command's working directory; "" is the current one
	Environment []string
	build       []string // commands that build the driver
}

// The clients of this repository. Their commands run in its root.
var ours = []client{
	{Name: "Python", Command: strings.Fields("target/conformance/python/bin/python clients/python/conformance.py"), build: []string{
		"python3 -m venv target/conformance/python",
		"target/conformance/python/bin/pip install --quiet --editable clients/python flask --constraint=clients/python/constraints.txt",
	}},
	{Name: "TypeScript", Command: strings.Fields("node clients/typescript/build/conformance.js"), build: []string{
		// Unlike `npm ci`, this keeps the packages that are installed already.
		"npm --prefix clients/typescript install --no-save --silent",
		"npm --prefix clients/typescript run --silent build",
	}},
	{Name: "Go", Command: strings.Fields("target/conformance/go"), build: []string{
		"go -C clients/go build -o ../../target/conformance/go ./cmd/conformance",
	}},
	{Name: "Rust", Command: strings.Fields("target/debug/examples/conformance"), build: []string{
		// Build the same packages as the other tests do, so that nothing is compiled twice.
		"cargo build --quiet --workspace --example conformance",
	}},
}

// ourClients returns the clients of this repository, for a run in the directory `tests`.
func ourClients(build bool) ([]client, error) {
	all := make([]client, len(ours))
	for i, c := range ours {
		c.Directory = ".."
		if _, err := os.Stat("../clients"); err != nil {
			return nil, errors.New("run this in the directory `tests` of the repository, or name a driver with -client")
		}
		for _, step := range c.build {
			if !build {
				break
			}
			words := strings.Fields(step)
			command := exec.Command(words[0], words[1:]...)
			command.Dir, command.Stdout, command.Stderr = c.Directory, os.Stderr, os.Stderr
			if err := command.Run(); err != nil {
				return nil, fmt.Errorf("the driver of %s is not built, `%s`: %w", c.Name, step, err)
			}
		}
		all[i] = c
	}
	return all, nil
}
