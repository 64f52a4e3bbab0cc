// Command cluster tests three or five real members of a server. Each has its own network namespace
// and disk. Unmodified etcd clients use them, while a nemesis disconnects, kills, stops and breaks
// them. Afterwards, the program checks the responses that the clients got.
//
// Checks:
//   - Every register is linearizable, according to porcupine. Unknown outcomes count as possible.
//   - No acknowledged write is lost, and no refused one takes effect.
//   - Revisions never go back in real time.
//   - By their own view of their leases, a mutex never has two owners at once, and tokens rise.
//   - A lease lasts for at least its TTL after the last renewal, and an abandoned one ends.
//   - Watchers get every event once and in order.
//   - All members have the same data at the end.
//   - A majority serves again after every fault and every heal.
//   - A wiped or damaged member votes again without help, and keeps its old files.
//   - Without a majority, writes and linearizable reads are refused, while stale reads and
//     /livez get a response.
//
// With TENURE_TIME_LIMITS=1, a majority must serve within ten seconds, refusals must come within
// two, and an abandoned lease may end at most five seconds late.
//
// The program needs root, ip, mount and mkfs.ext4, except with -loopback. -seed repeats the faults
// and their order, but not the load. After a failure, it names a directory with the output of the
// members, the history, and a picture of every register that is not linearizable.
//
// The real etcd gets some exceptions. Its refusals may take 14 s, and are checked only if the other
// members are dead. Leases that end early are not counted after its leader was stopped with
// SIGSTOP: when that leader resumes, etcd 3.7 revokes leases that its successor has renewed.
//
// With -upgrade, no faults are injected. The members are upgraded, go back, and are upgraded again,
// under load from all four protocols: see upgrade.go. With -backup, the program measures a
// continuous backup instead: see backup.go. With -payments, it counts charges at a payment provider
// under faults: see payments.go.
//
// Jumping clocks, and bugs that need one exact order of packets, are tested by the simulation.
package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"tenure.dev/tests/harness/launch"
)

type options struct {
	command   string
	members   int
	seed      uint64
	duration  time.Duration
	failovers int
	refusal   time.Duration
	faults    string
	dir       string
	check     bool
	rejoin    bool
	upgrade   bool
	next      string
	old       string
	backup    bool
	rate      int
	records   int
	payments  int
	report    string
	loopback  bool
	list      bool
	etcd      bool
}

func main() {
	if role := os.Getenv(roleVariable); role != "" {
		if err := runRole(role); err != nil {
			fmt.Fprintln(os.Stderr, role+":", err)
			os.Exit(1)
		}
		return
	}
	var o options
	flag.StringVar(&o.command, "cmd", os.Getenv("CLUSTER_CMD"), "command that starts a member, with {name} {dir} {ip} {port} {peer} {cluster} {cluster_urls}; a path alone is an etcd binary (env CLUSTER_CMD)")
	flag.IntVar(&o.members, "members", 3, "number of members: 3 or 5")
	flag.Uint64Var(&o.seed, "seed", uint64(time.Now().UnixNano()), "seed of the faults and of the clients' choices")
	flag.DurationVar(&o.duration, "duration", 3*time.Minute, "start no further fault after this time; with -backup, the length of each paced phase")
	flag.IntVar(&o.failovers, "failovers", 8, "kills of the leader before the other faults, to measure how long writes stop")
	flag.DurationVar(&o.refusal, "refusal", launch.Limit(2*time.Second), "without a majority, a call must be refused within this time")
	flag.StringVar(&o.faults, "faults", "", "only faults whose names contain one of these texts, separated by commas")
	flag.StringVar(&o.dir, "dir", os.TempDir(), "directory for the working directory")
	flag.BoolVar(&o.check, "selfcheck", false, "test the checks: modify a real history in several ways, and require that each modification is detected")
	flag.BoolVar(&o.rejoin, "rejoin", false, "instead of the usual faults, damage every kind of file, and time the rejoin of a wiped member with 100 MiB of state")
	flag.BoolVar(&o.upgrade, "upgrade", false, "instead of faults, upgrade three members, go back, upgrade again and finish; implies -loopback. With -selfcheck, require that ungated changes fail")
	flag.StringVar(&o.next, "next", "gated", "with -upgrade or -payments: the value of TENURE_NEXT_RELEASE for the new release")
	flag.StringVar(&o.old, "old", "", "the binary of a real earlier release, and -cmd is the new one; without -payments, implies -upgrade")
	flag.BoolVar(&o.backup, "backup", false, "instead of faults, measure a continuous backup, kill all three members and restore them; implies -loopback")
	flag.IntVar(&o.rate, "rate", 0, "with -backup: keyed requests per second (default 500); with -payments: the most payments per second (default 30)")
	flag.IntVar(&o.records, "records", 1_000_000, "with -backup: idempotency records to create first")
	flag.IntVar(&o.payments, "payments", 0, "make this many payments under faults, restore all members, and count charges, mails and stock; the control makes half as many more")
	flag.StringVar(&o.report, "report", "", "with -payments: write the report into the documentation of the repository in this directory")
	flag.BoolVar(&o.loopback, "loopback", false, "use no namespaces, and only the faults that work on loopback")
	flag.BoolVar(&o.list, "list", false, "list the faults")
	flag.Parse()
	if o.payments > 0 {
		o.rate = cmp.Or(o.rate, 30)
	}
	o.rate = cmp.Or(o.rate, 500)
	code, err := start(&o)
	if err != nil {
		fmt.Fprintln(os.Stderr, "cluster:", err)
		code = 2
	}
	os.Exit(code)
}

func start(o *options) (int, error) {
	if o.list {
		for _, f := range catalogue() {
			fmt.Println(f.name)
		}
		return 0, nil
	}
	if o.command == "" {
		return 2, errors.New("set -cmd or CLUSTER_CMD to a command that starts a member")
	}
	if o.members != 3 && o.members != 5 {
		return 2, errors.New("-members must be 3 or 5")
	}
	o.upgrade = o.upgrade || o.old != "" && o.payments == 0
	if o.upgrade && (o.members != 3 || launch.IsEtcd(o.command) || o.check && o.old != "") {
		return 2, errors.New("-upgrade needs three members of Tenure, and its -selfcheck cannot use -old")
	}
	if o.backup && (o.members != 3 || launch.IsEtcd(o.command) || o.rate < 1 || o.upgrade || o.rejoin || o.check) {
		return 2, errors.New("-backup needs three members of Tenure and a positive -rate, and excludes other modes")
	}
	if o.payments != 0 && (o.payments < 4000 || o.members != 3 || launch.IsEtcd(o.command) || o.rate < 1 || o.upgrade || o.backup || o.rejoin || o.check || o.loopback) {
		return 2, errors.New("-payments must be at least 4000, needs three members of Tenure and a positive -rate, and excludes other modes")
	}
	o.loopback = o.loopback || o.upgrade || o.backup
	if directory := os.Getenv(insideVariable); directory != "" {
		return inside(o, directory)
	}
	return runSandboxed(o)
}

// inside runs the whole test in the sandboxed child process. Everything that the test leaves behind
// disappears with the process or with the directory.
func inside(o *options, directory string) (int, error) {
	if launch.IsEtcd(o.command) {
		// etcd waits seven seconds for a leader, and twice as long for a read. Its error texts
		// vary.
		o.refusal, o.etcd = launch.Limit(16*time.Second), true
	}
	if o.rejoin {
		// A short log soon leads to snapshots and spare segments.
		o.command, o.failovers = o.command+" --snapshot-log-bytes 4MiB", 0
	}
	var net *network
	if !o.loopback {
		var err error
		if net, err = newNetwork(o.members); err != nil {
			return 2, fmt.Errorf("%s: %w", needsNamespaces, err)
		}
	}
	t := &test{o: o, rng: rand.New(rand.NewPCG(o.seed, 1)), began: time.Now()}
	c, err := newCluster(o, net, directory)
	if err != nil {
		return 2, err
	}
	defer c.stop()
	t.cluster = c
	fmt.Printf("seed %d, %d members, %s\n", o.seed, o.members, c.describeNetwork())
	switch {
	case o.upgrade && o.check:
		t.selfcheckUpgrade()
	case o.upgrade:
		err = t.upgrade(o.next)
	case o.backup:
		err = t.proveBackup()
	case o.payments > 0:
		err = t.provePayments()
	case o.check:
		err = t.selfcheck()
	default:
		err = t.soak()
	}
	if err != nil {
		t.check("the run as a whole", err)
	}
	if t.failed > 0 {
		c.stop()
		if kept, err := t.keepEvidence(directory); err == nil {
			fmt.Printf("output of the members and history of the clients: %s\n", kept)
		}
	}
	fmt.Printf("%d passed, %d failed\n", t.passed, t.failed)
	if t.failed > 0 {
		return 1, nil
	}
	return 0, nil
}

// test counts the checks of one run.
type test struct {
	o         *options
	rng       *rand.Rand
	began     time.Time
	cluster   *cluster
	history   *history
	gaps      []time.Duration // times without writes after kill -9 of a leader
	transfers []time.Duration // times without writes after SIGTERM of a leader
	passed    int
	failed    int
}

// check counts one check, and prints it if it has failed.
func (t *test) check(name string, err error) bool {
	if err == nil {
		t.passed++
		return true
	}
	t.failed++
	repeat := fmt.Sprintf("-seed %d -members %d -duration %v -faults '%s'", t.o.seed, t.o.members, t.o.duration, t.o.faults)
	if t.o.upgrade {
		repeat = fmt.Sprintf("-seed %d -upgrade -selfcheck=%v -next %s -old '%s'", t.o.seed, t.o.check, t.o.next, t.o.old)
	} else if t.o.check {
		repeat = fmt.Sprintf("-seed %d -selfcheck", t.o.seed)
	} else if t.o.backup {
		repeat = fmt.Sprintf("-seed %d -backup -rate %d -records %d -duration %v", t.o.seed, t.o.rate, t.o.records, t.o.duration)
	} else if t.o.payments > 0 {
		repeat = fmt.Sprintf("-seed %d -payments %d -rate %d -old '%s'", t.o.seed, t.o.payments, t.o.rate, t.o.old)
	} else if t.o.rejoin {
		repeat = fmt.Sprintf("-seed %d -members %d -rejoin", t.o.seed, t.o.members)
	}
	fmt.Printf("FAIL %s\nrepeat: %s\n  %v\n", name, repeat, err)
	return false
}

func (t *test) keepEvidence(directory string) (string, error) {
	kept := filepath.Join(t.o.dir, fmt.Sprintf("tenure-cluster-evidence-%d", t.o.seed))
	if err := os.RemoveAll(kept); err != nil {
		return "", err
	}
	if err := os.CopyFS(kept, os.DirFS(filepath.Join(directory, "evidence"))); err != nil {
		return "", err
	}
	return kept, nil
}

// soak runs the test: failovers, then faults for the configured duration, then the checks.
func (t *test) soak() error {
	c := t.cluster
	t.history = newHistory()
	clients, err := startClients(c, t.history, t.o.seed)
	if err != nil {
		return err
	}
	defer clients.stop()
	n := &nemesis{test: t, cluster: c, clients: clients}
	for i := range t.o.failovers {
		n.round(fmt.Sprintf("failover %d of %d", i+1, t.o.failovers), faultNamed("kill -9 of the leader"))
	}
	inject := n.injectFaults
	if t.o.rejoin {
		inject = n.proveRejoin
	}
	if err := inject(); err != nil {
		return err
	}
	caughtUp, err := clients.watchersCatchUp(c)
	if t.check("watchers catch up", err) {
		fmt.Printf("every watcher has caught up after %v\n", round(caughtUp))
	}
	clients.stop()
	finalState, err := readFinalState(c, t.history)
	if !t.check("the last reads", err) {
		return nil
	}
	for _, verdict := range checkHistory(t.history, finalState, filepath.Join(c.directory, "evidence")) {
		if err := verdict.err(); err != nil && t.o.etcd && n.paused && (verdict.name == byLeases || verdict.name == byHolds) {
			// After SIGSTOP, etcd still considers itself the leader until its first tick, and
			// revokes leases that were renewed elsewhere in the meantime.
			fmt.Printf("ignored, because etcd 3.7 is known to do this after SIGSTOP of its leader: %s: %v\n", verdict.name, err)
			continue
		}
		t.check(verdict.name, verdict.err())
	}
	fmt.Println(t.history.summary())
	fmt.Println(gapSummary("SIGTERM", t.transfers))
	fmt.Println(gapSummary("kill -9", t.gaps))
	return nil
}

func round(d time.Duration) time.Duration {
	if d > time.Second {
		return d.Round(10 * time.Millisecond)
	}
	return d.Round(time.Millisecond)
}
