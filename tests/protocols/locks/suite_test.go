// Package locks checks that Tenure lists the locks of unmodified Go clients of etcd, ZooKeeper and
// Consul, and that the SQL guard fences their holders as the guides in docs/moving describe.
//
// SUBJECT_CMD is the command that starts a member. Each test has its own. The guard needs sqlite3.
package locks

import (
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"tenure.dev/tests/harness/launch"
)

func must[T any](t *testing.T) func(value T, err error) T {
	return func(value T, err error) T {
		t.Helper()
		check(t, err)
		return value
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, label string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, expected %v", label, got, want)
	}
}

type member struct {
	*launch.Member
	t *testing.T
}

func start(t *testing.T) member {
	command := os.Getenv("SUBJECT_CMD")
	if launch.IsEtcd(command) {
		t.Skip("needs a SUBJECT_CMD that starts Tenure")
	}
	command += " --name n0 --consul 127.0.0.1:0 --zookeeper 127.0.0.1:0 --unsafe-no-fsync"
	m := must[*launch.Member](t)(launch.Start(command, t.TempDir()+"/data"))
	t.Cleanup(m.Kill)
	return member{m, t}
}

// tenure runs a command against the member, and returns its output.
func (m member) tenure(args ...string) string {
	m.t.Helper()
	command := exec.Command(strings.Fields(m.Command)[0], args...)
	command.Env = []string{"TENURE_ENDPOINTS=" + m.Addr(), "TENURE_CONTEXTS=/nonexistent", "TENURE_COMMAND_TIMEOUT=60s"}
	output, err := command.CombinedOutput()
	if err != nil {
		m.t.Fatalf("tenure %v: %v\n%s", args, err, output)
	}
	return string(output)
}

type contender struct {
	Token       int64 `json:"token,string"`
	Session     json.Number
	OwnerID     string `json:"owner_id"`
	Value       string
	SessionName string `json:"session_name"`
}

type lock struct {
	Holders, Waiters []contender
}

// awaitLock returns the lock of this name, once it has one holder and this number of waiters.
func (m member) awaitLock(name string, waiters int) (found lock) {
	m.t.Helper()
	check(m.t, m.Await(func() error {
		var reply struct{ Locks []lock }
		_, body, err := m.Get("/v1/locks?name="+url.QueryEscape(name), launch.Timeout)
		if err != nil {
			return err
		}
		check(m.t, json.Unmarshal([]byte(body), &reply))
		if len(reply.Locks) != 1 || len(reply.Locks[0].Holders) != 1 || len(reply.Locks[0].Waiters) != waiters {
			return fmt.Errorf("expected a holder and %d waiters: %s", waiters, body)
		}
		found = reply.Locks[0]
		return nil
	}))
	return found
}

// endHolder ends the session that the list names as the holder.
func (m member) endHolder(name string) {
	m.t.Helper()
	m.tenure("session", "end", m.awaitLock(name, 0).Holders[0].Session.String())
}

func (m member) etcdSession() *concurrency.Session {
	client := must[*clientv3.Client](m.t)(clientv3.New(clientv3.Config{Endpoints: []string{m.Addr()}, Logger: zap.NewNop()}))
	m.t.Cleanup(func() { client.Close() })
	return must[*concurrency.Session](m.t)(concurrency.NewSession(client, concurrency.WithTTL(3600)))
}

func (m member) consulAddress() string {
	return must[string](m.t)(m.AwaitAddress("clients of Consul connect to"))
}

func (m member) consul() *api.Client {
	return must[*api.Client](m.t)(api.NewClient(&api.Config{Address: m.consulAddress()}))
}

// consulSession creates a session without a lock delay, which api.SessionEntry cannot express. It
// waits until the member has registered its node.
func (m member) consulSession(name string) string {
	var session struct{ ID string }
	client := m.consul()
	check(m.t, m.Await(func() error {
		_, err := client.Raw().Write("/v1/session/create", map[string]string{"Name": name, "LockDelay": "0s"}, &session, nil)
		return err
	}))
	return session.ID
}

// codeBlock returns the first block of this language in a guide.
func codeBlock(t *testing.T, guide, language string) string {
	t.Helper()
	page := must[[]byte](t)(os.ReadFile("../../../docs/moving/" + guide + ".md"))
	block := regexp.MustCompile("(?s)```" + language + "\n(.*?)```").FindSubmatch(page)
	if block == nil {
		t.Fatalf("%s.md has no block of %s", guide, language)
	}
	return string(block[1])
}
