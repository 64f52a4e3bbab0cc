package main

// The tests share one temporary PostgreSQL server, and each has its own database.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
)

// postgresDirectory has the server's data and its socket.
var postgresDirectory string

func TestMain(m *testing.M) {
	var err error
	postgresDirectory, err = os.MkdirTemp("", "pricing-")
	if err != nil {
		log.Fatal(err)
	}

	stop, err := startPostgres()
	if err != nil {
		os.RemoveAll(postgresDirectory)
		log.Fatal(err)
	}

	m.Run()
	stop()
}

func startPostgres() (stop func(), err error) {
	programs, err := findPostgres()
	if err != nil {
		return nil, err
	}

	// The shell removes the server when its input closes, so even if a test panics.
	const script = `
		"$0/initdb" -D data -U postgres -A trust --no-sync --no-locale >/dev/null || exit
		"$0/postgres" -D data -F -h '' -k "$1" -p 5432 2>log &
		read _; kill -QUIT $!; wait; rm -r "$1"`
	server := exec.Command("sh", "-c", script, programs, postgresDirectory)
	server.Dir, server.Stderr = postgresDirectory, os.Stderr
	if err := avoidRoot(server); err != nil {
		return nil, err
	}

	input, err := server.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := server.Start(); err != nil {
		return nil, err
	}
	return func() {
		input.Close()
		server.Wait()
	}, nil
}

// findPostgres returns the directory of PostgreSQL's programs. Debian does not put it on the PATH.
func findPostgres() (string, error) {
	if initdb, err := exec.LookPath("initdb"); err == nil {
		initdb, err = filepath.EvalSymlinks(initdb)
		return filepath.Dir(initdb), err
	}

	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if len(installed) == 0 {
		return "", errors.New("install PostgreSQL 14 or later, and put its initdb on the PATH")
	}
	return filepath.Dir(installed[len(installed)-1]), nil
}

// avoidRoot switches to another user, because PostgreSQL refuses to run as root.
func avoidRoot(server *exec.Cmd) error {
	if os.Getuid() != 0 {
		return nil
	}

	account, err := user.Lookup("nobody")
	if err != nil {
		return err
	}
	uid, _ := strconv.Atoi(account.Uid)
	gid, _ := strconv.Atoi(account.Gid)

	credential := &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	server.SysProcAttr = &syscall.SysProcAttr{Credential: credential}
	return os.Chown(server.Dir, uid, gid)
}

var databaseCount int

// newStore returns the store of a new database, which has the guards and schema.sql.
func newStore(t *testing.T) *store {
	t.Helper()
	var admin *pgx.Conn
	eventually(t, "PostgreSQL is ready", func() bool {
		admin, _ = pgx.Connect(t.Context(), databaseURL("postgres"))
		return admin != nil
	})
	defer admin.Close(context.Background())

	databaseCount++
	name := fmt.Sprint("test_", databaseCount)
	_, err := admin.Exec(t.Context(), "create database "+name)
	check(t, err)

	s, err := openStore(databaseURL(name), time.Minute)
	check(t, err)
	t.Cleanup(s.close)

	schema, err := os.ReadFile("schema.sql")
	check(t, err)
	for _, statements := range []string{runTenure(t, "guard", "sql", "postgres"), string(schema)} {
		_, err = s.pool.Exec(t.Context(), statements)
		check(t, err)
	}
	return s
}

func databaseURL(name string) string {
	return fmt.Sprintf("postgres:///%s?user=postgres&port=5432&host=%s", name, postgresDirectory)
}

// runTenure runs the command line, which tenuretest has pointed at the test's server.
func runTenure(t *testing.T, arguments ...string) string {
	t.Helper()
	var problems strings.Builder
	command := exec.Command(cmp.Or(os.Getenv("TENURE_BINARY"), "tenure"), arguments...)
	command.Stderr = &problems

	output, err := command.Output()
	if err != nil {
		t.Fatalf("%v: %v\n%s", command, err, &problems)
	}
	return string(output)
}
