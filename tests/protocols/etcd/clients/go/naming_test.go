package clients

import (
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	gresolver "google.golang.org/grpc/resolver"
)

// A gRPC client finds a service through the endpoints in the store. The service is the member
// itself.
func TestNaming(t *testing.T) {
	client, prefix, ctx := start(t)
	service := prefix + "service"
	manager := must[endpoints.Manager](t)(endpoints.NewManager(client, service))
	changes := must[endpoints.WatchChannel](t)(manager.NewWatchChannel(ctx))
	lease := clientv3.WithLease(clientv3.LeaseID(lease(t, client, ctx)))
	if err := manager.AddEndpoint(ctx, service+"/a", endpoints.Endpoint{Addr: serverAddr, Metadata: "first"}, lease); err != nil {
		t.Fatal(err)
	}
	if change := (<-changes)[0]; change.Op != endpoints.Add || change.Endpoint.Addr != serverAddr {
		t.Fatalf("%+v", change)
	}

	security := insecure.NewCredentials()
	if access.TLS != nil {
		security = credentials.NewTLS(access.TLS)
	}
	find := must[gresolver.Builder](t)(resolver.NewBuilder(client))
	// Override the authority, or requests and certificates would have to contain the service name.
	conn := must[*grpc.ClientConn](t)(grpc.NewClient("etcd:///"+service, grpc.WithResolvers(find), grpc.WithTransportCredentials(security), grpc.WithAuthority("localhost")))
	defer conn.Close()
	must[*grpc_health_v1.HealthCheckResponse](t)(grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{}, grpc.WaitForReady(true)))

	both := []*endpoints.UpdateWithOpts{endpoints.NewDeleteUpdateOpts(service + "/a"), endpoints.NewAddUpdateOpts(service+"/b", endpoints.Endpoint{Addr: "127.0.0.1:1"})}
	if err := manager.Update(ctx, both); err != nil {
		t.Fatal(err)
	}
	if listed := must[endpoints.Key2EndpointMap](t)(manager.List(ctx)); len(listed) != 1 || listed[service+"/b"].Addr != "127.0.0.1:1" {
		t.Fatalf("%+v", listed)
	}
}

// The calls that the API servers of Kubernetes make.
func TestKubernetesClient(t *testing.T) {
	_, prefix, ctx := start(t)
	config := access
	config.Endpoints = []string{serverAddr}
	client := must[*kubernetes.Client](t)(kubernetes.New(config))
	defer client.Close()
	first := must[kubernetes.PutResponse](t)(client.Kubernetes.OptimisticPut(ctx, prefix+"a", []byte("1"), 0, kubernetes.PutOptions{}))
	if !first.Succeeded || first.Revision == 0 {
		t.Fatalf("%+v", first)
	}
	again := must[kubernetes.PutResponse](t)(client.Kubernetes.OptimisticPut(ctx, prefix+"a", []byte("2"), 0, kubernetes.PutOptions{GetOnFailure: true}))
	if again.Succeeded || again.KV.ModRevision != first.Revision {
		t.Fatalf("%+v", again)
	}
	for _, name := range strings.Split("bcd", "") {
		must[kubernetes.PutResponse](t)(client.Kubernetes.OptimisticPut(ctx, prefix+name, []byte(name), 0, kubernetes.PutOptions{}))
	}
	page := must[kubernetes.ListResponse](t)(client.Kubernetes.List(ctx, prefix, kubernetes.ListOptions{Limit: 2}))
	if len(page.Kvs) != 2 || page.Count != 4 {
		t.Fatalf("%+v", page)
	}
	rest := must[kubernetes.ListResponse](t)(client.Kubernetes.List(ctx, prefix, kubernetes.ListOptions{Revision: page.Revision, Continue: string(page.Kvs[1].Key) + "\x00"}))
	if len(rest.Kvs) != 2 || must[int64](t)(client.Kubernetes.Count(ctx, prefix, kubernetes.CountOptions{})) != 4 {
		t.Fatalf("%+v", rest)
	}
	if gone := must[kubernetes.DeleteResponse](t)(client.Kubernetes.OptimisticDelete(ctx, prefix+"a", first.Revision, kubernetes.DeleteOptions{})); !gone.Succeeded {
		t.Fatalf("%+v", gone)
	}
	if got := must[kubernetes.GetResponse](t)(client.Kubernetes.Get(ctx, prefix+"a", kubernetes.GetOptions{})); got.KV != nil {
		t.Fatalf("%+v", got)
	}
}
