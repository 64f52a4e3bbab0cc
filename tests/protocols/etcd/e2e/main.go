// Runs etcd's own end-to-end tests, package common, with a program that accepts the flags of etcd.
//
// These tests start, stop and kill real members, and call them with the real etcdctl. They use
// fixed ports, so each runs in its own network namespace, which requires root. Several run in
// parallel. exceptions.go lists the tests that may fail.
//
// `cargo xtask e2e` builds and runs it. To check a test on the real etcd, run this command in its
// directory, with -etcd and -only.
package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const pkg = "go.etcd.io/etcd/tests/v3/common"

// sample is the selection for every test run: one test of each kind of call, about two minutes in
// total.
var sample = []string{
	"TestAlarmlistOnMemberRestart", "TestCompact", "TestDefragOnline", "TestEndpointHashKV", "TestEndpointHealth",
	"TestEndpointStatus", "TestKVPut", "TestKVGet", "TestKVDelete", "TestLeaseGrantTimeToLive", "TestLeaseGrantKeepAliveOnce",
	"TestMemberList", "TestStatus", "TestTxnSucc", "TestVerifyHashKVAfterTwoCompactsOnTombstone", "TestWaitLeader", "TestWatch",
}

type settings struct {
	binary, directory, bins string
	minimal                 bool
}

type outcome struct {
	name, log string
	passed    []string
	skipped   int
	// failed contains only leaves, because a test with subtests fails with them.
	failed []string
	took   time.Duration
}

func main() {
	etcd := flag.String("etcd", os.Getenv("ETCD"), "program to test: the path of etcd, or of a program that accepts its flags (env ETCD)")
	tools := flag.String("tools", os.Getenv("ETCD_TOOLS"), "directory with the real etcdctl and etcdutl (env ETCD_TOOLS)")
	only := flag.String("only", "", "run only the tests whose name matches")
	isSample := flag.Bool("sample", false, "run the fixed sample")
	minimal := flag.Bool("minimal", false, "skip clusters whose members create their own certificates")
	jobs := flag.Int("jobs", 3, "number of parallel tests")
	keep := flag.String("logs", "", "directory for the output of each test [default: a new one, which is deleted if all tests pass]")
	flag.Parse()
	code, err := run(*etcd, *tools, *only, *keep, *isSample, *minimal, *jobs)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

func run(etcd, tools, only, keep string, isSample, minimal bool, jobs int) (int, error) {
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	wanted, err := regexp.Compile(only)
	if err != nil {
		return 0, fmt.Errorf("-only: %w", err)
	}
	scratch, err := os.MkdirTemp("", "etcd-e2e-")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(scratch)
	s, err := prepare(scratch, etcd, tools, minimal)
	if err != nil {
		return 0, err
	}
	isTemporary := keep == ""
	if isTemporary {
		if keep, err = os.MkdirTemp("", "etcd-e2e-logs-"); err != nil {
			return 0, err
		}
	} else if err := os.MkdirAll(keep, 0o755); err != nil {
		return 0, err
	}
	listed, err := exec.Command(s.binary, "-test.list", ".").Output()
	if err != nil {
		return 0, fmt.Errorf("listing the tests: %w", err)
	}
	var names []string
	for name := range strings.Lines(string(listed)) {
		name = strings.TrimSpace(name)
		if strings.HasPrefix(name, "Test") && wanted.MatchString(name) && (!isSample || slices.Contains(sample, name)) {
			names = append(names, name)
		}
	}
	var outcomes []outcome
	for o := range all(ctx, s, names, keep, jobs) {
		outcomes = append(outcomes, o)
	}
	passed, failed, skipped := 0, 0, 0
	unknown, err := unknownFlags(filepath.Join(s.bins, "etcd"))
	switch {
	case err != nil:
		return 1, err
	case len(unknown) > 0:
		failed++
		fmt.Printf("FAIL the help names every flag of etcd\nrepeat: -only '^$'\n  missing: %s\n", strings.Join(unknown, ", "))
	default:
		passed++
	}
	for _, o := range outcomes {
		excused := 0
		for _, name := range o.failed {
			if reason := excuse(name); reason != "" {
				excused++
				continue
			}
			failed++
			fmt.Printf("FAIL %s\nrepeat: -only '^%s$'\n  log: %s\n", name, o.name, o.log)
		}
		for _, name := range o.passed {
			if reason := excuse(name); reason != "" {
				fmt.Printf("note: %s passes: remove it from the exceptions (%s)\n", name, reason)
			}
		}
		passed += len(o.passed)
		skipped += o.skipped + excused
		fmt.Printf("%-50s %3d passed, %d failed, %d exceptions in %.0f s\n", o.name, len(o.passed), len(o.failed)-excused, excused, o.took.Seconds())
	}
	if ctx.Err() != nil {
		return 1, errors.New("interrupted")
	}
	if isTemporary && failed == 0 {
		os.RemoveAll(keep)
	}
	fmt.Printf("%d passed, %d failed, %d skipped\n", passed, failed, skipped)
	if failed > 0 || passed == 0 {
		return 1, nil
	}
	return 0, nil
}

// prepare builds the tests, and creates a directory with the three programs under the names that
// the tests use.
func prepare(scratch, etcd, tools string, minimal bool) (settings, error) {
	if etcd == "" || tools == "" {
		return settings{}, errors.New("set -etcd to the program to test, and -tools to the directory with etcdctl and etcdutl")
	}
	tools, err := filepath.Abs(tools)
	if err != nil {
		return settings{}, err
	}
	// Keep the test binary in the tools directory, so that the next run need not link it again.
	s := settings{binary: filepath.Join(tools, "common.test"), bins: filepath.Join(scratch, "bin"), minimal: minimal}
	build := exec.Command("go", "test", "-c", "-tags", "e2e", "-o", s.binary, pkg)
	build.Stderr = os.Stderr
	if err := build.Run(); err != nil {
		return s, fmt.Errorf("building %s: %w", pkg, err)
	}
	directory, err := exec.Command("go", "list", "-tags", "e2e", "-test", "-f", "{{.Dir}}", pkg).Output()
	if err != nil {
		return s, fmt.Errorf("finding %s: %w", pkg, err)
	}
	theirs, _, _ := strings.Cut(string(directory), "\n")
	if s.directory, err = privateFixtures(scratch, theirs); err != nil {
		return s, err
	}
	if err := os.Mkdir(s.bins, 0o755); err != nil {
		return s, err
	}
	program := filepath.Join(s.bins, "program")
	if err := os.Mkdir(program, 0o755); err != nil {
		return s, err
	}
	for name, path := range map[string]string{
		"program/etcd": etcd, "etcdctl": filepath.Join(tools, "etcdctl"), "etcdutl": filepath.Join(tools, "etcdutl"),
	} {
		path, err := filepath.Abs(path)
		if err == nil {
			_, err = os.Stat(path)
		}
		if err == nil {
			err = os.Symlink(path, filepath.Join(s.bins, name))
		}
		if err != nil {
			return s, err
		}
	}
	// etcd's tests pass only etcd's environment variables to a member, so the start script contains
	// the cluster secret.
	script := fmt.Sprintf(starter, os.Getenv("TENURE_CLUSTER_SECRET"), program)
	return s, os.WriteFile(filepath.Join(s.bins, "etcd"), []byte(script), 0o755)
}

// privateFixtures copies the certificates next to a package, and returns the directory in which to
// run it. In the module, everyone can read the keys, and a member refuses such keys.
func privateFixtures(scratch, theirs string) (string, error) {
	directory, fixtures := filepath.Join(scratch, "tests", "common"), filepath.Join(scratch, "tests", "fixtures")
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return "", err
	}
	if err := os.CopyFS(fixtures, os.DirFS(filepath.Join(theirs, "..", "fixtures"))); err != nil {
		return "", err
	}
	keys, err := filepath.Glob(filepath.Join(fixtures, "*key*"))
	for _, key := range keys {
		if err == nil {
			err = os.Chmod(key, 0o600)
		}
	}
	return directory, err
}

// starter is the script that the tests start as etcd. With --peer-auto-tls, etcd accepts any
// member, but ours also require a secret.
const starter = `#!/bin/sh
case " $* " in *" --peer-auto-tls"*) export TENURE_CLUSTER_SECRET='%s' ;; esac
exec '%s/etcd' "$@"
`

// all runs tests in parallel, and returns each outcome at once.
func all(ctx context.Context, s settings, names []string, logs string, jobs int) <-chan outcome {
	next, done := make(chan string), make(chan outcome)
	go func() {
		defer close(next)
		for _, name := range names {
			select {
			case next <- name:
			case <-ctx.Done():
				return
			}
		}
	}()
	var workers sync.WaitGroup
	for range max(jobs, 1) {
		workers.Go(func() {
			for name := range next {
				done <- one(ctx, s, name, filepath.Join(logs, name+".log"))
			}
		})
	}
	go func() {
		workers.Wait()
		close(done)
	}()
	return done
}

var verdict = regexp.MustCompile(`^\s*--- (PASS|FAIL|SKIP): (\S+)`)

func one(ctx context.Context, s settings, name, log string) outcome {
	began := time.Now()
	o := outcome{name: name, log: log}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Minute)
	defer cancel()
	// The test is the first process of its namespace, so all members end with it. Its time
	// limits are tight, and we cannot change them, so it gets the processors before other programs.
	cmd := exec.CommandContext(ctx, "sh", "-c", `ip link set lo up && exec nice -n -15 "$@"`, "sh", s.binary, "-bin-dir", s.bins, "-test.v",
		"-test.timeout", "19m", "-test.run", "^"+name+"$")
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWPID, Pdeathsig: syscall.SIGKILL}
	cmd.Dir = s.directory
	cmd.Env = append(os.Environ(), fmt.Sprintf("E2E_TEST_MINIMAL=%t", s.minimal))
	out, err := os.Create(log)
	if err != nil {
		o.failed = []string{name}
		return o
	}
	defer out.Close()
	var text bytes.Buffer
	cmd.Stdout = io.MultiWriter(out, &text)
	cmd.Stderr = cmd.Stdout
	err = cmd.Run()
	verdicts := map[string]string{}
	lines := bufio.NewScanner(&text)
	lines.Buffer(nil, 16<<20)
	for lines.Scan() {
		if found := verdict.FindStringSubmatch(lines.Text()); found != nil {
			verdicts[found[2]] = found[1]
		}
	}
	for test, how := range verdicts {
		isLeaf := true
		for other := range verdicts {
			isLeaf = isLeaf && !strings.HasPrefix(other, test+"/")
		}
		switch {
		case !isLeaf:
		case how == "PASS":
			o.passed = append(o.passed, test)
		case how == "SKIP":
			o.skipped++
		default:
			o.failed = append(o.failed, test)
		}
	}
	// The run failed without a failed test: there was a panic, or a process is still running.
	if err != nil && len(o.failed) == 0 {
		o.failed = []string{name}
	}
	slices.Sort(o.failed)
	o.took = time.Since(began)
	return o
}
