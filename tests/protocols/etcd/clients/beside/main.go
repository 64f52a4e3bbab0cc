// Command beside starts a server, runs a test suite against it, and returns the exit code of the
// suite.
//
//	beside [-tls] [-users] [-members 3] [-lag 30ms] [-port 2379] COMMAND ARGUMENT...
//
// SUBJECT_CMD starts a member (see package launch). The suite gets the variables of etcdctl:
// ETCDCTL_ENDPOINTS, with -tls also ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY, and with -users
// also ETCDCTL_USER and ETCDCTL_PASSWORD, for root.
//
// -lag delays the messages between members. Use it after changing a suite: a test that expects
// every member to have the last write then fails often, and not once in a hundred runs.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"

	"tenure.dev/tests/protocols/etcd/clients/members"
)

func main() {
	tls := flag.Bool("tls", false, "use TLS with client certificates")
	users := flag.Bool("users", false, "turn access control on")
	count := flag.Int("members", 1, "number of members")
	lag := flag.Duration("lag", 0, "longest delay of a message between members")
	port := flag.Int("port", 0, "client port of the first member, for suites with a fixed port; 0: any free port")
	limit := flag.Duration("limit", 10*time.Minute, "time limit of the suite")
	flag.Parse()
	code, err := run(members.Options{Command: os.Getenv("SUBJECT_CMD"), Count: *count, TLS: *tls, Users: *users, Port: *port, Lag: *lag}, *limit, flag.Args())
	if err != nil {
		fmt.Fprintln(os.Stderr, "beside:", err)
		code = 2
	}
	os.Exit(code)
}

func run(options members.Options, limit time.Duration, command []string) (int, error) {
	if len(command) == 0 {
		return 2, errors.New("set the command to run")
	}
	var err error
	if options.Directory, err = os.MkdirTemp("", "beside"); err != nil {
		return 2, err
	}
	defer os.RemoveAll(options.Directory)
	cluster, err := members.Start(options)
	if err != nil {
		return 2, err
	}
	defer cluster.Close()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	suite := exec.CommandContext(ctx, command[0], command[1:]...)
	suite.Stdin, suite.Stdout, suite.Stderr = os.Stdin, os.Stdout, os.Stderr
	suite.Env = append(os.Environ(), cluster.Environment()...)
	suite.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	err = suite.Run()
	if ctx.Err() != nil {
		return 2, fmt.Errorf("%s did not end in time: %w", command[0], ctx.Err())
	}
	if ended := new(exec.ExitError); errors.As(err, &ended) {
		fmt.Print(cluster.Output())
		return max(ended.ExitCode(), 1), nil
	}
	return 0, err
}
