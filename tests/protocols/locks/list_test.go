package locks

import (
	"fmt"
	"io"
	"log"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/hashicorp/consul/api"
	"go.etcd.io/etcd/client/v3/concurrency"

	"tenure.dev/tests/harness/launch"
)

// expectRow checks the only held lock in the table of `tenure lock list`, and in the metrics.
func (m member) expectRow(name string, token int64, waiters int, protocol string) {
	m.t.Helper()
	row := fmt.Sprintf(`(?m)^%s +%d .* %d +%s `, name, token, waiters, protocol)
	if table := m.tenure("lock", "list"); !regexp.MustCompile(row).MatchString(table) {
		m.t.Fatalf("no row matches %s:\n%s", row, table)
	}
	for _, line := range []string{"tenure_locks_held 1", fmt.Sprint("tenure_lock_waiters ", waiters)} {
		check(m.t, m.Await(func() error {
			_, metrics, err := m.Get("/metrics", launch.Timeout)
			if err == nil && !strings.Contains(metrics, "\n"+line+"\n") {
				err = fmt.Errorf("the metrics lack %q", line)
			}
			return err
		}))
	}
}

func TestEtcdMutexIsListed(t *testing.T) {
	t.Parallel()
	m, granted := start(t), make(chan error, 3)
	var sessions []*concurrency.Session
	var mutexes []*concurrency.Mutex
	for waiters := range 3 {
		session := m.etcdSession()
		mutex := concurrency.NewMutex(session, "jobs/report")
		sessions, mutexes = append(sessions, session), append(mutexes, mutex)
		go func() { granted <- mutex.Lock(t.Context()) }()
		m.awaitLock("jobs/report", waiters)
	}
	for at, mutex := range mutexes {
		check(t, <-granted)
		token := must[int64](t)(mutexToken(t.Context(), sessions[at].Client(), mutex))
		listed := m.awaitLock("jobs/report", 2-at)
		equal(t, "the holder", listed.Holders[0].OwnerID, mutex.Key())
		equal(t, "the token", listed.Holders[0].Token, token)
		for position, waiter := range listed.Waiters {
			equal(t, "a waiter", waiter.Session.String(), fmt.Sprint(sessions[at+1+position].Lease()))
		}
		equal(t, "whether the header has the token", mutex.Header().Revision == token, at == 0)
		m.expectRow("jobs/report", token, 2-at, "etcd")
		check(t, mutex.Unlock(t.Context()))
	}
	equal(t, "the list", m.tenure("lock", "list", "-o", "name"), "")
}

func TestEtcdElectionIsListed(t *testing.T) {
	t.Parallel()
	m, elected := start(t), make(chan error, 1)
	first, second := concurrency.NewElection(m.etcdSession(), "leader"), concurrency.NewElection(m.etcdSession(), "leader")
	check(t, first.Campaign(t.Context(), "a"))
	go func() { elected <- second.Campaign(t.Context(), "b") }()
	m.awaitLock("leader", 1)
	check(t, first.Proclaim(t.Context(), "a:8080"))
	before := m.awaitLock("leader", 1)
	equal(t, "the leader's value", before.Holders[0].Value, "a:8080")
	equal(t, "the token after Proclaim", before.Holders[0].Token, first.Rev())

	check(t, first.Resign(t.Context()))
	check(t, <-elected)
	equal(t, "the waiter", before.Waiters[0].OwnerID, second.Key())
	equal(t, "the next token", m.awaitLock("leader", 0).Holders[0].Token, second.Rev())
}

func TestConsulLockIsListed(t *testing.T) {
	t.Parallel()
	m := start(t)
	client := m.consul()
	for _, name := range []string{"first", "second"} {
		session := m.consulSession(name)
		lock := must[*api.Lock](t)(client.LockOpts(&api.LockOptions{Key: "db/leader", Session: session, Value: []byte(name)}))
		must[<-chan struct{}](t)(lock.Lock(t.Context().Done()))
		token := must[int64](t)(lockToken(client, "db/leader", session))
		holder := m.awaitLock("db/leader", 0).Holders[0]
		equal(t, "the holder", holder.SessionName, name)
		equal(t, "its value", holder.Value, name)
		m.expectRow("db/leader", token, 0, "consul")
		check(t, lock.Unlock())
		equal(t, "the list", m.tenure("lock", "list", "-o", "name"), "")
	}
}

func TestGoZooKeeperLockIsListed(t *testing.T) {
	t.Parallel()
	m := start(t)
	address := must[string](t)(m.AwaitAddress("clients of ZooKeeper connect to"))
	conn, _, err := zk.Connect([]string{address}, 40*time.Second, zk.WithLogger(log.New(io.Discard, "", 0)))
	check(t, err)
	defer conn.Close()
	check(t, zk.NewLock(conn, "/report", zk.WorldACL(zk.PermAll)).Lock())
	_, stat, err := conn.Get(m.awaitLock("/report", 0).Holders[0].OwnerID)
	check(t, err)
	m.expectRow("/report", stat.Czxid, 0, "zookeeper")
}
