package recipes

import (
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"tenure"
	"tenure/internal/member"
)

// startPostgres starts a database with the guards of Tenure, and returns a function that runs SQL
// in it.
func startPostgres(t *testing.T) (query func(string) string) {
	t.Helper()
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	if len(installed) == 0 {
		t.Fatal("this test needs PostgreSQL: install it, or use `go test -skip Postgres`")
	}
	programs := installed[len(installed)-1]
	directory, err := os.MkdirTemp("", "tenure-postgres-")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(directory) })
	run := &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if os.Getuid() == 0 { // PostgreSQL refuses to run as root
		account, err := user.Lookup("postgres")
		check(t, err)
		uid, _ := strconv.Atoi(account.Uid)
		gid, _ := strconv.Atoi(account.Gid)
		check(t, os.Chown(directory, uid, gid))
		run.Credential = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	}
	start := func(name string, args ...string) *exec.Cmd {
		command := exec.Command(filepath.Join(programs, name), args...)
		command.Dir, command.SysProcAttr = directory, run
		return command
	}
	text, err := start("initdb", "-A", "trust", "-U", "postgres", "--no-sync", "-D", "data").CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, text)
	}
	_, port, _ := net.SplitHostPort(member.Reserve())
	server := start("postgres", "-D", "data", "-p", port, "-k", "", "-h", "127.0.0.1", "-F")
	check(t, server.Start())
	t.Cleanup(func() {
		server.Process.Signal(syscall.SIGINT) // SIGINT also closes open connections
		server.Wait()
	})
	url := "postgres://postgres@127.0.0.1:" + port + "/postgres"
	os.Setenv("DATABASE_URL", url) // so only one of these tests may be parallel
	psql := func(sql string) ([]byte, error) {
		command := exec.Command(filepath.Join(programs, "psql"), "-qAt", "-v", "ON_ERROR_STOP=1", url)
		command.Stdin = strings.NewReader(sql)
		return command.CombinedOutput()
	}
	eventually(t, "PostgreSQL responds", func() bool { _, err := psql("select 1"); return err == nil })
	query = func(sql string) string {
		t.Helper()
		text, err := psql(sql)
		if err != nil {
			t.Fatalf("%v: %s", err, text)
		}
		return strings.TrimSpace(string(text))
	}
	guards, err := exec.Command(os.Getenv("TENURE"), "guard", "sql", "postgres").Output()
	check(t, err)
	query(string(guards))
	return query
}

// buildModule builds a recipe that is a separate module.
func buildModule(t *testing.T, recipe string) {
	t.Helper()
	build := exec.Command("sh", "-c", `go vet . && go build -o "$0" .`, binaries)
	build.Dir = recipe
	if text, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, text)
	}
}

func TestOutboxPostgres(t *testing.T) {
	query, directory := startPostgres(t), t.TempDir()
	buildModule(t, "outbox-postgres")
	query("create table orders (id text primary key)")
	relay := exec.Command(os.Getenv("TENURE"), "relay")
	relay.Stderr, relay.SysProcAttr = os.Stderr, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(t, relay.Start())
	t.Cleanup(func() {
		relay.Process.Kill()
		relay.Wait()
	})

	first := startPaused(t, directory, "outbox-postgres", "43")
	begun(t, directory, "edits.log")
	first.kill(t) // after both inserts, but before the commit
	start(t, directory, "outbox-postgres", "44").end(t)
	eventually(t, "the outbox is empty", func() bool {
		return query("select count(*) from tenure_outbox") == "0"
	})
	var reply struct{ Jobs []*tenure.Job }
	receive := tenure.Fields{"queues": []string{"shipments"}, "max": 10}
	check(t, client.Change(t.Context(), "queues:receive", receive, &reply))
	orders := query("select * from orders")
	if orders != "44" || len(reply.Jobs) != 1 || string(reply.Jobs[0].Payload) != "44" {
		t.Fatalf("the orders %q have %d jobs", orders, len(reply.Jobs))
	}

	t.Run("the tests that need a driver", func(t *testing.T) {
		tests := exec.Command("go", "test", "-C", "outbox-postgres", "-count=1", "-vet=off", ".")
		if text, err := tests.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, text)
		}
	})
}

func TestFencesInPostgres(t *testing.T) {
	t.Parallel()
	query := startPostgres(t)

	t.Run("cron once", func(t *testing.T) { testCronOnce(t, query) })
	t.Run("leader", func(t *testing.T) { testLeader(t, query) })
}

func testLeader(t *testing.T, query func(string) string) {
	buildModule(t, "leader-postgres")
	query(`create table prices (cents int); insert into prices values (0);
		select tenure_protect('prices', 'pricing');
		create role pricer login; grant select, insert, update on prices, tenure_fence to pricer`)
	owner := os.Getenv("DATABASE_URL")
	os.Setenv("DATABASE_URL", strings.Replace(owner, "postgres@", "pricer@", 1))
	if text, err := exec.Command("go", "test", "-C", "leader-postgres", "-count=1", "-vet=off", ".").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, text)
	}
	awaitWrite := func() {
		t.Helper()
		before := query("select xmin from prices")
		eventually(t, "the leader writes", func() bool { return query("select xmin from prices") != before })
	}
	awaitLog := func(p *program, text string) {
		t.Helper()
		eventually(t, text, func() bool { return strings.Contains(p.says(), text) })
	}

	// Ann hangs inside her transaction, and loses the lock.
	directory := t.TempDir()
	ann := startPaused(t, directory, "leader-postgres")
	begun(t, directory, "counts.log")
	var reply struct {
		Lock struct{ Holders []struct{ Session string } }
	}
	check(t, client.Read(t.Context(), "locks:get", tenure.Fields{"name": "pricing"}, &reply))
	check(t, client.Change(t.Context(), "sessions:end", tenure.Fields{"id": reply.Lock.Holders[0].Session}, nil))
	bob := start(t, t.TempDir(), "leader-postgres")
	awaitWrite()
	ann.release()
	awaitLog(ann, "lost the lock")
	ann.terminate(t)

	// A person leaves a transaction open.
	query("alter function tenure_fence set lock_timeout = '10ms'")
	person := exec.Command("psql", owner, "-c", "select from tenure_fence for update; select pg_sleep(600)")
	person.Env = append(os.Environ(), "PGAPPNAME=person")
	check(t, person.Start())
	go person.Wait()
	awaitLog(bob, "is in use by another transaction")
	query("select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'person'")
	awaitWrite()

	// The database drops its connections, and refuses new ones.
	query("alter role pricer nologin; select pg_terminate_backend(pid) from pg_stat_activity where usename = 'pricer'")
	awaitLog(bob, "not permitted to log in")
	query("alter role pricer login")
	awaitWrite()
	bob.terminate(t)
}

func testCronOnce(t *testing.T, query func(string) string) {
	directory := t.TempDir()
	buildModule(t, "cron-once-postgres")
	query("create table report (day text, sold int); select tenure_protect('report', 'report')")
	sales := filepath.Join(directory, "sales.log")
	check(t, os.WriteFile(sales, []byte("a book\n"), 0o644))

	first := startPaused(t, directory, "cron-once-postgres", "monday")
	begun(t, directory, "counts.log")
	check(t, first.Process.Signal(syscall.SIGSTOP))
	check(t, os.WriteFile(sales, []byte("a book\na pen\n"), 0o644))
	second := startPaused(t, directory, "cron-once-postgres", "monday")
	eventually(t, "the second one counts", func() bool { return len(lines(directory, "counts.log")) == 2 })
	check(t, first.Process.Signal(syscall.SIGCONT)) // the first machine resumes before the second has written
	first.release()
	first.end(t)
	second.release()
	second.end(t)
	if got := query("select * from report"); got != "monday|2" || !strings.Contains(first.says(), "is stale") {
		t.Fatalf("%s after %s", got, first.says())
	}

	// A machine has died after its commit, but before it completed its attempt.
	query("insert into tenure_once (idempotency_key) values ('total/tuesday')")
	third := start(t, directory, "cron-once-postgres", "tuesday")
	third.end(t)
	if got := query("select * from report"); got != "monday|2" {
		t.Fatalf("%s after %s", got, third.says())
	}
}
