package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"tenure.dev/tests/harness/launch"
)

// progressLimit is how long a majority may take to serve again after a fault, and every member
// after a heal.
var progressLimit = launch.Limit(10 * time.Second)

// cluster contains the members under test, with their network and disks.
type cluster struct {
	directory string
	net       *network // nil if all members are on loopback
	members   []*member
}

// member is a server with its disk.
type member struct {
	*launch.Member
	index  int
	disk   *disk // nil on loopback
	mayEnd bool  // its disk is full or broken, so it may exit
	broken bool  // its disk must be replaced
}

func newCluster(o *options, net *network, directory string) (c *cluster, err error) {
	c = &cluster{directory: directory, net: net}
	servers := launch.New(o.command, directory, o.members)
	for i, server := range servers {
		m := &member{Member: server, index: i}
		c.members = append(c.members, m)
		// Clients keep the address while the member is down.
		m.Port = launch.Reserve()
		if net != nil {
			m.IP, m.Port, m.Peer = nodeIP(i), 2379, 2380
			m.Enter = func() error { return enter(net.names[i], func() error { return nil }) }
			if m.disk, err = newDisk(m.Dir+".image", m.Dir, diskSize+int64(o.payments)*diskPerPayment); err != nil {
				return nil, err
			}
			m.Dir = filepath.Join(m.Dir, "data")
		}
		if m.Log, err = os.Create(filepath.Join(directory, "evidence", m.Name+".log")); err != nil {
			return nil, err
		}
	}
	if o.upgrade || o.payments > 0 {
		return c, nil // the scenario chooses each member's release
	}
	return c, servers.Start()
}

func (c *cluster) describeNetwork() string {
	if c.net == nil {
		return "on loopback"
	}
	return "each with its own network namespace and disk"
}

func (c *cluster) stop() {
	for _, m := range c.members {
		m.Kill()
	}
	for _, m := range c.members {
		if m.disk != nil {
			_ = unix.Unmount(m.disk.at, unix.MNT_DETACH)
			m.disk = nil
		}
	}
}

// limitFiles limits the size of each file of the member. Without a separate file system, this is
// the closest thing to a full disk.
func (m *member) limitFiles(bytes uint64) error {
	limit := unix.Rlimit{Cur: bytes, Max: unix.RLIM_INFINITY}
	return unix.Prlimit(m.Pid(), unix.RLIMIT_FSIZE, &limit, nil)
}

// endedByItself reports whether the process has ended although this test did not kill it and its
// disk works.
func (m *member) endedByItself() bool { return m.Crashed() && !m.mayEnd }

// addrs returns the client addresses of some members.
func (c *cluster) addrs(members []int) []string {
	addrs := make([]string, len(members))
	for i, index := range members {
		addrs[i] = c.members[index].Addr()
	}
	return addrs
}

// quickly makes clients reconnect soon after a failure. The test must measure the server, not the
// back-off of the library.
var quickly = grpc.WithConnectParams(grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.3, Jitter: 0.2, MaxDelay: 400 * time.Millisecond},
	MinConnectTimeout: time.Second,
})

func (c *cluster) client(members []int) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: c.addrs(members), Logger: zap.NewNop(), DialTimeout: launch.Timeout, DialOptions: []grpc.DialOption{quickly},
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 2 * time.Second, MaxCallRecvMsgSize: 1 << 30,
	})
}

// dial opens a plain connection to one member, without retries that would hide its errors.
func (c *cluster) dial(index int) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+c.members[index].Addr(), grpc.WithTransportCredentials(insecure.NewCredentials()), quickly,
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
}

// call runs f with a new connection.
func (c *cluster) call(index int, limit time.Duration, f func(context.Context, *grpc.ClientConn) error) error {
	conn, err := c.dial(index)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return f(ctx, conn)
}

// despiteElections repeats a call while it times out or the cluster is unavailable. It returns any
// other error at once.
func despiteElections(call func() error) (err error) {
	late := launch.Until(progressLimit, func() error {
		err = call()
		code := status.Code(err)
		// The client library replaces the status by errors of its own.
		if known := (rpctypes.EtcdError{}); errors.As(err, &known) {
			code = known.Code()
		}
		if code == codes.Unavailable || code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded) {
			return err
		}
		return nil
	})
	return cmp.Or(late, err)
}

// leader asks every member, and returns the leader of the newest term.
func (c *cluster) leader() (leader int, err error) {
	err = launch.Until(progressLimit, func() error {
		terms := make([]uint64, len(c.members)) // the terms of the members that consider themselves the leader
		var group sync.WaitGroup
		for i := range c.members {
			group.Go(func() {
				_ = c.call(i, 2*time.Second, func(ctx context.Context, conn *grpc.ClientConn) error {
					status, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
					if err == nil && status.Leader != 0 && status.Leader == status.Header.MemberId {
						terms[i] = status.RaftTerm
					}
					return err
				})
			})
		}
		group.Wait()
		if leader = slices.Index(terms, slices.Max(terms)); terms[leader] == 0 {
			return errors.New("no member claims to be the leader")
		}
		return nil
	})
	return leader, err
}

// writeAndRead makes one write and one linearizable read at one member.
func writeAndRead(ctx context.Context, conn *grpc.ClientConn, key string) error {
	kv := pb.NewKVClient(conn)
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte("x")}); err != nil {
		return err
	}
	_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
	return err
}

// serves waits until a member serves, or until ctx ends. A request may be lost in a fault, so
// attempts are short. They grow after each timeout, because the machine may be slow.
func (c *cluster) serves(ctx context.Context, index int, limit time.Duration) error {
	attempt := 1500 * time.Millisecond
	return launch.Until(limit, func() error {
		if ctx.Err() != nil {
			return nil
		}
		began := time.Now()
		err := c.call(index, attempt, func(ctx context.Context, conn *grpc.ClientConn) error {
			return writeAndRead(ctx, conn, fmt.Sprintf("progress/%d", index))
		})
		if err != nil {
			attempt = max(attempt, time.Since(began)*3/2)
			return fmt.Errorf("%s: %w", c.members[index].Name, err)
		}
		return nil
	})
}

// progress waits until each of these members serves a write and a linearizable read, and returns
// how long the slowest took.
func (c *cluster) progress(members []int, limit time.Duration) (time.Duration, error) {
	began := time.Now()
	problems := make([]error, len(members))
	var group sync.WaitGroup
	for i, index := range members {
		group.Go(func() { problems[i] = c.serves(context.Background(), index, limit) })
	}
	group.Wait()
	if err := errors.Join(problems...); err != nil {
		return 0, fmt.Errorf("no progress: %w", err)
	}
	return time.Since(began), nil
}

// anyProgress is like progress, but waits for only one of these members.
func (c *cluster) anyProgress(members []int, limit time.Duration) (time.Duration, error) {
	began := time.Now()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	outcomes := make(chan error, len(members))
	for _, index := range members {
		go func() { outcomes <- c.serves(ctx, index, limit) }()
	}
	var problems []error
	for range members {
		err := <-outcomes
		if err == nil {
			return time.Since(began), nil
		}
		problems = append(problems, err)
	}
	return 0, fmt.Errorf("no progress: %w", errors.Join(problems...))
}

func all(members int) []int {
	list := make([]int, members)
	for i := range list {
		list[i] = i
	}
	return list
}

func without(list []int, gone ...int) []int {
	return slices.DeleteFunc(slices.Clone(list), func(i int) bool { return slices.Contains(gone, i) })
}
