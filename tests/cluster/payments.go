package main

// With -payments, customers pay until they have a receipt, while members and application processes
// fail. At the end, all members are destroyed under load and restored, and every customer repeats
// the request. The provider's charges must then match the receipts and the database.
//
// Before the restore, this program only ends faults and restarts processes. A control run without
// keys and tokens follows, and must charge twice. shop.go has the application, and
// docs/internals/payments.md explains what the result means.

import (
	"cmp"
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"tenure"

	"tenure.dev/tests/launch"
)

const (
	customers = 1000             // the most payments that are open at once
	patience  = 10 * time.Minute // a payment without a receipt after this time is lost
	faultTime = 5 * time.Second  // the usual length of a fault, for spreading the payments

	controlPayments = 10_000 // enough for the control run to find hundreds of double charges

	gateSettings = `upstream = "%[1]s"
[[route]]
match = "POST /pay/1"
settle = "%[1]s/settle"
[[route]]
match = "POST /pay/4"
on_unknown = "retry"
`
)

// payment is what the customer and the database know about one payment.
type payment struct {
	route          int
	began, latency time.Duration
	receipt        string
	repeated       string   // the receipt that the customer got after the restore
	ledger         []string // its rows, as receipts
	order          string   // the receipt in its order, if it went through the queue
}

// faultPeriod is a fault on the timeline.
type faultPeriod struct {
	name     string
	from, to time.Duration
}

// paymentsRun is the proof or its control run.
type paymentsRun struct {
	*test
	isControl                bool
	directory, binary, store string
	oldRelease, newRelease   release
	client                   *tenure.Client
	http                     *http.Client
	db                       *sql.DB
	provider                 *provider
	shops, gates, workers    []*launch.Member
	backup                   *launch.Member
	cleanUps                 []func()

	start        time.Time
	took         time.Duration
	payments     []payment
	requests     atomic.Int64
	gaveUp       atomic.Bool            // a payment is lost, so the run should end soon
	needsPerson  atomic.Pointer[string] // the first response that asked for a person
	exited       atomic.Pointer[string] // the first process that ended although nothing killed it
	memberFaults []faultPeriod
	appFaults    []faultPeriod
	lostEntries  uint64 // committed, but missing from the restored backup
}

func (t *test) provePayments() error {
	proof, control := &paymentsRun{test: t}, &paymentsRun{test: t, isControl: true}
	for _, p := range []*paymentsRun{proof, control} {
		if err := p.run(); err != nil {
			return err
		}
		fmt.Print(p.table())
		if !p.isControl {
			t.check("no payment is charged twice, lost or booked wrongly", p.verdict())
			if response := p.needsPerson.Load(); response != nil {
				t.check("no person is needed", errors.New(*response))
			}
			if problem := p.exited.Load(); problem != nil {
				t.check("no process crashes", errors.New(*problem))
			}
			if t.failed > 0 {
				return nil
			}
			p.selfcheck()
		}
	}
	var err error
	if control.count(everyRoute, chargedTwice) == 0 {
		err = errors.New("it has found none: use more payments")
	}
	t.check("the control run finds double charges", err)
	if t.failed > 0 || t.o.report == "" {
		return nil
	}
	return writeReport(proof, control)
}

func (p *paymentsRun) run() error {
	defer func() {
		for _, cleanUp := range slices.Backward(p.cleanUps) {
			cleanUp()
		}
	}()
	if err := p.setUp(); err != nil {
		return err
	}
	p.start = time.Now()
	// The last twentieth is paid around the restore, on the routes that promise to survive it.
	last := len(p.payments) - len(p.payments)/20
	for i, index := 0, 0; i < len(p.payments); index = (index + 1) % len(routes) {
		if i < last || routes[index].survivesRestore {
			p.payments[i].route = index
			i++
		}
	}
	if err := p.payUnderFaults(last); err != nil || p.gaveUp.Load() {
		return cmp.Or(err, p.readDatabase())
	}
	if err := p.payDuringRestore(last); err != nil {
		return err
	}
	p.took = time.Since(p.start)
	if !p.isControl {
		fmt.Println("every customer repeats the request")
		_ = inParallel(len(p.payments), func(i int) error {
			p.payments[i].repeated = p.pay(i)
			return nil
		})
	}
	return cmp.Or(p.awaitIdle(), p.readDatabase())
}

func (p *paymentsRun) setUp() (err error) {
	name := map[bool]string{false: "proof", true: "control"}[p.isControl]
	count := p.o.payments
	if p.isControl {
		count = min(count, controlPayments)
	}
	fmt.Printf("---- the %s run: %d payments\n", name, count)
	p.rng = rand.New(rand.NewPCG(p.o.seed, 1))
	p.directory = filepath.Join(p.cluster.directory, name)
	p.binary = cmp.Or(p.o.old, strings.Fields(p.o.command)[0]) // only the members are upgraded
	p.store, p.http = filepath.Join(p.directory, "backup"), newHTTPClient(chargeExpiry)
	p.payments = make([]payment, count)
	p.oldRelease, p.newRelease = p.o.releases(p.o.next)
	for _, m := range p.cluster.members {
		m.Kill()
		p.install(m, p.oldRelease)
		err = errors.Join(err, m.wipe())
	}
	if err := cmp.Or(err, os.Mkdir(p.directory, 0o755), p.cluster.members[0].Cluster.Start()); err != nil {
		return err
	}
	endpoints := p.cluster.addrs(all(3))
	if p.client, err = tenure.New(tenure.Options{Endpoints: endpoints, Timeout: launch.Timeout}); err != nil {
		return err
	}
	database, err := p.startDatabase()
	if err != nil {
		return err
	}
	p.provider = &provider{rng: rand.New(rand.NewPCG(p.o.seed, 2)), receipts: map[string]int{}}
	p.provider.charges = make([][]int, len(p.payments))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := &http.Server{Handler: p.provider}
	go server.Serve(listener)
	p.cleanUps = append(p.cleanUps, func() { server.Close() })

	self, err := os.Executable()
	for i := range 2 {
		// Each process lists another member first.
		list := strings.Join(slices.Concat(endpoints[i:], endpoints[:i]), ",")
		role := fmt.Sprintf("env TENURE_ENDPOINTS=%s DATABASE_URL=%s PROVIDER=http://%s CONTROL=%v LISTEN={ip}:{port} %s=",
			list, database, listener.Addr(), p.isControl, roleVariable)
		p.shops = append(p.shops, p.supervise(fmt.Sprint("shop-", i), role+"shop "+self))
		p.workers = append(p.workers, p.supervise(fmt.Sprint("worker-", i), role+"worker "+self))
		settings := filepath.Join(p.directory, fmt.Sprint("gate-", i, ".toml"))
		err = errors.Join(err, os.WriteFile(settings, fmt.Appendf(nil, gateSettings, p.shops[i].URL()), 0o644))
		p.gates = append(p.gates, p.supervise(fmt.Sprint("gate-", i), fmt.Sprintf(
			"%s gate --config %s --service shop --listen {ip}:{port} --endpoints %s", p.binary, settings, list)))
	}
	p.backup = p.supervise("backup", fmt.Sprintf("%s backup run %s --endpoints %s", p.binary, p.store, strings.Join(endpoints, ",")))
	return cmp.Or(err, p.awaitBackup())
}

// supervise starts a process, and restarts it half a second after each exit, as systemd would.
// After Terminate, the process stays down.
func (p *paymentsRun) supervise(name, command string) *launch.Member {
	m := &launch.Member{Command: command, Name: name, IP: "127.0.0.1", Port: launch.Reserve()}
	m.Enter = func() error { return nil } // keeps the parent thread alive, for Pdeathsig
	log, err := os.Create(p.logPath(name))
	if m.Log = log; cmp.Or(err, m.Spawn()) != nil {
		p.check("the start of "+name, errors.New("it has failed"))
		return m
	}
	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	group.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
			if m.Crashed() {
				if output := m.Output(); !strings.HasSuffix(output, "signal: killed\n") {
					problem := fmt.Sprintf("%s has exited by itself\n%s", name, output)
					fmt.Print(problem)
					p.exited.CompareAndSwap(nil, &problem)
				}
				time.Sleep(500 * time.Millisecond)
				_ = m.Spawn()
			}
		}
	})
	p.cleanUps = append(p.cleanUps, func() { cancel(); group.Wait(); m.Kill() })
	return m
}

func (p *paymentsRun) logPath(name string) string {
	return filepath.Join(p.cluster.directory, "evidence", filepath.Base(p.directory)+"-"+name+".log")
}

// startDatabase starts PostgreSQL with the guards, and returns its URL.
func (p *paymentsRun) startDatabase() (string, error) {
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	if len(installed) == 0 {
		return "", errors.New("-payments needs PostgreSQL")
	}
	// PostgreSQL refuses to run as root. Its shared memory disappears with the IPC namespace.
	prefix := "unshare --ipc setpriv --reuid postgres --regid postgres --clear-groups " + installed[len(installed)-1]
	data := filepath.Join(p.directory, "postgres")
	initdb := append(strings.Fields(prefix+"/initdb -A trust -U postgres --no-sync -D"), data)
	if err := cmp.Or(run("", "install", "-d", "-o", "postgres", data), run("", initdb[0], initdb[1:]...)); err != nil {
		return "", err
	}
	server := p.supervise("postgres", prefix+"/postgres -F -h {ip} -p {port} -D "+data+
		" -c unix_socket_directories= -c dynamic_shared_memory_type=mmap")
	url := "postgres://postgres@" + server.Addr() + "/postgres?sslmode=disable"
	guards, err := exec.Command(p.binary, "guard", "sql", "postgres").Output()
	if err == nil {
		p.db, err = sql.Open("postgres", url)
	}
	if err != nil {
		return "", err
	}
	p.cleanUps = append(p.cleanUps, func() { p.db.Close() })
	if err := server.Await(p.db.Ping); err != nil {
		return "", err
	}
	return url, run(string(guards)+"\n"+schema, "psql", "-v", "ON_ERROR_STOP=1", url)
}

// pay sends a payment until it has a receipt. It returns "" if the customer gives up.
func (p *paymentsRun) pay(id int) string {
	rng, index := rand.New(rand.NewPCG(p.o.seed, uint64(id)+10)), p.payments[id].route
	servers, query := p.shops, fmt.Sprintf("?payment=%d&route=%d", id, index)
	if routes[index].entry == "gate" {
		servers = p.gates
	}
	post := func(server int) (string, bool) {
		p.requests.Add(1)
		return p.send("POST", fmt.Sprint(servers[server].URL(), "/pay/", index, query), id)
	}
	var accepted time.Time
	for began := time.Now(); time.Since(began) < patience && !p.gaveUp.Load(); {
		server := rng.IntN(2)
		var receipt string
		if time.Since(accepted) < 20*time.Second {
			receipt, _ = p.send("GET", servers[server].URL()+"/receipt"+query, id)
		} else {
			// Of 100 customers, one clicks twice, and one loses the response.
			chance := rng.IntN(100)
			var second sync.WaitGroup
			if chance == 0 {
				second.Go(func() { post(1 - server) })
			}
			body, ok := post(server)
			if second.Wait(); ok && chance != 1 {
				receipt, accepted = body, time.Now()
			}
		}
		if receipt != "" {
			return receipt
		}
		time.Sleep(min(100*time.Millisecond+time.Since(began)/4, time.Second))
	}
	p.gaveUp.Store(true)
	return ""
}

// send returns the body of a successful response.
func (p *paymentsRun) send(method, url string, id int) (body string, ok bool) {
	request, _ := http.NewRequest(method, url, nil)
	request.Header.Set("Authorization", fmt.Sprint("Bearer customer-", id%customers))
	request.Header.Set("X-Expires", expiry())
	if !p.isControl {
		request.Header.Set("Idempotency-Key", fmt.Sprintf("%.16x", sha256.Sum256(fmt.Append(nil, id))))
	}
	response, err := p.http.Do(request)
	if err != nil {
		return "", false
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if advice := response.Header.Get("Idempotency-Retry"); advice != "" && advice != "same-key" {
		problem := fmt.Sprintf("%s at %v: %s: %s", url, round(time.Since(p.start)), advice, text)
		p.needsPerson.CompareAndSwap(nil, &problem)
	}
	if err != nil || response.StatusCode != http.StatusOK {
		return "", false
	}
	return string(text), true
}

// startPayments starts a range of payments, with a pause after each. The channel is closed when all
// have ended.
func (p *paymentsRun) startPayments(from, to int, pause func(id int) time.Duration) <-chan struct{} {
	done, slots := make(chan struct{}), make(chan struct{}, customers)
	go func() {
		var group sync.WaitGroup
		for id, next := from, time.Now(); id < to && !p.gaveUp.Load(); id++ {
			slots <- struct{}{}
			it := &p.payments[id]
			it.began = time.Since(p.start)
			group.Go(func() {
				it.receipt = p.pay(id)
				it.latency = time.Since(p.start) - it.began
				<-slots
			})
			if time.Since(next) > time.Second {
				next = time.Now()
			}
			next = next.Add(max(pause(id), time.Second/time.Duration(p.o.rate)))
			time.Sleep(time.Until(next))
		}
		group.Wait()
		close(done)
	}()
	return done
}

// payUnderFaults spreads the payments over one pass through the faults. If -rate does not allow
// that, the faults are repeated.
func (p *paymentsRun) payUnderFaults(count int) error {
	faults := p.faults()
	var started, faultsLeft, faultBegan atomic.Int64
	faultsLeft.Store(int64(len(faults)))
	done := p.startPayments(0, count, func(id int) time.Duration {
		started.Add(1)
		// A long fault slows the payments down, so that enough remain for the other faults.
		length := max(faultTime, time.Since(p.start)-time.Duration(faultBegan.Load()))
		return time.Duration(faultsLeft.Load()) * length / time.Duration(count-id)
	})
	var group sync.WaitGroup
	stop := make(chan struct{})
	group.Go(func() { p.disturbApplication(stop) })
	n := &nemesis{test: p.test, cluster: p.cluster, clients: &clients{history: newHistory()}}
	for i := 0; p.failed == 0 && !p.gaveUp.Load(); i++ {
		if i >= len(faults) && int(started.Load()) > count-p.o.rate*int(faultTime.Seconds()) {
			break
		}
		f, from := faults[i%len(faults)], time.Since(p.start)
		faultBegan.Store(int64(from))
		n.round(fmt.Sprint("fault ", i+1), f)
		p.memberFaults = append(p.memberFaults, faultPeriod{f.name, from, time.Since(p.start)})
		faultsLeft.Store(int64(max(0, len(faults)-i-1)))
	}
	if p.failed > 0 {
		p.gaveUp.Store(true)
	}
	close(stop)
	group.Wait()
	<-done
	if p.failed > 0 {
		return errors.New("the cluster has not recovered from a fault")
	}
	return nil
}

// faults returns the faults of members, in an order that depends on the seed.
func (p *paymentsRun) faults() []fault {
	faults := []fault{
		{name: "the leader runs at a tenth of its speed", inject: (*nemesis).slowDown},
		{name: "kill -9 of the backup", inject: func(*nemesis, victims) ([]int, error) { return nil, crash(p.backup) }},
		p.damage("data loss: damaged log of a follower"),
		p.damage("data loss: damaged identity of a follower"),
	}
	for _, name := range []string{
		"kill -9 of the leader", "kill -9 of a follower", "power cut of all", "SIGSTOP of the leader",
		"the leader is disconnected from the members", "clients receive nothing from the leader",
		"the connections of the leader flap", "data loss: the leader is wiped",
	} {
		faults = append(faults, faultNamed(name))
	}
	p.rng.Shuffle(len(faults), func(a, b int) { faults[a], faults[b] = faults[b], faults[a] })
	third := len(faults) / 3
	upgrade, goBack := p.roll("upgrade of all members", p.newRelease), p.roll("rollback of the upgrade", p.oldRelease)
	return slices.Concat(faults[:third], []fault{upgrade}, faults[third:2*third], []fault{goBack}, faults[2*third:])
}

// damage picks a follower that has set no files aside. A member that is damaged twice within an
// hour asks for a person on purpose, so such a member gets a new disk instead.
func (p *paymentsRun) damage(name string) fault {
	return fault{name: name, inject: func(n *nemesis, v victims) ([]int, error) {
		for _, index := range v.others {
			if len(p.cluster.members[index].files(setAside)) == 0 {
				return faultNamed(name).inject(n, victims{v.leader, []int{index}})
			}
		}
		if _, err := n.wipe(v.others[0]); err != nil {
			return nil, err
		}
		return faultNamed(name).inject(n, v)
	}}
}

func (n *nemesis) slowDown(v victims) (able []int, err error) {
	m := n.cluster.members[v.leader]
	for range 40 {
		err = errors.Join(err, m.Freeze())
		time.Sleep(90 * time.Millisecond)
		err = errors.Join(err, m.Resume())
		time.Sleep(10 * time.Millisecond)
	}
	return all(len(n.cluster.members)), err
}

func (p *paymentsRun) install(m *member, r release) {
	_, flags, _ := strings.Cut(p.o.command, " ")
	// With a short log, even the default run has snapshots.
	m.Command = fmt.Sprintf("env %s %s --snapshot-log-bytes %dKiB", r.program, flags, 1024+len(p.payments)/16)
}

// roll restarts one member after the other with a release, the leader last.
func (p *paymentsRun) roll(name string, r release) fault {
	return fault{name: name, inject: func(_ *nemesis, v victims) ([]int, error) {
		for _, index := range append(v.others, v.leader) {
			m := p.cluster.members[index]
			if err := stopProcess(m.Member); err != nil {
				return nil, err
			}
			p.install(m, r)
			if err := m.Spawn(); err != nil {
				return nil, err
			}
			if _, err := p.cluster.awaitVoter(m); err != nil {
				return nil, err
			}
			if _, status, _ := m.Get("/v1/status", launch.Timeout); r == p.newRelease && p.o.old == "" && !strings.Contains(status, "+next") {
				return nil, errors.New("only a debug build can pretend to be the next release: use one, or -old")
			}
		}
		return all(3), nil
	}}
}

func stopProcess(m *launch.Member) error {
	err := m.Terminate()
	return cmp.Or(err, launch.Until(launch.Timeout, func() error {
		if m.Alive() {
			return fmt.Errorf("%s still runs after SIGTERM", m.Name)
		}
		return nil
	}))
}

// crash kills a process in such a way that its supervisor restarts it.
func crash(m *launch.Member) error {
	if !m.Alive() {
		return os.ErrProcessDone
	}
	return syscall.Kill(m.Pid(), syscall.SIGKILL)
}

// disturbApplication kills and freezes application processes, whatever happens to the members.
func (p *paymentsRun) disturbApplication(stop <-chan struct{}) {
	rng := rand.New(rand.NewPCG(p.o.seed, 3))
	wait := func(d time.Duration) bool {
		select {
		case <-stop:
			return false
		case <-time.After(d):
			return true
		}
	}
	kill := func(name string, pair []*launch.Member) {
		if !wait(time.Second + time.Duration(rng.Int64N(int64(2*time.Second)))) {
			return
		}
		if now := time.Since(p.start); crash(pair[rng.IntN(2)]) == nil {
			p.appFaults = append(p.appFaults, faultPeriod{"kill -9 of a " + name, now, now + time.Second})
		}
	}
	for wait(time.Second) {
		worker, from := rng.IntN(2), time.Since(p.start)
		if p.workers[worker].Freeze() == nil {
			wait(2 * settleAge) // long enough for the other worker to finish its jobs
			_ = p.workers[worker].Resume()
			p.appFaults = append(p.appFaults, faultPeriod{"SIGSTOP of a worker", from, time.Since(p.start)})
		}
		for range 2 {
			kill("gate", p.gates)
			kill("shop", p.shops)
			kill("worker", p.workers)
		}
	}
}

// awaitIdle waits until the queue has no work, and no charge is under way.
func (p *paymentsRun) awaitIdle() error {
	return launch.Until(patience, func() error {
		var reply struct{ Queue map[string]any }
		if err := p.client.Read(context.Background(), "queues:get", tenure.Fields{"name": "payments"}, &reply); err != nil {
			return err
		}
		for _, state := range []string{"backoff", "ready", "leased", "dead"} {
			if reply.Queue[state] != "0" {
				return fmt.Errorf("%v jobs are in the state %s", reply.Queue[state], state)
			}
		}
		p.provider.mu.Lock()
		defer p.provider.mu.Unlock()
		if p.provider.open > 0 {
			return errors.New("the provider is still busy")
		}
		return nil
	})
}

// backupLag returns the number of entries up to an index that the backup lacks.
func (p *paymentsRun) backupLag(committed uint64) (uint64, error) {
	var chains []struct {
		Index uint64 `json:"last_index,string"`
	}
	output, err := exec.Command(p.binary, "backup", "list", p.store, "-o", "json").Output()
	err = cmp.Or(err, json.Unmarshal(output, &chains))
	lag := committed
	for _, chain := range chains {
		lag = min(lag, committed-min(committed, chain.Index))
	}
	return lag, err
}

func (c *cluster) committedIndex() (uint64, error) {
	leader, err := c.leader()
	if err != nil {
		return 0, err
	}
	status, err := c.members[leader].status()
	return status.Committed, err
}

// awaitBackup waits until the backup has everything that is committed now.
func (p *paymentsRun) awaitBackup() error {
	committed, err := p.cluster.committedIndex()
	return cmp.Or(err, launch.Until(patience, func() error {
		time.Sleep(200 * time.Millisecond)
		if lag, err := p.backupLag(committed); lag > 0 || err != nil {
			return errors.Join(err, fmt.Errorf("the backup lacks %d entries\n%s", lag, p.backup.Output()))
		}
		return nil
	}))
}

// payDuringRestore destroys all members in the middle of the remaining payments, and restores them.
func (p *paymentsRun) payDuringRestore(from int) error {
	if err := cmp.Or(p.awaitIdle(), p.awaitBackup()); err != nil {
		return err
	}
	count, halfway := len(p.payments)-from, make(chan struct{})
	done := p.startPayments(from, len(p.payments), func(id int) time.Duration {
		if id == from+count/2 {
			close(halfway)
		}
		return faultTime / time.Duration(count)
	})
	select {
	case <-halfway:
	case <-done:
	}
	began := time.Since(p.start)
	// The backup dies first, so the restore loses at least half a second of acknowledged writes.
	p.backup.Kill()
	time.Sleep(500 * time.Millisecond)
	committed, err := p.cluster.committedIndex()
	p.cluster.members[0].Cluster.Kill()
	if err == nil {
		p.lostEntries, err = p.backupLag(committed)
	}
	for _, m := range p.cluster.members {
		p.install(m, p.oldRelease)
		err = cmp.Or(err, m.wipe())
	}
	// One restore is enough, because the other members fetch its state.
	first := p.cluster.members[0]
	err = cmp.Or(err, run("", p.binary, "restore", p.store, "--data-dir", first.Dir, "--name", first.Name, "--replace"))
	if err == nil {
		err = first.Cluster.Start()
	}
	if p.check("the restore", err) {
		p.memberFaults = append(p.memberFaults, faultPeriod{"all members are destroyed and restored", began, time.Since(p.start)})
		fmt.Printf("ok   all members are destroyed, lose %d log entries, and serve again after %v\n", p.lostEntries, round(time.Since(p.start)-began))
	} else {
		p.gaveUp.Store(true)
	}
	<-done
	return err
}

func (p *paymentsRun) readDatabase() error {
	rows, err := p.db.Query(`select payment, payment || '/' || charge, true from ledger
		union all select payment, receipt, false from orders`)
	if err != nil {
		return err
	}
	for rows.Next() {
		var id int
		var receipt string
		var isLedger bool
		if err := rows.Scan(&id, &receipt, &isLedger); err != nil {
			return err
		}
		if it := &p.payments[id]; isLedger {
			it.ledger = append(it.ledger, receipt)
		} else {
			it.order = receipt
		}
	}
	return rows.Err()
}

// A defect is something that must not happen to a payment with these charges at the provider.
type defect func(id int, it payment, charges []int) bool

func chargedTwice(_ int, _ payment, charges []int) bool { return len(charges) > 1 }

// lost means that the provider, the customer or the database has no record of the payment.
func lost(_ int, it payment, charges []int) bool {
	lacksOrder := routes[it.route].entry == "queue" && it.order == ""
	return len(charges) == 0 || it.receipt == "" || len(it.ledger) == 0 || lacksOrder
}

// misbooked means that a receipt or a row names another charge, or that the ledger has two rows.
func misbooked(id int, it payment, charges []int) bool {
	differs := func(text string) bool { return text != "" && (len(charges) == 0 || text != receipt(id, charges[0])) }
	return len(it.ledger) > 1 || slices.ContainsFunc(append([]string{it.receipt, it.repeated, it.order}, it.ledger...), differs)
}

const everyRoute = -1

// count returns the number of a route's payments with a defect.
func (p *paymentsRun) count(route int, has defect) (count int) {
	for id, it := range p.payments {
		if (route == everyRoute || route == it.route) && has(id, it, p.provider.charges[id]) {
			count++
		}
	}
	return count
}

func (p *paymentsRun) verdict() error {
	var problems []error
	for id, it := range p.payments {
		charges := p.provider.charges[id]
		isBad := chargedTwice(id, it, charges) || lost(id, it, charges) || misbooked(id, it, charges)
		if (isBad || it.repeated == "" && p.took > 0) && len(problems) < 10 {
			problems = append(problems, fmt.Errorf("payment %d has the charges %v: %+v", id, charges, it))
		}
	}
	return errors.Join(problems...)
}

// selfcheck plants defects in the real result, one at a time. Each must fail the run.
func (p *paymentsRun) selfcheck() {
	id := slices.IndexFunc(p.payments, func(it payment) bool { return routes[it.route].entry == "queue" })
	it, charges := &p.payments[id], &p.provider.charges[id]
	for _, planted := range []struct {
		name  string
		kind  defect
		plant func()
	}{
		{"a second charge", chargedTwice, func() { *charges = append(*charges, 0) }},
		{"a receipt without a charge", lost, func() { *charges = nil }},
		{"a charge without a receipt", lost, func() { it.receipt = "" }},
		{"a missing ledger row", lost, func() { it.ledger = nil }},
		{"an erased order", lost, func() { it.order = "" }},
		{"a second ledger row", misbooked, func() { it.ledger = append(it.ledger, it.receipt) }},
		{"another receipt after the restore", misbooked, func() { it.repeated += "0" }},
	} {
		oldPayment, oldCharges := *it, *charges
		var err error
		if planted.plant(); p.count(everyRoute, planted.kind) != 1 || p.verdict() == nil {
			err = errors.New("it has not")
		}
		p.check("the checker finds "+planted.name, err)
		*it, *charges = oldPayment, oldCharges
	}
}
