// Package clients runs the unmodified Go client of etcd against a server.
//
// The variables of etcdctl (ETCDCTL_ENDPOINTS and others) select the server. Otherwise, SUBJECT_CMD
// starts one: it is a command with {dir} {port} {peer}, or the path of an etcd binary. Tests run in
// parallel on one server, each with its own key prefix. So a test must not expect exact revisions,
// which ../../diff compares.
package clients

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/harness/proxy"
)

var (
	serverAddr string
	realEtcd   bool
	// the login and the certificates for every client of the server
	access clientv3.Config
)

func TestMain(m *testing.M) { os.Exit(runSuite(m)) }

func runSuite(m *testing.M) int {
	// Most tests wait for something. The command line can still override this.
	_ = flag.Set("test.parallel", "16")
	first, _, _ := strings.Cut(os.Getenv("ETCDCTL_ENDPOINTS"), ",")
	if _, addr, found := strings.Cut(first, "://"); found {
		first = addr
	}
	if serverAddr = first; serverAddr != "" {
		access.Username, access.Password = os.Getenv("ETCDCTL_USER"), os.Getenv("ETCDCTL_PASSWORD")
		if authority := os.Getenv("ETCDCTL_CACERT"); authority != "" {
			info := transport.TLSInfo{TrustedCAFile: authority, CertFile: os.Getenv("ETCDCTL_CERT"), KeyFile: os.Getenv("ETCDCTL_KEY")}
			var err error
			if access.TLS, err = info.ClientConfig(); err != nil {
				fmt.Fprintln(os.Stderr, err)
				return 2
			}
		}
	} else {
		command := os.Getenv("SUBJECT_CMD")
		if command == "" {
			fmt.Fprintln(os.Stderr, "set ETCDCTL_ENDPOINTS or SUBJECT_CMD (the command that starts a server)")
			return 2
		}
		dir, err := os.MkdirTemp("", "clients")
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 2
		}
		defer os.RemoveAll(dir)
		server, err := launch.Start(command, dir+"/data")
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 2
		}
		defer server.Kill()
		serverAddr = server.Addr()
	}
	realEtcd = isRealEtcd()
	return m.Run()
}

// isRealEtcd recognizes the real etcd by a metric that only its backend has.
func isRealEtcd() bool {
	scheme := "http://"
	if access.TLS != nil {
		scheme = "https://"
	}
	resp, err := (&http.Client{Transport: &http.Transport{TLSClientConfig: access.TLS}}).Get(scheme + serverAddr + "/metrics")
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return err == nil && strings.Contains(string(body), "etcd_disk_backend_commit_duration_seconds")
}

func connect(t *testing.T, addr string, options ...grpc.DialOption) *clientv3.Client {
	t.Helper()
	config := access
	config.DialOptions = options
	return connectBy(t, addr, config)
}

func connectBy(t *testing.T, addr string, config clientv3.Config) *clientv3.Client {
	t.Helper()
	config.Endpoints, config.DialTimeout, config.Logger = []string{addr}, launch.Timeout, zap.NewNop()
	client, err := clientv3.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// start returns a client, a prefix that no other test uses, and a context with a time limit.
func start(t *testing.T) (*clientv3.Client, string, context.Context) {
	t.Helper()
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 3*launch.Timeout)
	t.Cleanup(cancel)
	return connect(t, serverAddr), "test/" + t.Name() + "/", ctx
}

// shortTTL, in seconds, is for a lease that must first survive on a busy machine, and then expire.
const shortTTL = 6

// canary returns a channel that is closed when a lease of this TTL has expired without a renewal.
func canary(t *testing.T, ctx context.Context, client *clientv3.Client, ttl int64) <-chan struct{} {
	t.Helper()
	lease := must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, ttl))
	key, expired := "canary/"+t.Name(), make(chan struct{})
	watch := client.Watch(ctx, key, clientv3.WithRev(put(t, ctx, client, key, "", clientv3.WithLease(lease.ID))+1))
	go func() {
		<-watch
		close(expired)
	}()
	return expired
}

func must[T any](t *testing.T) func(value T, err error) T {
	return func(value T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func put(t *testing.T, ctx context.Context, client clientv3.KV, key, value string, opts ...clientv3.OpOption) int64 {
	t.Helper()
	return must[*clientv3.PutResponse](t)(client.Put(ctx, key, value, opts...)).Header.Revision
}

func value(t *testing.T, ctx context.Context, client clientv3.KV, key string) string {
	t.Helper()
	got := must[*clientv3.GetResponse](t)(client.Get(ctx, key))
	if len(got.Kvs) == 0 {
		return "<absent>"
	}
	return string(got.Kvs[0].Value)
}

// collect reads watch responses until it has count events.
func collect(t *testing.T, ctx context.Context, watch clientv3.WatchChan, count int) []*clientv3.Event {
	t.Helper()
	var events []*clientv3.Event
	for len(events) < count {
		select {
		case resp, open := <-watch:
			if !open {
				t.Fatalf("the watch ended after %d of %d events", len(events), count)
			}
			if err := resp.Err(); err != nil {
				t.Fatalf("the watch failed after %d of %d events: %v", len(events), count, err)
			}
			events = append(events, resp.Events...)
		case <-ctx.Done():
			t.Fatalf("only %d of %d events arrived", len(events), count)
		}
	}
	if len(events) > count {
		t.Fatalf("%d events arrived, expected %d", len(events), count)
	}
	return events
}

// startProxy returns a proxy to the server, which is closed at the end of the test.
func startProxy(t *testing.T) *proxy.Proxy {
	t.Helper()
	p := must[*proxy.Proxy](t)(proxy.Start(serverAddr))
	t.Cleanup(p.Close)
	return p
}

// holdTraffic blocks both directions like a dead network, without closing a connection.
func holdTraffic(p *proxy.Proxy) { p.Set(proxy.Faults{Hold: true}, proxy.Faults{Hold: true}) }
