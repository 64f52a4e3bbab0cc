package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// The test runs in a child that is the first process of its own process, mount and network
// namespaces. If this child ends for any reason, the kernel also ends all members and removes all
// namespaces and mounts, so no clean-up can be missed.

const (
	insideVariable  = "CLUSTER_INSIDE" // contains the working directory
	directoryPrefix = "tenure-cluster-"
	needsNamespaces = "network and disk faults need root and namespaces; -loopback runs only the others"
)

// runSandboxed runs the test in its own namespaces, or on loopback with -loopback.
// Afterwards, it removes the working directory.
func runSandboxed(o *options) (int, error) {
	sweep(o.dir)
	directory, err := filepath.Abs(filepath.Join(o.dir, directoryPrefix+strconv.Itoa(os.Getpid())))
	if err != nil {
		return 2, err
	}
	if err := os.MkdirAll(filepath.Join(directory, "evidence"), 0o755); err != nil {
		return 2, err
	}
	defer os.RemoveAll(directory)
	if o.loopback {
		return child(o, directory, 0)
	}
	code, err := child(o, directory, unix.CLONE_NEWPID|unix.CLONE_NEWNS|unix.CLONE_NEWNET)
	if errors.Is(err, os.ErrPermission) || errors.Is(err, syscall.ENOSYS) {
		err = fmt.Errorf("%s: %w", needsNamespaces, err)
	}
	return code, err
}

func child(o *options, directory string, flags uintptr) (int, error) {
	// The child dies when the thread of its parent ends. The main thread lives as long as the
	// process.
	runtime.LockOSThread()
	args := append(os.Args[1:len(os.Args):len(os.Args)], "-seed", strconv.FormatUint(o.seed, 10))
	cmd := exec.Command("/proc/self/exe", args...)
	cmd.Env = append(os.Environ(), insideVariable+"="+directory)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	// The child gets its own process group, so that Ctrl-C only reaches this process, which then
	// ends the child.
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: flags, Pdeathsig: syscall.SIGKILL, Setpgid: true}
	interrupts := make(chan os.Signal, 1)
	signal.Notify(interrupts, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer signal.Stop(interrupts)
	if err := cmd.Start(); err != nil {
		return 2, err
	}
	done := make(chan error, 1)
	go func() { done <- cmd.Wait() }()
	select {
	case <-done:
	case <-interrupts:
		fmt.Println("interrupted: ending the members")
		_ = cmd.Process.Kill()
		<-done
		return 130, nil
	}
	if code := cmd.ProcessState.ExitCode(); code >= 0 {
		return code, nil
	}
	return 2, fmt.Errorf("the test ended with %v", cmd.ProcessState)
}

// sweep removes the directories of runs whose process has ended. Their namespaces, mounts and
// members have ended with it.
func sweep(parent string) {
	entries, err := os.ReadDir(parent)
	if err != nil {
		return
	}
	for _, entry := range entries {
		pid, err := strconv.Atoi(strings.TrimPrefix(entry.Name(), directoryPrefix))
		if err != nil || !strings.HasPrefix(entry.Name(), directoryPrefix) || syscall.Kill(pid, 0) == nil {
			continue
		}
		_ = os.RemoveAll(filepath.Join(parent, entry.Name()))
	}
}

// run runs a program. If it fails, the error contains its output.
func run(stdin, program string, args ...string) error {
	cmd := exec.Command(program, args...)
	cmd.Stdin = strings.NewReader(stdin)
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", program, strings.Join(args, " "), err, strings.TrimSpace(string(output)))
	}
	return nil
}
