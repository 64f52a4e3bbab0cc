package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"

	"tenure.dev/tests/harness/launch"
)

var errNoPostgres = errors.New("an outage of the store needs PostgreSQL in /usr/lib/postgresql")

// startPostgres starts a server in an empty directory. Its user `postgres` needs no password.
func startPostgres(directory string) (address string, stop func(), _ error) {
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if len(found) == 0 {
		return "", nil, errNoPostgres
	}
	owner, err := ownerForPostgres(directory)
	if err != nil {
		return "", nil, err
	}
	command := func(program string, args ...string) *exec.Cmd {
		cmd := exec.Command(filepath.Join(filepath.Dir(found[0]), program), args...)
		cmd.Dir = directory
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: owner, Pdeathsig: syscall.SIGQUIT}
		return cmd
	}

	output, err := command("initdb", "-Upostgres", "-Atrust", "-EUTF8", "--no-locale", "--no-sync", directory).CombinedOutput()
	if err != nil {
		return "", nil, fmt.Errorf("initdb: %w: %s", err, output)
	}

	port := strconv.Itoa(launch.Reserve())
	server := command("postgres", "-D", directory, "-F", "-k", "", "-h127.0.0.1", "-p", port, "--dynamic_shared_memory_type=mmap")
	if err := server.Start(); err != nil {
		return "", nil, err
	}
	stop = func() {
		_ = server.Process.Signal(syscall.SIGQUIT)
		_ = server.Wait()
	}

	err = launch.Until(launch.Timeout, func() error { return command("pg_isready", "-h127.0.0.1", "-p", port).Run() })
	if err != nil {
		stop()
		return "", nil, fmt.Errorf("waiting for PostgreSQL: %w", err)
	}
	return "127.0.0.1:" + port, stop, nil
}

// ownerForPostgres gives the directory to another user if necessary: PostgreSQL does not run as root.
func ownerForPostgres(directory string) (*syscall.Credential, error) {
	if os.Getuid() != 0 {
		return nil, nil
	}
	account, err := user.Lookup("postgres")
	if err != nil {
		return nil, err
	}

	uid, _ := strconv.Atoi(account.Uid)
	gid, _ := strconv.Atoi(account.Gid)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, os.Chown(directory, uid, gid)
}
