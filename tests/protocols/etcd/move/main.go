// Command move copies a state from the real etcd to a subject and back, with the unmodified etcdctl
// and etcdutl. It compares every key at every readable revision, leases, users and roles.
//
// A state is copied completely, or the command fails. The tests include a stream that ends early
// and a truncated file. configurations.go checks that etcd's configuration files keep working.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/harness/proxy"
)

var (
	etcd, etcdctl, etcdutl string
	subject, tenure        string
	scratch                string
)

type test struct {
	name string
	run  func(dir string) error
}

var tests = []test{
	{"following-keeps-leases-and-revisions", inFollowing},
	{"a-real-etcd-starts-from-our-snapshot", out},
	{"an-empty-store-goes-out", outEmpty},
	{"the-json-gateway-sends-the-same-file", gateway},
	{"a-snapshot-file-comes-in", inFile},
	{"a-live-etcd-comes-in", inLive},
	{"a-cut-stream-leaves-no-file", cut},
	{"a-file-that-is-not-whole-is-refused", unhashed},
	{"there-and-back", thereAndBack},
	{"every-peer-url-is-served", severalPeerURLs},
	{"certificates-win-over-auto-tls", autoTLSBesideCertificates},
	{"auto-tls-works-for-clients-only", autoTLSForClients},
	{"cipher-suites-have-their-go-names", goCipherSuites},
	{"metrics-are-served-over-tls", metricsOverTLS},
	{"a-self-signed-certificate-can-be-the-trusted-file", selfSigned},
}

func main() {
	flag.StringVar(&etcd, "etcd", os.Getenv("REF_CMD"), "path of the real etcd; etcdctl and etcdutl stand beside it (env REF_CMD)")
	flag.StringVar(&subject, "subject-cmd", os.Getenv("SUBJECT_CMD"), "command that starts a subject; its first word is the program (env SUBJECT_CMD)")
	only := flag.String("only", "", "run only the tests whose name matches")
	flag.Parse()
	os.Exit(run(*only))
}

func run(only string) int {
	wanted, err := regexp.Compile(only)
	if err != nil || etcd == "" || subject == "" {
		fmt.Fprintln(os.Stderr, "move: -etcd, -subject-cmd and a right -only are needed", err)
		return 2
	}
	etcdctl, etcdutl = filepath.Join(filepath.Dir(etcd), "etcdctl"), filepath.Join(filepath.Dir(etcd), "etcdutl")
	tenure = strings.Fields(subject)[0]
	if scratch, err = os.MkdirTemp("", "move"); err != nil {
		fmt.Fprintln(os.Stderr, "move:", err)
		return 2
	}
	defer os.RemoveAll(scratch)
	passed, failed := 0, 0
	var (
		mu    sync.Mutex
		group sync.WaitGroup
	)
	// The first test mostly waits, so the other tests run in parallel with it.
	slots := make(chan struct{}, 3)
	for _, t := range tests {
		if !wanted.MatchString(t.name) {
			continue
		}
		slots <- struct{}{}
		group.Go(func() {
			dir := filepath.Join(scratch, t.name)
			err := os.MkdirAll(dir, 0o755)
			if err == nil {
				err = t.run(dir)
			}
			<-slots
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				passed++
				return
			}
			failed++
			fmt.Printf("FAIL %s\nrepeat: -only '^%[1]s$'\n  %v\n", t.name, err)
		})
	}
	group.Wait()
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	if failed > 0 || passed == 0 {
		return 1
	}
	return 0
}

// out saves a snapshot of the subject with etcdctl, restores it with etcdutl, and checks the etcd
// that starts from it.
func out(dir string) error {
	ours, err := start(subject, filepath.Join(dir, "ours"))
	if err != nil {
		return err
	}
	defer ours.stop()
	if err := fill(ours.client); err != nil {
		return err
	}
	// Make the last change something other than a key: the restored revision must still not be
	// lower.
	if _, err := command(tenure, "--endpoints", ours.Addr(), "counter", "add", "c", "1"); err != nil {
		return err
	}
	return moveOut(dir, ours)
}

func outEmpty(dir string) error {
	ours, err := start(subject, filepath.Join(dir, "ours"))
	if err != nil {
		return err
	}
	defer ours.stop()
	return moveOut(dir, ours)
}

func moveOut(dir string, ours *server) error {
	want, err := stateOf(ours.client)
	if err != nil {
		return err
	}
	db := filepath.Join(dir, "db")
	if _, err := command(etcdctl, "--endpoints", ours.Addr(), "snapshot", "save", db); err != nil {
		return err
	}
	said, err := command(etcdutl, "snapshot", "status", db, "-w", "json")
	if err != nil {
		return err
	}
	var status struct {
		Revision int64
		TotalKey int
	}
	if err := json.Unmarshal([]byte(said), &status); err != nil {
		return err
	}
	if want.Revision > 1 && status.Revision != want.Revision || status.TotalKey != want.Live {
		return fmt.Errorf("etcdutl says %s, and it is revision %d with %d keys", said, want.Revision, want.Live)
	}
	theirs, err := restore(dir, db)
	if err != nil {
		return err
	}
	defer theirs.stop()
	return assertSameState(want, theirs.client)
}

func gateway(dir string) error {
	ours, err := start(subject, filepath.Join(dir, "ours"))
	if err != nil {
		return err
	}
	defer ours.stop()
	if err := fill(ours.client); err != nil {
		return err
	}
	response, err := http.Post("http://"+ours.Addr()+"/v3/maintenance/snapshot", "application/json", strings.NewReader("{}"))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	var whole []byte
	lines := json.NewDecoder(response.Body)
	for {
		var line struct {
			Result struct {
				Blob      []byte `json:"blob"`
				Remaining string `json:"remaining_bytes"`
			}
			Error any
		}
		if err := lines.Decode(&line); errors.Is(err, io.EOF) {
			break
		} else if err != nil || line.Error != nil {
			return fmt.Errorf("%v %v", err, line.Error)
		}
		whole = append(whole, line.Result.Blob...)
	}
	if len(whole) < 32 {
		return fmt.Errorf("%d bytes came", len(whole))
	}
	if sum := sha256.Sum256(whole[:len(whole)-32]); !bytes.Equal(sum[:], whole[len(whole)-32:]) {
		return errors.New("the hash at its end is another")
	}
	db := filepath.Join(dir, "db")
	if err := os.WriteFile(db, whole, 0o600); err != nil {
		return err
	}
	_, err = command(etcdutl, "snapshot", "status", db)
	return err
}

func inFile(dir string) error {
	return moveIn(dir, func(theirs *server) ([]string, error) {
		db := filepath.Join(dir, "db")
		_, err := command(etcdctl, "--endpoints", theirs.Addr(), "snapshot", "save", db)
		return []string{db}, err
	})
}

func inLive(dir string) error {
	return moveIn(dir, func(theirs *server) ([]string, error) { return []string{"http://" + theirs.Addr()}, nil })
}

// moveIn fills a real etcd, copies its state, and compares the subject that starts from the copy.
func moveIn(dir string, source func(*server) ([]string, error)) error {
	theirs, err := start(etcd, filepath.Join(dir, "theirs"))
	if err != nil {
		return err
	}
	defer theirs.stop()
	if err := fill(theirs.client); err != nil {
		return err
	}
	want, err := stateOf(theirs.client)
	if err != nil {
		return err
	}
	from, err := source(theirs)
	if err != nil {
		return err
	}
	copied := filepath.Join(dir, "copy")
	if _, err := command(tenure, slices.Concat([]string{"migrate", "from-etcd"}, from, []string{"--data-dir", copied, "--name", "n0"})...); err != nil {
		return err
	}
	ours, err := start(subject+" --name n0", copied)
	if err != nil {
		return err
	}
	defer ours.stop()
	return assertSameState(want, ours.client)
}

// inFollowing copies an etcd that continues to run. Its short lease is renewed for longer than its
// TTL, and must be complete in the copy.
func inFollowing(dir string) error {
	theirs, err := start(etcd, filepath.Join(dir, "theirs"))
	if err != nil {
		return err
	}
	defer theirs.stop()
	if err := fill(theirs.client); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*launch.Timeout)
	defer cancel()
	const ttl = 9
	short, err := theirs.client.Grant(ctx, ttl)
	if err != nil {
		return err
	}
	responses, err := theirs.client.KeepAlive(ctx, short.ID)
	if err != nil {
		return err
	}
	go func() {
		for range responses {
		}
	}()
	if _, err := theirs.client.Put(ctx, "renewed", "v", clientv3.WithLease(short.ID)); err != nil {
		return err
	}
	copied := filepath.Join(dir, "copy")
	follower := exec.CommandContext(ctx, tenure, "migrate", "from-etcd", theirs.Addr(), "--follow", "--data-dir", copied, "--name", "n0")
	var said bytes.Buffer
	follower.Stdout, follower.Stderr = &said, &said
	if err := follower.Start(); err != nil {
		return err
	}
	if err := theirs.AwaitWatchers(1); err != nil {
		return err
	}
	// A lease that is not renewed shows when the TTL has passed.
	canary, err := theirs.client.Grant(ctx, ttl)
	if err != nil {
		return err
	}
	for i := 0; ; i++ {
		if err := change(theirs.client, fmt.Sprint(i%9)); err != nil {
			return err
		}
		if leases, err := theirs.client.Leases(ctx); err != nil {
			return err
		} else if !slices.Contains(leases.Leases, clientv3.LeaseStatus{ID: canary.ID}) {
			break
		}
		// Every revision is compared later, so do not create too many.
		time.Sleep(200 * time.Millisecond)
	}
	// Add a user during the copy, because watches do not report changes of users.
	if _, err := theirs.client.UserAdd(ctx, "late", "secret"); err != nil {
		return err
	}
	if _, err := theirs.client.Compact(ctx, 40); err != nil {
		return err
	}
	_ = follower.Process.Signal(os.Interrupt)
	if err := follower.Wait(); err != nil {
		return fmt.Errorf("%w: %s", err, &said)
	}
	want, err := stateOf(theirs.client)
	if err != nil {
		return err
	}
	ours, err := start(subject+" --name n0", copied)
	if err != nil {
		return err
	}
	defer ours.stop()
	if responses, err = ours.client.KeepAlive(ctx, short.ID); err != nil {
		return err
	}
	go func() {
		for range responses {
		}
	}()
	return assertSameState(want, ours.client)
}

// cut ends the connection after nine tenths of a snapshot.
func cut(dir string) error {
	theirs, err := start(etcd, filepath.Join(dir, "theirs"))
	if err != nil {
		return err
	}
	defer theirs.stop()
	if err := fill(theirs.client); err != nil {
		return err
	}
	db := filepath.Join(dir, "db")
	if _, err := command(tenure, "--endpoints", theirs.Addr(), "snapshot", "save", "--format", "etcd", db); err != nil {
		return err
	}
	whole, err := os.Stat(db)
	if err != nil {
		return err
	}
	p, err := proxy.Start(theirs.Addr())
	if err != nil {
		return err
	}
	defer p.Close()
	p.Set(proxy.Faults{}, proxy.Faults{MaxBytes: whole.Size() * 9 / 10})
	short, copied := filepath.Join(dir, "short"), filepath.Join(dir, "copy")
	for _, args := range [][]string{
		{"--endpoints", p.Addr(), "snapshot", "save", "--format", "etcd", short},
		{"migrate", "from-etcd", p.Addr(), "--data-dir", copied, "--name", "n0"},
	} {
		if said, err := command(tenure, args...); err == nil {
			return fmt.Errorf("%v succeeds: %s", args, said)
		}
	}
	left, _ := filepath.Glob(short + "*")
	entries, _ := os.ReadDir(copied)
	if len(left)+len(entries) > 0 {
		return fmt.Errorf("files are left: %v %v", left, entries)
	}
	return nil
}

func unhashed(dir string) error {
	theirs, err := start(etcd, filepath.Join(dir, "theirs"))
	if err != nil {
		return err
	}
	defer theirs.stop()
	if err := fill(theirs.client); err != nil {
		return err
	}
	db := filepath.Join(dir, "db")
	if _, err := command(etcdctl, "--endpoints", theirs.Addr(), "snapshot", "save", db); err != nil {
		return err
	}
	whole, err := os.ReadFile(db)
	if err != nil {
		return err
	}
	flipped := bytes.Clone(whole)
	flipped[len(flipped)/2] ^= 1
	for name, content := range map[string][]byte{"nohash": whole[:len(whole)-32], "short": whole[:len(whole)/2], "flipped": flipped} {
		file, copied := filepath.Join(dir, name), filepath.Join(dir, name+"-copy")
		if err := os.WriteFile(file, content, 0o600); err != nil {
			return err
		}
		args := []string{"migrate", "from-etcd", file, "--data-dir", copied, "--name", "n0"}
		_, err := command(tenure, args...)
		var exit *exec.ExitError
		if !errors.As(err, &exit) || exit.ExitCode() != 65 {
			return fmt.Errorf("%s: %v instead of exit code 65", name, err)
		}
		if _, err := os.Stat(copied); err == nil {
			return fmt.Errorf("%s: a directory was made", name)
		}
		_, err = command(tenure, append(args, "--skip-hash-check")...)
		if name == "nohash" && err != nil || name == "short" && err == nil {
			return fmt.Errorf("%s, not checked: %v", name, err)
		}
	}
	return nil
}

func thereAndBack(dir string) error {
	theirs, err := start(etcd, filepath.Join(dir, "theirs"))
	if err != nil {
		return err
	}
	defer theirs.stop()
	if err := fill(theirs.client); err != nil {
		return err
	}
	copied := filepath.Join(dir, "copy")
	if _, err := command(tenure, "migrate", "from-etcd", "http://"+theirs.Addr(), "--data-dir", copied, "--name", "n0"); err != nil {
		return err
	}
	ours, err := start(subject+" --name n0", copied)
	if err != nil {
		return err
	}
	defer ours.stop()
	if err := change(ours.client, "here"); err != nil {
		return err
	}
	return moveOut(dir, ours)
}

// server is a running server with a client.
type server struct {
	*launch.Member
	client *clientv3.Client
}

func (s *server) stop() {
	s.client.Close()
	s.Kill()
}

func start(command, dir string) (*server, error) { return connect(launch.New(command, dir, 1)) }

// connect starts a lone member, and connects to it.
func connect(lone launch.Cluster) (*server, error) {
	if err := lone.Start(); err != nil {
		return nil, err
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{lone[0].Addr()}, Logger: zap.NewNop(), DialTimeout: launch.Timeout})
	if err != nil {
		lone.Kill()
		return nil, err
	}
	return &server{lone[0], client}, nil
}

// restore creates a directory with etcdutl and starts the real etcd in it.
func restore(dir, db string) (*server, error) {
	lone := launch.New(etcd, filepath.Join(dir, "restored"), 1)
	url := fmt.Sprintf("http://127.0.0.1:%d", lone[0].Peer)
	if _, err := command(etcdutl, "snapshot", "restore", db, "--name", "default", "--data-dir", lone[0].Dir, "--initial-cluster", "default="+url, "--initial-advertise-peer-urls", url); err != nil {
		return nil, err
	}
	return connect(lone)
}

func command(name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	var stderr bytes.Buffer
	cmd.Stderr, cmd.Env = &stderr, append(os.Environ(), "ETCDCTL_DIAL_TIMEOUT=1m")
	said, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s%s", filepath.Base(name), strings.Join(args, " "), err, said, &stderr)
	}
	return string(said), nil
}

// fill creates a state with everything that a snapshot must contain.
func fill(client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	for _, id := range []clientv3.LeaseID{7, 1 << 60, -5} {
		if _, err := clientv3.RetryLeaseClient(client).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(id), TTL: 3600}); err != nil {
			return err
		}
	}
	for i := range 30 {
		if err := change(client, fmt.Sprint(i%7)); err != nil {
			return err
		}
	}
	if err := addUser(ctx, client); err != nil {
		return err
	}
	var many []clientv3.Op
	for i := range 100 {
		many = append(many, clientv3.OpPut(fmt.Sprintf("many/%03d", i), strings.Repeat("x", i*20)))
	}
	if _, err := client.Txn(ctx).Then(many...).Commit(); err != nil {
		return err
	}
	if _, err := client.Delete(ctx, "many/04", clientv3.WithPrefix()); err != nil {
		return err
	}
	if _, err := client.Put(ctx, "large", strings.Repeat("y", 1_300_000)); err != nil {
		return err
	}
	if _, err := client.Compact(ctx, 25); err != nil {
		return err
	}
	return change(client, "last")
}

// addUser adds a user who may read keys that begin with "a".
func addUser(ctx context.Context, client *clientv3.Client) error {
	_, err := client.RoleAdd(ctx, "reader")
	if err == nil {
		_, err = client.RoleGrantPermission(ctx, "reader", "a", "b", clientv3.PermissionType(clientv3.PermRead))
	}
	if err == nil {
		_, err = client.UserAdd(ctx, "ann", "secret")
	}
	if err == nil {
		_, err = client.UserGrantRole(ctx, "ann", "reader")
	}
	return err
}

// change writes, overwrites and deletes keys, and attaches them to leases or detaches them.
func change(client *clientv3.Client, name string) error {
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	_, err := client.Txn(ctx).Then(
		clientv3.OpPut("a/"+name, "\x00\xff binary"), clientv3.OpPut("b/"+name, ""), clientv3.OpDelete("c/"+name),
		clientv3.OpPut("leased/"+name, "v", clientv3.WithLease(7)), clientv3.OpPut("other/"+name, "v", clientv3.WithLease(-5)),
	).Commit()
	if err == nil {
		_, err = client.Put(ctx, "c/"+name, "again")
	}
	if err == nil {
		_, err = client.Delete(ctx, "b/"+name)
	}
	return err
}

// state is everything that clients can see of a store.
type state struct {
	Revision, Compacted int64
	Live                int
	// Each line is a key at a revision, an event of the history, or a lease.
	Lines []string
}

func stateOf(client *clientv3.Client) (*state, error) {
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	now, err := client.Get(ctx, "\x00", clientv3.WithFromKey())
	if err != nil {
		return nil, err
	}
	found := &state{Revision: now.Header.Revision, Live: len(now.Kvs)}
	// A watch of an empty store has no events.
	if found.Revision > 1 {
		watch := client.Watch(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithRev(1))
		if first := <-watch; first.CompactRevision > 0 {
			found.Compacted = first.CompactRevision
		}
	}
	for revision := max(found.Compacted, 1); revision <= found.Revision; revision++ {
		at, err := client.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithRev(revision))
		if err != nil {
			return nil, fmt.Errorf("at revision %d: %w", revision, err)
		}
		for _, kv := range at.Kvs {
			found.Lines = append(found.Lines, fmt.Sprintf("at %d %s", revision, line(kv)))
		}
	}
	return found, found.addLeases(ctx, client)
}

func line(kv *mvccpb.KeyValue) string {
	bytes, _ := proto.MarshalOptions{Deterministic: true}.Marshal(kv)
	return fmt.Sprintf("%q created %d changed %d version %d lease %d %x", kv.Key, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, sha256.Sum256(bytes))
}

func (s *state) addLeases(ctx context.Context, client *clientv3.Client) error {
	leases, err := client.Leases(ctx)
	if err != nil {
		return err
	}
	var lines []string
	for _, lease := range leases.Leases {
		left, err := client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		if err != nil {
			return err
		}
		slices.SortFunc(left.Keys, bytes.Compare)
		lines = append(lines, fmt.Sprintf("lease %d of %d s with %q", lease.ID, left.GrantedTTL, left.Keys))
	}
	slices.Sort(lines)
	s.Lines = append(s.Lines, lines...)
	return s.addUsers(ctx, client)
}

func (s *state) addUsers(ctx context.Context, client *clientv3.Client) error {
	status, err := client.AuthStatus(ctx)
	if err != nil {
		return err
	}
	s.Lines = append(s.Lines, fmt.Sprintf("users at %d, enabled: %v", status.AuthRevision, status.Enabled))
	users, err := client.UserList(ctx)
	if err != nil {
		return err
	}
	for _, name := range users.Users {
		user, err := client.UserGet(ctx, name)
		if err != nil {
			return err
		}
		s.Lines = append(s.Lines, fmt.Sprintf("user %s with %v", name, user.Roles))
	}
	roles, err := client.RoleList(ctx)
	if err != nil {
		return err
	}
	for _, name := range roles.Roles {
		role, err := client.RoleGet(ctx, name)
		if err != nil {
			return err
		}
		for _, may := range role.Perm {
			s.Lines = append(s.Lines, fmt.Sprintf("role %s may %v %q to %q", name, may.PermType, may.Key, may.RangeEnd))
		}
	}
	return nil
}

// assertSameState compares the state of a server with the expected one, and then checks that a
// write gets the next revision.
func assertSameState(want *state, client *clientv3.Client) error {
	got, err := stateOf(client)
	if err != nil {
		return err
	}
	if got.Revision != want.Revision || got.Compacted != want.Compacted {
		return fmt.Errorf("revision %d, compacted %d instead of %d, %d", got.Revision, got.Compacted, want.Revision, want.Compacted)
	}
	for i := range max(len(want.Lines), len(got.Lines)) {
		if i >= len(want.Lines) || i >= len(got.Lines) || want.Lines[i] != got.Lines[i] {
			return fmt.Errorf("line %d of %d and %d differs:\n  %s\n  %s", i, len(want.Lines), len(got.Lines), at(want.Lines, i), at(got.Lines, i))
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	put, err := client.Put(ctx, "next", "v")
	if err != nil {
		return err
	}
	if put.Header.Revision != want.Revision+1 {
		return fmt.Errorf("the next revision is %d after %d", put.Header.Revision, want.Revision)
	}
	if want.Live == 0 {
		return nil
	}
	return logIn(ctx, client)
}

// logIn turns on access control. The copied user must be able to log in with the old password.
func logIn(ctx context.Context, client *clientv3.Client) error {
	_, err := client.UserAdd(ctx, "root", "root")
	if err == nil {
		_, err = client.UserGrantRole(ctx, "root", "root")
	}
	if err == nil {
		_, err = client.AuthEnable(ctx)
	}
	if err != nil {
		return err
	}
	ann, err := clientv3.New(clientv3.Config{Endpoints: client.Endpoints(), Username: "ann", Password: "secret", Logger: zap.NewNop(), DialTimeout: launch.Timeout})
	if err != nil {
		return fmt.Errorf("ann cannot log in: %w", err)
	}
	defer ann.Close()
	if _, err := ann.Get(ctx, "a/last"); err != nil {
		return err
	}
	if _, err := ann.Get(ctx, "c/last"); err == nil {
		return errors.New("ann can read a key without permission")
	}
	return nil
}

func at(lines []string, i int) string {
	if i < len(lines) {
		return lines[i]
	}
	return "(nothing)"
}
