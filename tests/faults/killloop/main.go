// Command killloop kills a server with SIGKILL at random moments, while the real Go client causes
// load. It restarts the server on the same directory, and checks its state:
//
//   - K1: every acknowledged write exists, or a later write to the same key.
//   - K2: a value that was acknowledged or read never returns to an older one.
//   - K3: the revision of the store never goes back, and a mod_revision is never used for two
//     contents.
//   - K4: a write with an unknown outcome exists completely or not at all. (Each transaction writes
//     a pair.)
//   - K5: a counter is written only by the owner of a concurrency.Mutex, in a transaction that
//     requires the ownership. It has no gaps, and the tokens of its owners (the create revisions of
//     the lock key) never go back. Two holders at once would violate one of these.
//   - K6: a lease and its keys survive the kill.
//
// Lost writes of the disk are tested in the simulator, because the kernel still has the page cache
// of a killed process. -seed repeats the times of the kills, but not the load.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"tenure.dev/tests/harness/launch"
)

const (
	uniqueWriters = 4
	hotKeys       = 3
	hotWriters    = 2 // per key
	pairWriters   = 2
	lockers       = 3
)

type options struct {
	command string
	rounds  int
	seed    uint64
	load    time.Duration
	budget  time.Duration
	dir     string
	check   bool
}

func main() {
	var o options
	flag.StringVar(&o.command, "cmd", os.Getenv("SUBJECT_CMD"), "command that starts the server, with {dir} {port} {peer}; a path alone is an etcd binary (env SUBJECT_CMD)")
	flag.IntVar(&o.rounds, "rounds", 50, "kills")
	flag.Uint64Var(&o.seed, "seed", uint64(time.Now().UnixNano()), "seed of the moments at which the server is killed")
	flag.DurationVar(&o.load, "load", time.Second, "longest load before a kill")
	flag.DurationVar(&o.budget, "budget", 0, "skip the rounds that would start after this time; 0: no limit")
	flag.StringVar(&o.dir, "dir", "", "parent of the data directory; kept after a failure")
	flag.BoolVar(&o.check, "selfcheck", false, "prove that the loop can fail: bring back an older copy of the directory in round 3, which must be noticed")
	flag.Parse()
	code, err := run(&o)
	if err != nil {
		fmt.Fprintln(os.Stderr, "killloop:", err)
		code = 2
	}
	os.Exit(code)
}

func run(o *options) (int, error) {
	if o.command == "" {
		return 2, errors.New("-cmd or SUBJECT_CMD must say how to start the server")
	}
	scratch, err := os.MkdirTemp(o.dir, "killloop")
	if err != nil {
		return 2, err
	}
	l := &loop{o: o, rng: rand.New(rand.NewPCG(o.seed, 1)), dir: filepath.Join(scratch, "data"), ledger: newLedger()}
	l.server = launch.New(o.command, l.dir, 1)[0]
	// The client still reconnects for a moment after a kill, and must not reach another server.
	l.server.Port = launch.Reserve()
	fmt.Printf("seed %d\n", o.seed)
	passed, failed := 0, 0
	started := time.Now()
	for round := 1; round <= o.rounds; round++ {
		if o.budget > 0 && time.Since(started) > o.budget {
			fmt.Printf("the time of %v is over: %d rounds are skipped\n", o.budget, o.rounds-round)
			o.rounds = round
		}
		problems := l.round(round)
		if o.check && len(problems) == 0 {
			if err := l.sabotage(round); err != nil {
				return 2, err
			}
		}
		if len(problems) == 0 {
			passed++
			continue
		}
		failed++
		fmt.Printf("FAIL round %d\nrepeat: -seed %d -rounds %[1]d\n", round, o.seed)
		for i, problem := range problems {
			if i == 20 {
				fmt.Printf("  and %d more\n", len(problems)-i)
				break
			}
			fmt.Println("  " + problem)
		}
		fmt.Printf("  data directory: %s\n", l.dir)
		break // later problems would only be consequences of the lost write
	}
	l.server.Kill()
	b := l.ledger
	fmt.Printf("%d writes acknowledged, %d with unknown outcome, %d lock grants, %d leases, %d kills while starting, %v\n",
		b.acked, b.unknown, b.grants, len(b.leases), l.earlyKills, time.Since(started).Round(time.Millisecond))
	if o.check {
		noticed := failed
		passed, failed = noticed, 1-noticed
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	if failed == 0 && passed > 0 {
		return 0, os.RemoveAll(scratch)
	}
	return 1, nil
}

type loop struct {
	o          *options
	rng        *rand.Rand
	dir        string
	server     *launch.Member
	ledger     *ledger
	earlyKills int
}

// restart starts the server on its data, and returns a client. Every fourth time, it first kills
// the server at a random moment of its start.
func (l *loop) restart() (*clientv3.Client, error) {
	for l.rng.IntN(4) == 0 {
		if err := l.server.Spawn(); err != nil {
			return nil, err
		}
		time.Sleep(time.Duration(l.rng.IntN(250)) * time.Millisecond)
		if l.server.Kill(); l.server.Crashed() {
			return nil, fmt.Errorf("the server ended by itself while starting:\n%s", l.server.Output())
		}
		l.earlyKills++
	}
	if err := l.server.Cluster.Start(); err != nil {
		return nil, err
	}
	return clientv3.New(clientv3.Config{Endpoints: []string{l.server.Addr()}, DialTimeout: launch.Timeout, Logger: zap.NewNop()})
}

func (l *loop) round(round int) []string {
	client, err := l.restart()
	if err != nil {
		return []string{"start: " + err.Error()}
	}
	defer client.Close()
	if problems := l.ledger.verify(client); len(problems) > 0 {
		return problems
	}
	ackedBefore, grantsBefore := l.ledger.acked, l.ledger.grants
	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	for i := range uniqueWriters {
		group.Go(func() { l.ledger.writeUnique(ctx, client, round, i) })
	}
	for i := range hotKeys * hotWriters {
		group.Go(func() { l.ledger.writeHot(ctx, client, i%hotKeys) })
	}
	for i := range pairWriters {
		group.Go(func() { l.ledger.writePairs(ctx, client, i) })
	}
	for i := range lockers {
		group.Go(func() {
			// On a busy machine, a short session may expire. Then the locker begins another one.
			for ctx.Err() == nil {
				l.ledger.lockAndCount(ctx, client, fmt.Sprintf("r%d-%d", round, i))
			}
		})
	}
	group.Go(func() { l.ledger.holdLease(ctx, client, round) })
	load := 100*time.Millisecond + time.Duration(l.rng.Int64N(int64(l.o.load)))
	// Even on a slow machine, each kill must have acknowledged writes to lose. Every fifth round
	// also lasts until the locks of killed holders have expired, and the lock is granted again.
	err = l.server.Await(func() error {
		l.ledger.mu.Lock()
		defer l.ledger.mu.Unlock()
		if l.ledger.acked == ackedBefore {
			return errors.New("no write was acknowledged")
		}
		if round%5 == 0 && l.ledger.grants == grantsBefore {
			return errors.New("the lock was not granted again")
		}
		return nil
	})
	time.Sleep(load)
	l.server.Kill()
	cancel()
	// Close the client first: after a cancelled Lock, the cleanup of concurrency.Mutex waits for a
	// server until the client is closed.
	client.Close()
	group.Wait()
	if l.server.Crashed() {
		return []string{"the server ended by itself:\n" + l.server.Output()}
	}
	if err != nil {
		return []string{err.Error()}
	}
	if problems := l.ledger.takeProblems(); len(problems) > 0 {
		return problems
	}
	if round == l.o.rounds { // check after the last kill, too
		return l.last()
	}
	return nil
}

// sabotage copies the directory after round 2 and restores the copy after round 3, like a disk that
// lost its newest writes.
func (l *loop) sabotage(round int) error {
	backup := l.dir + ".older"
	switch round {
	case 2:
		return os.CopyFS(backup, os.DirFS(l.dir))
	case 3:
		if err := os.RemoveAll(l.dir); err != nil {
			return err
		}
		return os.Rename(backup, l.dir)
	}
	return nil
}

func (l *loop) last() []string {
	client, err := l.restart()
	if err != nil {
		return []string{"start: " + err.Error()}
	}
	defer client.Close()
	return l.ledger.verify(client)
}

// ledger records everything that was acknowledged or read, and must therefore survive a kill.
type ledger struct {
	mu       sync.Mutex
	unique   map[string]int64 // key -> revision of its acknowledged write
	maybe    map[string]bool  // unique keys with an unknown outcome
	hot      map[string]int64 // key -> highest number acknowledged or read
	pairs    map[string]int64 // pair name -> highest number acknowledged or read
	content  map[int64]string // mod_revision -> what was first seen under it
	leases   map[int64]string // granted and acknowledged, with the key attached
	given    map[int64]bool   // the counter values whose write under the mutex was acknowledged
	revision int64
	counter  int64 // the highest value of the mutex's counter that was acknowledged or read
	token    int64 // the newest owner's token seen in the register
	acked    int
	unknown  int
	grants   int
	problems []string
}

func newLedger() *ledger {
	return &ledger{unique: map[string]int64{}, maybe: map[string]bool{}, hot: map[string]int64{}, pairs: map[string]int64{},
		content: map[int64]string{}, leases: map[int64]string{}, given: map[int64]bool{}}
}

func (b *ledger) problem(format string, args ...any) {
	b.problems = append(b.problems, fmt.Sprintf(format, args...))
}

func (b *ledger) takeProblems() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	problems := b.problems
	b.problems = nil
	return problems
}

// sawRevision remembers the newest revision of a header. Responses can arrive out of order, so it
// keeps the maximum.
func (b *ledger) sawRevision(revision int64) { b.revision = max(b.revision, revision) }

// sawContent checks that a revision is used for only one content. Keys of one transaction share a
// revision, so the key is part of the content.
func (b *ledger) sawContent(revision int64, owner, key, value string) {
	mine := owner + "|" + key + "=" + value
	first, known := b.content[revision]
	if !known {
		b.content[revision] = mine
		return
	}
	sameOwner := strings.SplitN(first, "|", 2)[0] == owner
	sameKey := strings.HasPrefix(first, owner+"|"+key+"=")
	if !sameOwner || sameKey && first != mine {
		b.problem("K3: revision %d was used for %s and for %s", revision, first, mine)
	}
}

// refused returns whether the error means that the write did not happen. Otherwise the outcome is
// unknown.
func refused(err error) bool {
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return true
	}
	switch status.Code(err) {
	case codes.InvalidArgument, codes.NotFound, codes.FailedPrecondition:
		return true
	}
	return false
}

func bounded(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, launch.Timeout)
}

func (b *ledger) writeUnique(ctx context.Context, client *clientv3.Client, round, writer int) {
	for n := 0; ctx.Err() == nil; n++ {
		key := fmt.Sprintf("unique/%03d/%d/%06d", round, writer, n)
		call, cancel := bounded(ctx)
		resp, err := client.Put(call, key, key)
		cancel()
		b.mu.Lock()
		switch {
		case err == nil:
			b.acked++
			b.unique[key] = resp.Header.Revision
			b.sawRevision(resp.Header.Revision)
			b.sawContent(resp.Header.Revision, "unique:"+key, key, key)
		case !refused(err):
			b.unknown++
			b.maybe[key] = true
		}
		b.mu.Unlock()
		if err != nil {
			return
		}
	}
}

// writeHot increases a number by compare-and-set, so it grows by one for each success, no matter
// who wins.
func (b *ledger) writeHot(ctx context.Context, client *clientv3.Client, index int) {
	key := fmt.Sprintf("hot/%d", index)
	for ctx.Err() == nil {
		call, cancel := bounded(ctx)
		got, err := client.Get(call, key)
		cancel()
		if err != nil {
			return
		}
		number, modified := int64(0), int64(0)
		if len(got.Kvs) > 0 {
			number, _ = strconv.ParseInt(string(got.Kvs[0].Value), 10, 64)
			modified = got.Kvs[0].ModRevision
		}
		next := strconv.FormatInt(number+1, 10)
		call, cancel = bounded(ctx)
		resp, err := client.Txn(call).If(clientv3.Compare(clientv3.ModRevision(key), "=", modified)).Then(clientv3.OpPut(key, next)).Commit()
		cancel()
		b.mu.Lock()
		if err == nil && resp.Succeeded {
			b.acked++
			if b.hot[key] >= number+1 {
				// Another writer may already have got a larger number, but never the same one.
				if first, known := b.content[resp.Header.Revision]; known {
					b.problem("K3: revision %d returned twice: %s and %s=%s", resp.Header.Revision, first, key, next)
				}
			}
			b.hot[key] = max(b.hot[key], number+1)
			b.sawRevision(resp.Header.Revision)
			b.sawContent(resp.Header.Revision, "hot", key, next)
		} else if err != nil && !refused(err) {
			b.unknown++
		}
		b.mu.Unlock()
		if err != nil {
			return
		}
	}
}

// writePairs writes one number to two keys in one transaction, and deletes a third key that exists
// only in between.
func (b *ledger) writePairs(ctx context.Context, client *clientv3.Client, writer int) {
	name := fmt.Sprintf("pair/%d", writer)
	b.mu.Lock()
	number := b.pairs[name]
	b.mu.Unlock()
	for ctx.Err() == nil {
		number++
		value := strconv.FormatInt(number, 10)
		call, cancel := bounded(ctx)
		resp, err := client.Txn(call).Then(clientv3.OpPut(name+"/left", value), clientv3.OpPut(name+"/right", value)).Commit()
		cancel()
		b.mu.Lock()
		if err == nil {
			b.acked++
			b.pairs[name] = number
			b.sawRevision(resp.Header.Revision)
			b.sawContent(resp.Header.Revision, name, name+"/left", value)
		} else if !refused(err) {
			b.unknown++
		}
		b.mu.Unlock()
		if err != nil {
			return
		}
	}
}

const (
	lockName = "lock/register"
	register = "register"
)

// lockAndCount takes the mutex with the recipe of the client library, and increases the counter.
// The write requires only the ownership, and does not compare the counter. So a second holder would
// repeat a number, or bring back an older token.
func (b *ledger) lockAndCount(ctx context.Context, client *clientv3.Client, owner string) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(2), concurrency.WithContext(ctx))
	if err != nil {
		return
	}
	defer session.Orphan() // like a killed holder: the lock expires
	for ctx.Err() == nil {
		mutex := concurrency.NewMutex(session, lockName)
		if err := mutex.Lock(ctx); err != nil {
			return
		}
		token, err := tokenOf(ctx, client, mutex)
		if err != nil {
			return
		}
		b.mu.Lock()
		known := b.counter
		b.mu.Unlock()
		call, cancel := bounded(ctx)
		got, err := client.Get(call, register)
		cancel()
		if err != nil {
			return
		}
		count, previous := parseRegister(got)
		value := fmt.Sprintf("%d %d %s", count+1, token, owner)
		call, cancel = bounded(ctx)
		resp, err := client.Txn(call).If(mutex.IsOwner()).Then(clientv3.OpPut(register, value)).Commit()
		cancel()
		b.mu.Lock()
		b.readRegister(count, previous)
		switch {
		case err == nil && resp.Succeeded:
			b.acked++
			b.grants++
			// Only the success proves that this client was still the owner when it read: its
			// lease may have expired at any time.
			if previous > token {
				b.problem("K5: the owner with token %d read a register written under the later token %d", token, previous)
			}
			// Two simultaneous holders would both read the same count, so `known` alone would miss
			// them.
			if count+1 <= known || b.given[count+1] {
				b.problem("K5: count %d was given twice, now to %s", count+1, owner)
			}
			b.given[count+1] = true
			b.readRegister(count+1, token)
			b.sawRevision(resp.Header.Revision)
			b.sawContent(resp.Header.Revision, "register", register, value)
		case err != nil && !refused(err):
			b.unknown++
		}
		b.mu.Unlock()
		if err != nil {
			return
		}
		call, cancel = bounded(ctx)
		err = mutex.Unlock(call)
		cancel()
		if err != nil {
			return
		}
	}
}

func (b *ledger) readRegister(count, token int64) {
	b.counter = max(b.counter, count)
	b.token = max(b.token, token)
}

// tokenOf returns the create revision of the lock key, which is the order in which the recipe
// serves waiters.
func tokenOf(ctx context.Context, client *clientv3.Client, mutex *concurrency.Mutex) (int64, error) {
	call, cancel := bounded(ctx)
	defer cancel()
	got, err := client.Get(call, mutex.Key())
	if err != nil {
		return 0, err
	}
	if len(got.Kvs) == 0 {
		return 0, errors.New("the lock key is gone")
	}
	return got.Kvs[0].CreateRevision, nil
}

func parseRegister(got *clientv3.GetResponse) (count, token int64) {
	if len(got.Kvs) > 0 {
		_, _ = fmt.Sscan(string(got.Kvs[0].Value), &count, &token)
	}
	return count, token
}

// holdLease grants a long lease with one key. Both must survive the kill.
func (b *ledger) holdLease(ctx context.Context, client *clientv3.Client, round int) {
	call, cancel := bounded(ctx)
	defer cancel()
	lease, err := client.Grant(call, 3600)
	if err != nil {
		return
	}
	key := fmt.Sprintf("leased/%03d", round)
	if _, err := client.Put(call, key, "here", clientv3.WithLease(lease.ID)); err != nil {
		return
	}
	b.mu.Lock()
	b.leases[int64(lease.ID)] = key
	b.mu.Unlock()
}

// verify reads everything at one revision after a restart, and compares it with the ledger.
func (b *ledger) verify(client *clientv3.Client) []string {
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	all, err := client.Get(ctx, "", clientv3.WithPrefix())
	if err != nil {
		return []string{"reading after the restart: " + err.Error()}
	}
	b.mu.Lock()
	if all.Header.Revision < b.revision {
		b.problem("K3: the revision went back from %d to %d", b.revision, all.Header.Revision)
	}
	b.sawRevision(all.Header.Revision)
	values, modified := map[string]string{}, map[string]int64{}
	for _, kv := range all.Kvs {
		values[string(kv.Key)], modified[string(kv.Key)] = string(kv.Value), kv.ModRevision
		if kv.ModRevision > all.Header.Revision {
			b.problem("K3: key %s has revision %d, above the store's %d", kv.Key, kv.ModRevision, all.Header.Revision)
		}
	}
	b.verifyUnique(values, modified)
	b.verifyHot(values, modified)
	b.verifyPairs(values, modified)
	b.verifyRegister(all, values, modified)
	leases := make(map[int64]string, len(b.leases))
	for id, key := range b.leases {
		leases[id] = key
	}
	b.mu.Unlock()
	b.verifyLeases(ctx, client, leases, values)
	return b.takeProblems()
}

func (b *ledger) verifyUnique(values map[string]string, modified map[string]int64) {
	for key, revision := range b.unique {
		if values[key] != key {
			b.problem("K1: acknowledged write %s is lost", key)
		} else if modified[key] != revision {
			b.problem("K3: %s was acknowledged at revision %d and is now at %d", key, revision, modified[key])
		}
	}
	for key, value := range values {
		if !strings.HasPrefix(key, "unique/") {
			continue
		}
		if value != key {
			b.problem("K4: %s has the value %q, which was never written", key, value)
		}
		_, acked := b.unique[key]
		if !acked && !b.maybe[key] {
			b.problem("K4: %s is there but was never sent, or was refused", key)
		}
		b.sawContent(modified[key], "unique:"+key, key, value)
	}
	// Unknown outcomes are decided now: a key that does not exist must never appear.
	for key := range b.maybe {
		if _, there := values[key]; there {
			b.unique[key] = modified[key]
		}
		delete(b.maybe, key)
	}
}

func (b *ledger) verifyHot(values map[string]string, modified map[string]int64) {
	for index := range hotKeys {
		key := fmt.Sprintf("hot/%d", index)
		number, _ := strconv.ParseInt(values[key], 10, 64)
		if number < b.hot[key] {
			b.problem("K2: %s went back from %d to %d", key, b.hot[key], number)
		}
		// Each writer may have made one increment whose response was lost.
		if number > b.hot[key]+hotWriters {
			b.problem("K4: %s is %d, more than %d acknowledged plus %d unknown", key, number, b.hot[key], hotWriters)
		}
		b.hot[key] = max(number, b.hot[key])
		if number > 0 {
			b.sawContent(modified[key], "hot", key, values[key])
		}
	}
}

func (b *ledger) verifyPairs(values map[string]string, modified map[string]int64) {
	for writer := range pairWriters {
		name := fmt.Sprintf("pair/%d", writer)
		left, right := values[name+"/left"], values[name+"/right"]
		if left != right || modified[name+"/left"] != modified[name+"/right"] {
			b.problem("K4: half a transaction: %s is %q at %d and %q at %d", name, left, modified[name+"/left"], right, modified[name+"/right"])
		}
		number, _ := strconv.ParseInt(left, 10, 64)
		if number != b.pairs[name] && number != b.pairs[name]+1 {
			b.problem("K1: %s is %d, acknowledged was %d", name, number, b.pairs[name])
		}
		b.pairs[name] = max(number, b.pairs[name])
	}
}

func (b *ledger) verifyRegister(all *clientv3.GetResponse, values map[string]string, modified map[string]int64) {
	var count, token int64
	_, _ = fmt.Sscan(values[register], &count, &token)
	if count < b.counter {
		b.problem("K2: the register went back from %d to %d", b.counter, count)
	}
	if token < b.token {
		b.problem("K5: the register's token went back from %d to %d", b.token, token)
	}
	// There are no gaps, and each count was written once: so the version of the key is the count.
	for _, kv := range all.Kvs {
		if string(kv.Key) == register && kv.Version != count {
			b.problem("K5: the register was written %d times but counts %d", kv.Version, count)
		}
	}
	b.readRegister(count, token)
	if count > 0 {
		b.sawContent(modified[register], "register", register, values[register])
	}
}

func (b *ledger) verifyLeases(ctx context.Context, client *clientv3.Client, leases map[int64]string, values map[string]string) {
	for id, key := range leases {
		state, err := client.TimeToLive(ctx, clientv3.LeaseID(id), clientv3.WithAttachedKeys())
		b.mu.Lock()
		switch {
		case err != nil:
			b.problem("K6: asking for lease %d: %v", id, err)
		case state.TTL <= 0:
			b.problem("K6: lease %d of an hour is gone", id)
		case values[key] != "here":
			b.problem("K6: the key %s of lease %d is gone", key, id)
		case len(state.Keys) != 1 || string(state.Keys[0]) != key:
			b.problem("K6: lease %d should hold %s and holds %q", id, key, state.Keys)
		}
		b.mu.Unlock()
	}
}
