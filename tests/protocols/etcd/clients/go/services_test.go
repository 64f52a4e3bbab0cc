package clients

import (
	"bytes"
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

func lease(t *testing.T, client *clientv3.Client, ctx context.Context) int64 {
	t.Helper()
	return int64(must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 3600)).ID)
}

// The lock service and the recipe of the client library use the same lock.
func TestLockService(t *testing.T) {
	client, prefix, ctx := start(t)
	locks := v3lockpb.NewLockClient(client.ActiveConnection())
	name := []byte(prefix + "m")
	first := lease(t, client, ctx)
	held := must[*v3lockpb.LockResponse](t)(locks.Lock(ctx, &v3lockpb.LockRequest{Name: name, Lease: first}))
	if !strings.HasPrefix(string(held.Key), prefix+"m/") {
		t.Fatalf("key %q", held.Key)
	}
	if again := must[*v3lockpb.LockResponse](t)(locks.Lock(ctx, &v3lockpb.LockRequest{Name: name, Lease: first})); string(again.Key) != string(held.Key) {
		t.Fatalf("the same lease has another key: %q", again.Key)
	}
	if err := concurrency.NewMutex(session(t, client, 30), prefix+"m").TryLock(ctx); err != concurrency.ErrLocked {
		t.Fatalf("the recipe got a lock that is held: %v", err)
	}

	// A caller that gives up leaves no key behind. With users, the real etcd forgets who the caller
	// was, and may be unable to delete the key.
	short, cancel := context.WithCancel(ctx)
	waiter, gaveUp := lease(t, client, ctx), make(chan error)
	go func() {
		_, err := locks.Lock(short, &v3lockpb.LockRequest{Name: name, Lease: waiter})
		gaveUp <- err
	}()
	waitCount(t, ctx, client, prefix+"m/", 2)
	if cancel(); <-gaveUp == nil {
		t.Fatal("two callers have the lock")
	}
	if realEtcd && access.Username != "" {
		must[*clientv3.LeaseRevokeResponse](t)(client.Revoke(ctx, clientv3.LeaseID(waiter)))
	}
	waitCount(t, ctx, client, prefix+"m/", 1)

	next := make(chan error, 1)
	second := lease(t, client, ctx)
	go func() {
		_, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: name, Lease: second})
		next <- err
	}()
	must[*v3lockpb.UnlockResponse](t)(locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
	if err := <-next; err != nil {
		t.Fatal(err)
	}
	if _, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(prefix + "other"), Lease: 4711}); err == nil || !strings.Contains(err.Error(), "requested lease not found") {
		t.Fatalf("an unknown lease: %v", err)
	}
}

func TestElectionService(t *testing.T) {
	client, prefix, ctx := start(t)
	elections := v3electionpb.NewElectionClient(client.ActiveConnection())
	name := []byte(prefix + "e")
	if _, err := elections.Leader(ctx, &v3electionpb.LeaderRequest{Name: name}); err == nil || !strings.Contains(err.Error(), "election: no leader") {
		t.Fatalf("an election without a leader: %v", err)
	}
	seen := must[v3electionpb.Election_ObserveClient](t)(elections.Observe(ctx, &v3electionpb.LeaderRequest{Name: name}))
	campaign := func(value string) (*v3electionpb.CampaignResponse, error) {
		return elections.Campaign(ctx, &v3electionpb.CampaignRequest{Name: name, Lease: lease(t, client, ctx), Value: []byte(value)})
	}
	first := must[*v3electionpb.CampaignResponse](t)(campaign("a"))
	expect := func(value string) {
		t.Helper()
		if leader := must[*v3electionpb.LeaderResponse](t)(seen.Recv()); string(leader.Kv.Value) != value {
			t.Fatalf("observed %q, not %q", leader.Kv.Value, value)
		}
	}
	expect("a")
	must[*v3electionpb.ProclaimResponse](t)(elections.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: first.Leader, Value: []byte("a2")}))
	expect("a2")

	next := make(chan *v3electionpb.CampaignResponse, 1)
	go func() {
		second, err := campaign("b")
		if err != nil {
			t.Error(err)
		}
		next <- second
	}()
	waitCount(t, ctx, client, prefix+"e/", 2)
	must[*v3electionpb.ResignResponse](t)(elections.Resign(ctx, &v3electionpb.ResignRequest{Leader: first.Leader}))
	second := <-next
	expect("b")
	if _, err := elections.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: first.Leader, Value: []byte("late")}); err == nil || !strings.Contains(err.Error(), "election: not leader") {
		t.Fatalf("an old leader could proclaim: %v", err)
	}
	if _, err := elections.Resign(ctx, &v3electionpb.ResignRequest{}); err == nil || !strings.Contains(err.Error(), `"leader" field must be provided`) {
		t.Fatalf("no proof of leadership: %v", err)
	}
	led := must[*v3electionpb.LeaderResponse](t)(elections.Leader(ctx, &v3electionpb.LeaderRequest{Name: name}))
	if string(led.Kv.Key) != string(second.Leader.Key) || led.Kv.CreateRevision != second.Leader.Rev {
		t.Fatalf("the leader is %v, but %v was elected", led.Kv, second.Leader)
	}
}

// The JSON gateway also serves the lock and election services.
func TestLockServiceAsJSON(t *testing.T) {
	if access.Username != "" {
		t.Skip("the client of the gateway in ../python logs in")
	}
	_, prefix, ctx := start(t)
	asked := must[[]byte](t)(json.Marshal(map[string][]byte{"name": []byte(prefix + "j")}))
	request := must[*http.Request](t)(http.NewRequestWithContext(ctx, "POST", "http://"+serverAddr+"/v3/lock/lock", bytes.NewReader(asked)))
	response := must[*http.Response](t)(http.DefaultClient.Do(request))
	defer response.Body.Close()
	var held struct {
		Key []byte `json:"key"`
	}
	if err := json.NewDecoder(response.Body).Decode(&held); err != nil || !strings.HasPrefix(string(held.Key), prefix+"j/") {
		t.Fatalf("%s %q %v", response.Status, held.Key, err)
	}
}
