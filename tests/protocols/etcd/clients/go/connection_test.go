package clients

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"tenure.dev/tests/harness/launch"
)

func TestHealthServing(t *testing.T) {
	client, _, ctx := start(t)
	resp := must[*grpc_health_v1.HealthCheckResponse](t)(
		grpc_health_v1.NewHealthClient(client.ActiveConnection()).Check(ctx, &grpc_health_v1.HealthCheckRequest{}))
	if resp.Status != grpc_health_v1.HealthCheckResponse_SERVING {
		t.Fatal(resp.Status)
	}
}

func TestReflectionLists(t *testing.T) {
	client, _, ctx := start(t)
	stream := must[grpc_reflection_v1.ServerReflection_ServerReflectionInfoClient](t)(
		grpc_reflection_v1.NewServerReflectionClient(client.ActiveConnection()).ServerReflectionInfo(ctx))
	request := &grpc_reflection_v1.ServerReflectionRequest{MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{}}
	// A server without the service may have already ended the stream. Recv then returns the reason.
	if err := stream.Send(request); err != nil && err != io.EOF {
		t.Fatal(err)
	}
	resp, err := stream.Recv()
	if realEtcd && status.Code(err) == codes.Unimplemented {
		t.Skip("the real etcd has no reflection")
	}
	if err != nil {
		t.Fatal(err)
	}
	var names []string
	for _, service := range resp.GetListServicesResponse().GetService() {
		names = append(names, service.Name)
	}
	for _, expected := range []string{"etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease", "etcdserverpb.Cluster", "etcdserverpb.Maintenance"} {
		if !slices.Contains(names, expected) {
			t.Errorf("%s is not among %v", expected, names)
		}
	}
}

// Users of clientv3 often set pings every 10 s. A server that considers them too frequent ends the
// connection.
func TestKeepAlivePingsAreAllowed(t *testing.T) {
	_, prefix, ctx := start(t)
	conn := connect(t, serverAddr,
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: launch.Timeout, PermitWithoutStream: true})).ActiveConnection()
	watch := must[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(ctx))
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(prefix)}}}
	if err := watch.Send(request); err != nil {
		t.Fatal(err)
	}
	must[*pb.WatchResponse](t)(watch.Recv())
	ended := make(chan error, 1)
	go func() {
		_, err := watch.Recv()
		ended <- err
	}()
	select {
	case err := <-ended:
		t.Fatalf("the quiet stream ended: %v", err)
	case <-time.After(34 * time.Second): // three pings; the library allows no shorter interval
	}
}

// Connections that send nothing, or nonsense, do not affect others.
func TestSilentAndNonsenseConnections(t *testing.T) {
	client, prefix, ctx := start(t)
	for i := range 100 {
		conn := must[net.Conn](t)(net.Dial("tcp", serverAddr))
		defer conn.Close()
		switch i % 4 {
		case 1:
			_, _ = conn.Write([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")) // an HTTP/2 preface, then silence
		case 2:
			_, _ = conn.Write([]byte("\x00\xff nonsense \r\n\r\n"))
		case 3:
			_, _ = conn.Write([]byte("POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n{")) // half a body
		}
	}
	put(t, ctx, client, prefix+"k", "v")
	if value(t, ctx, client, prefix+"k") != "v" {
		t.Fatal("not served")
	}
}

func TestSyncKeepsEndpointUsable(t *testing.T) {
	client, prefix, ctx := start(t)
	if err := client.Sync(ctx); err != nil {
		t.Fatal(err)
	}
	if len(client.Endpoints()) == 0 {
		t.Fatal("Sync left no endpoint")
	}
	put(t, ctx, client, prefix+"k", "v")
}

func TestRejectOldCluster(t *testing.T) {
	_, prefix, ctx := start(t)
	config := access
	config.RejectOldCluster = true
	client := connectBy(t, serverAddr, config)
	put(t, ctx, client, prefix+"k", "v")
	state := must[*clientv3.StatusResponse](t)(client.Status(ctx, serverAddr))
	if state.Version == "" || state.Leader == 0 || state.DbSize == 0 {
		t.Fatalf("%+v", state)
	}
}

func TestRequireLeader(t *testing.T) {
	client, prefix, ctx := start(t)
	ctx = clientv3.WithRequireLeader(ctx)
	revision := put(t, ctx, client, prefix+"k", "v")
	collect(t, ctx, client.Watch(ctx, prefix+"k", clientv3.WithRev(revision)), 1)
}

// TestLostMajority: a member that has lost the majority ends the watches that require a leader, and
// keeps the others.
func TestLostMajority(t *testing.T) {
	if os.Getenv("SUBJECT_CMD") == "" {
		t.Skip("set SUBJECT_CMD to a command that starts members")
	}
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 3*launch.Timeout)
	defer cancel()
	members := launch.New(os.Getenv("SUBJECT_CMD"), t.TempDir(), 3)
	if err := members.Start(); err != nil {
		t.Fatal(err)
	}
	defer members.Kill()
	client := connectBy(t, members[0].Addr(), clientv3.Config{})
	patient := client.Watch(ctx, "k")
	// Watches with other metadata have their own stream.
	required := client.Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithCreatedNotify())
	if created := <-required; !created.Created {
		t.Fatalf("%+v", created)
	}
	members[1].Kill()
	members[2].Kill()
	if ended := <-required; !errors.Is(ended.Err(), rpctypes.ErrNoLeader) {
		t.Fatalf("%+v: %v", ended, ended.Err())
	}
	if _, err := client.Get(clientv3.WithRequireLeader(ctx), "k", clientv3.WithSerializable()); !errors.Is(err, rpctypes.ErrNoLeader) {
		t.Fatal(err)
	}
	must[*clientv3.GetResponse](t)(client.Get(ctx, "k", clientv3.WithSerializable()))
	select {
	case response := <-patient:
		t.Fatalf("a watch that does not require a leader got %+v", response)
	default:
	}
}
