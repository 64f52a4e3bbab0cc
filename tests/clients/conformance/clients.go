package main

import (
	"errors"
	"os"
	"strings"
)

// client is a driver to run.
type client struct {
	Name        string
	Command     []string
	Directory   string // the command's working directory; "" is the current one
	Environment []string
}

// The clients of this repository, as `cargo xtask own-clients/conformance` builds them.
var ours = []client{
	{Name: "Python", Directory: "..", Command: strings.Fields("target/tools/python/bin/python clients/python/conformance.py")},
	// Extra authorities make Node.js parse all certificates at startup, which doubles its CPU time.
	{Name: "TypeScript", Directory: "..", Command: strings.Fields("node clients/typescript/build/conformance.js"),
		Environment: []string{"NODE_EXTRA_CA_CERTS="}},
	{Name: "Go", Directory: "..", Command: strings.Fields("target/etcd/go-conformance")},
	{Name: "Rust", Directory: "..", Command: strings.Fields("target/debug/examples/conformance")},
}

// ourClients returns the clients of this repository, for a run in the directory `tests`.
func ourClients() ([]client, error) {
	if _, err := os.Stat("../clients"); err != nil {
		return nil, errors.New("run this in the directory `tests` of the repository, or name a driver with -client")
	}
	return ours, nil
}
