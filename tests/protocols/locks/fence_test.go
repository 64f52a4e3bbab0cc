package locks

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const lockName = "reports/nightly"

// holder is a client that has got the lock.
type holder struct {
	token     int64
	readToken func() (int64, error)
}

func newHolder(t *testing.T, readToken func() (int64, error)) holder {
	return holder{must[int64](t)(readToken()), readToken}
}

func etcdHolder(m member) holder {
	session := m.etcdSession()
	mutex := concurrency.NewMutex(session, lockName)
	check(m.t, mutex.Lock(m.t.Context()))
	return newHolder(m.t, func() (int64, error) { return mutexToken(m.t.Context(), session.Client(), mutex) })
}

func consulHolder(m member) holder {
	client, session := m.consul(), m.consulSession("worker")
	lock := must[*api.Lock](m.t)(client.LockOpts(&api.LockOptions{Key: lockName, Session: session}))
	must[<-chan struct{}](m.t)(lock.Lock(m.t.Context().Done()))
	return newHolder(m.t, func() (int64, error) { return lockToken(client, lockName, session) })
}

var protocols = map[string]func(member) holder{"etcd": etcdHolder, "consul": consulHolder}

// database is an SQLite file with the guard, and the transaction that a guide shows.
type database struct {
	t                 *testing.T
	file, transaction string
}

func newDatabase(m member, guide string) database {
	db := database{m.t, m.t.TempDir() + "/shop.db", codeBlock(m.t, guide, "sql")}
	db.mustRun(m.tenure("guard", "sql", "sqlite") + "create table report as select '' as body;")
	return db
}

func (db database) run(script string) (string, error) {
	command := exec.Command("sqlite3", "-bail", "-cmd", "pragma synchronous = off", db.file)
	command.Stdin = strings.NewReader(script)
	output, err := command.CombinedOutput()
	return strings.TrimSpace(string(output)), err
}

func (db database) mustRun(script string) string {
	db.t.Helper()
	output, err := db.run(script)
	if err != nil {
		db.t.Fatalf("sqlite3: %v\n%s", err, output)
	}
	return output
}

func (db database) write(h holder) string {
	return fmt.Sprintf(".param set :token %d\n.param set :body %[1]d\n%s", h.token, db.transaction)
}

// expectOnly checks that the current holder can write, and that the former ones then cannot.
func (db database) expectOnly(current holder, former ...holder) {
	db.t.Helper()
	db.mustRun(db.write(current))
	for _, late := range former {
		if output, _ := db.run(db.write(late)); !strings.Contains(output, "this token is stale") {
			db.t.Fatalf("token %d was not refused after token %d: %s", late.token, current.token, output)
		}
	}
	equal(db.t, "the report", db.mustRun("select body from report"), fmt.Sprint(current.token))
}

func TestTheGuidesShowTheTestedCode(t *testing.T) {
	tested := string(must[[]byte](t)(os.ReadFile("tokens_test.go")))
	for guide := range protocols {
		if code := codeBlock(t, guide, "go"); !strings.Contains(tested, code) {
			t.Errorf("tokens_test.go lacks this code of %s.md:\n%s", guide, code)
		}
	}
}

func TestALateWriteIsRefusedEvenAfterARestore(t *testing.T) {
	t.Parallel()
	for guide, acquire := range protocols {
		t.Run(guide, func(t *testing.T) {
			t.Parallel()
			m := start(t)
			db, first := newDatabase(m, guide), acquire(m)
			db.expectOnly(first)
			backup := t.TempDir() + "/backup"
			m.tenure("backup", "save", backup)

			m.endHolder(lockName)
			second := acquire(m)
			db.expectOnly(second, first)
			if token, err := first.readToken(); err == nil {
				t.Fatalf("a former holder got token %d", token)
			}

			// The backup knows nothing of the second holder's token.
			m.Kill()
			check(t, os.RemoveAll(m.Dir))
			m.tenure("restore", backup, "--data-dir", m.Dir, "--name", "n0", "--replace")
			check(t, m.Cluster.Start())
			db.expectOnly(acquire(m), first, second)
		})
	}
}

// The source is Tenure. tests/protocols/consul/move.py does the same with the real Consul.
func TestConsulTokensGrowAcrossAMove(t *testing.T) {
	t.Parallel()
	moves := map[string]func(source, target member){
		"migrate": func(source, target member) { target.tenure("migrate", "from-consul", source.consulAddress()) },
		"snapshot": func(source, target member) {
			file, _, err := source.consul().Snapshot().Save(nil)
			check(source.t, err)
			defer file.Close()
			check(target.t, target.consul().Snapshot().Restore(nil, file))
		},
	}
	for name, move := range moves {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			source, target := start(t), start(t)
			for at := range 50 {
				must[*api.WriteMeta](t)(source.consul().KV().Put(&api.KVPair{Key: "progress", Value: []byte{byte(at)}}, nil))
			}
			db, paused := newDatabase(source, "consul"), consulHolder(source)
			db.expectOnly(paused)
			move(source, target)
			db.expectOnly(consulHolder(target), paused)
		})
	}
}
