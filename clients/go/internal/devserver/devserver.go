// Package devserver starts servers for tests, and connects package tenuretest with the client.
package devserver

import (
	"bufio"
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// timeout is generous: its only purpose is to kill a server that hangs.
const timeout = time.Minute

// Default is set while a test server runs. All clients send their calls to that server, even if
// they were created before the test.
var Default atomic.Pointer[Target]

// Target is where clients send their calls.
type Target struct {
	Client  any      // a *tenure.Client, or nil while tests run in parallel and have no default
	Servers []string // the addresses of the running test servers
	Allowed []string // other addresses that their tests allow
	// Fail fails the test of a server. For any other address, it fails all running tests.
	Fail func(server, message string)
}

// TestEndpoints is the variable that redirects the clients of child processes. It lists the default
// server, and then the allowed endpoints.
const TestEndpoints = "_TENURE_TEST_ENDPOINTS"

// Address returns an endpoint as host:port.
func Address(endpoint string) string {
	endpoint = strings.TrimSuffix(strings.TrimSpace(endpoint), "/")
	return endpoint[strings.LastIndexByte(endpoint, '/')+1:]
}

// Allows reports whether all endpoints are among the allowed addresses.
func Allows(allowed, endpoints []string) bool {
	return !slices.ContainsFunc(endpoints, func(one string) bool { return !slices.Contains(allowed, Address(one)) })
}

// IsSetting reports whether an entry of the environment configures a server or a client.
func IsSetting(entry string) bool {
	return strings.HasPrefix(entry, "TENURE_") && !strings.HasPrefix(entry, "TENURE_BINARY=")
}

// Start starts an empty server, and returns when it is ready. The server exits with this process at
// the latest, because its stdin is closed then.
func Start(binary string, flags ...string) (address string, stop func(), err error) {
	server := exec.Command(binary, append([]string{"serve", "--dev", "--listen", "127.0.0.1:0", "--stop-on-eof"}, flags...)...)
	server.Env = slices.DeleteFunc(os.Environ(), IsSetting)
	var log bytes.Buffer
	server.Stderr = &log
	input, err := server.StdinPipe()
	if err != nil {
		return "", nil, err
	}
	output, err := server.StdoutPipe()
	if err == nil {
		err = server.Start()
	}
	if err != nil {
		return "", nil, fmt.Errorf("%w: put the program tenure on PATH, or set TENURE_BINARY to its path", err)
	}
	watchdog := func() *time.Timer { return time.AfterFunc(timeout, func() { server.Process.Kill() }) }
	stop = func() {
		defer watchdog().Stop()
		input.Close()
		server.Wait()
	}
	defer watchdog().Stop()
	line, err := bufio.NewReader(output).ReadString('\n')
	if err != nil {
		stop()
		return "", nil, fmt.Errorf("%s serve --dev did not start (%v):\n%s", binary, server.ProcessState, &log)
	}
	return strings.TrimSpace(line), stop, nil
}

// Crash names a step whose next run must end as if its worker had died.
type Crash struct{ Server, Step string }

// Crashes has a key for each Crash that a test has asked for, until it happens.
var Crashes sync.Map
