package main

// With -payments, most customers pay until they have a receipt, while members, databases and application
// processes fail. Near the end, all members are destroyed under load and restored. Finally they
// repeat their requests, and charges, mails and stock are counted. The other customers never retry,
// so Tenure must report each of their charges that has no order.
//
// This file has the course of a run, its processes and its customers. shop.go has the routes, and
// docs/internals/payments.md explains what the result means.

import (
	"cmp"
	"context"
	"crypto/sha256"
	"database/sql"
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
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"tenure"

	"tenure.dev/tests/harness/launch"
)

const (
	patience  = 5 * time.Minute // a payment without a receipt after this time is lost
	faultTime = 6 * time.Second // the usual length of a fault, for spreading the payments

	reportDelay = 15 * time.Minute // until Tenure reports an attempt that nobody has retried
)

// paymentsRun is one run of -payments.
type paymentsRun struct {
	*test
	binary, backupPath         string
	oldRelease, newRelease     release
	release                    release // what the members run now
	storeFlags                 string  // empty until the record store is turned on
	client                     *tenure.Client
	http                       *http.Client
	provider                   *provider
	shopDB, storeDB, controlDB *database
	servers, workers           map[string][]*launch.Member
	backup                     *launch.Member
	processes                  []*launch.Member

	start     time.Time
	payments  []payment
	paying    sync.WaitGroup // customers who wait for their first outcome
	shopping  sync.WaitGroup // those of them with a checkout
	returning sync.WaitGroup // customers who will click again
	closing   chan struct{}  // ends the pauses of those
	clicks    atomic.Int64   // repeats after a receipt, before closing
	gaveUp    atomic.Bool    // the run has failed, and should end soon

	mu                      sync.Mutex // guards these lists, and the jobs of payments
	memberFaults, appFaults []period
	processErrors           []error

	took                    time.Duration
	busy                    float64     // the share of the machine's CPU time that was used under faults
	lostPeriod              period      // the backup has every write from before it
	storedRecords           int         // only in the record store, just before the restore
	stockBefore, stockAfter map[int]int // by route: units taken minus orders charged
}

// period is a part of the timeline.
type period struct {
	name     string
	from, to time.Duration
}

func (p *paymentsRun) now() time.Duration { return time.Since(p.start) }

func (t *test) provePayments() error {
	p := &paymentsRun{test: t, closing: make(chan struct{}), http: newHTTPClient(30 * time.Second)}
	p.payments = make([]payment, t.o.payments/tenureRoutes*len(routes))
	err := p.run()
	for _, m := range slices.Backward(p.processes) {
		p.kill(m)
	}
	t.check("processes end only when they should", errors.Join(p.processErrors...))
	if err != nil {
		return err
	}
	fmt.Print(p.results())
	if t.check("charges, mails and stock are right", p.verdict()) {
		p.selfcheck()
	}
	if t.failed > 0 || t.o.report == "" {
		return nil
	}
	return p.writeReport()
}

func (p *paymentsRun) run() (err error) {
	if err := p.setUp(); err != nil {
		return err
	}
	p.start = time.Now()
	// The payments of the last 40 s are made around the restore.
	last := len(p.payments) - min(len(p.payments)/3, int(40*time.Second/p.interval()))
	idle, total := machineTicks()
	if err := p.disturbingApplications(func() error { return p.payUnderFaults(last) }); err != nil {
		return err
	}
	idleNow, totalNow := machineTicks()
	p.busy = 1 - (idleNow-idle)/(totalNow-total)
	// A pool only has a total. Counting it now keeps the restore from excusing an earlier error.
	p.shopping.Wait()
	if p.stockBefore, err = p.countStock(); err != nil {
		return err
	}
	fmt.Printf("the stock is counted, at %v\n", round(p.now()))
	if err := p.disturbingApplications(func() error { return p.payDuringRestore(last) }); err != nil {
		return err
	}
	p.paying.Wait()
	p.took = p.now()
	close(p.closing)
	p.returning.Wait()
	fmt.Printf("the customers repeat their requests, at %v\n", round(p.now()))
	_ = inParallel(len(p.payments), func(id int) error {
		if routeOf(id).entry != viaNothing && p.payments[id].mayClickAgain() {
			p.pay(id)
		}
		return nil
	})
	p.check("all work ends", p.awaitIdle())
	for id := range p.payments {
		p.payments[id].effects = p.provider.effects[id]
	}
	p.stockAfter, err = p.countStock()
	if err = cmp.Or(err, p.readDatabase()); err != nil {
		return err
	}
	p.check("charges without an order are reported", p.awaitReports())
	return nil
}

// machineTicks returns the idle and the total CPU time of the machine.
func machineTicks() (idle, total float64) {
	stat, _ := os.ReadFile("/proc/stat")
	for i, field := range strings.Fields(string(stat))[1:9] {
		ticks, _ := strconv.ParseFloat(field, 64)
		if total += ticks; i == 3 || i == 4 {
			idle += ticks
		}
	}
	return idle, total
}

func (p *paymentsRun) setUp() (err error) {
	p.binary = cmp.Or(p.o.old, strings.Fields(p.o.command)[0]) // only the members are upgraded
	p.backupPath = filepath.Join(p.cluster.directory, "backup")
	p.oldRelease, p.newRelease = p.o.releases(p.o.next)
	p.release = p.oldRelease
	for _, m := range p.cluster.members {
		p.install(m)
	}
	if err := p.cluster.members[0].Cluster.Start(); err != nil {
		return err
	}
	if p.client, err = tenure.New(tenure.Options{Endpoints: p.cluster.addrs(all(3)), Timeout: launch.Timeout}); err != nil {
		return err
	}
	guards, err := exec.Command(p.binary, "guard", "sql", "postgres").Output()
	if err != nil {
		return err
	}
	if p.shopDB, err = p.startDatabase("shop-db", string(guards)+"\n"+shopSchema); err != nil {
		return err
	}
	if p.storeDB, err = p.startDatabase("store-db", ""); err != nil {
		return err
	}
	if p.controlDB, err = p.startDatabase("control-db", controlSchema); err != nil {
		return err
	}
	p.provider = &provider{now: p.now, rng: rand.New(rand.NewPCG(p.o.seed, 2)), receipts: map[string]string{}}
	p.provider.effects = make([]effects, len(p.payments))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	go http.Serve(listener, p.provider)
	p.backup = p.startProcess("backup", fmt.Sprintf("%s backup run %s --endpoints %s", p.binary, p.backupPath, p.endpoints(0)))
	return cmp.Or(p.startApplications(listener.Addr()), p.awaitBackup())
}

// endpoints lists the members, beginning with another one for each process.
func (p *paymentsRun) endpoints(process int) string {
	return strings.Join(p.cluster.addrs([]int{process % 3, (process + 1) % 3, (process + 2) % 3}), ",")
}

func (p *paymentsRun) command(args ...string) error {
	return run("", p.binary, append(args, "--endpoints", p.endpoints(0))...)
}

// installCheckout copies the recipes, unchanged, next to the modules that they import.
const installCheckout = `cp -r faults/cluster/checkout "$0"
cp ../clients/python/recipes/checkout.py ../clients/typescript/recipes/checkout.js "$0"
cp ../clients/python/recipes/worker_pool.py ../clients/typescript/recipes/worker-pool.js "$0"
echo '{"type": "module"}' > "$0/package.json"
mkdir -p "$0/node_modules/tenure-client"
cd ../clients/typescript
cp -r --parents package.json build/package "$0/node_modules/tenure-client"`

func (p *paymentsRun) startApplications(provider net.Addr) error {
	directory := filepath.Join(p.cluster.directory, "applications")
	self, _ := os.Executable()
	python, _ := filepath.Abs("../target/tools/python/bin/python")
	issuer, err := p.client.Issuer(context.Background())
	err = cmp.Or(err, run("", "sh", "-ec", installCheckout, directory))
	for _, name := range []string{"python", "node"} {
		err = cmp.Or(err, p.command("namespace", "create", name), p.command("-n", name, "pool", "create", "lamps", fmt.Sprint(len(p.payments))))
	}
	start := func(name string, count int, command string) (group []*launch.Member) {
		for i := range count {
			group = append(group, p.startProcess(fmt.Sprint(name, "-", i), fmt.Sprintf(
				"env -C %s TENURE_ENDPOINTS=%s ISSUER=%s DATABASE_URL=%s CONTROL_URL=%s PROVIDER=http://%s %s",
				directory, p.endpoints(i), issuer, p.shopDB.url, p.controlDB.url, provider, command)))
		}
		return group
	}
	shops := start("shop", 2, roleVariable+"=shop "+self+" {ip}:{port}")
	for i, shop := range shops {
		err = cmp.Or(err, os.WriteFile(fmt.Sprint(directory, "/gate-", i, ".toml"), fmt.Appendf(nil, gateSettings, shop.URL()), 0o644))
	}
	p.servers = map[string][]*launch.Member{
		"shop":   shops,
		"gate":   start("gate", 2, p.binary+" gate --config {name}.toml --service shop --listen {ip}:{port}"),
		"python": start("gunicorn", 2, "TENURE_NAMESPACE=python "+python+" -m gunicorn --no-control-socket --threads 32 --bind {ip}:{port} web:app"),
		"node":   start("node", 2, "TENURE_NAMESPACE=node node web.js {port}"),
	}
	// By default, a worker runs one job at a time, so a higher rate needs more processes.
	count := 2 + min(p.o.rate, 200)/20
	p.workers = map[string][]*launch.Member{
		"Go":          start("go-worker", 2*count, roleVariable+"=worker "+self),
		"Python":      start("python-worker", count, "TENURE_NAMESPACE=python "+python+" checkout.py"),
		"Node":        start("node-worker", count, "TENURE_NAMESPACE=node node checkout.js"),
		"Python mail": start("python-mailer", 2, "TENURE_NAMESPACE=python "+python+" worker_pool.py"),
		"Node mail":   start("node-mailer", 2, "TENURE_NAMESPACE=node node worker-pool.js"),
		"control":     start("control-worker", count, roleVariable+"=control-worker "+self),
	}
	for _, group := range p.servers {
		err = cmp.Or(err, awaitServer(group[0]), awaitServer(group[1]))
	}
	return err
}

func awaitServer(m *launch.Member) error {
	return m.Await(func() error {
		connection, err := net.Dial("tcp", m.Addr())
		if err == nil {
			connection.Close()
		}
		return err
	})
}

func (p *paymentsRun) startProcess(name, command string) *launch.Member {
	m := &launch.Member{Command: command, Name: name, IP: "127.0.0.1", Port: launch.Reserve()}
	m.Enter = func() error { return nil } // keeps the parent thread alive, for Pdeathsig
	log, err := os.Create(p.logPath(name))
	m.Log, p.processes = log, append(p.processes, m)
	p.noteProcessError(cmp.Or(err, m.Spawn()))
	return m
}

func (p *paymentsRun) logPath(name string) string {
	return filepath.Join(p.cluster.directory, "evidence", name+".log")
}

// database is a PostgreSQL server.
type database struct {
	*sql.DB
	server    *launch.Member
	url, data string
}

// await waits until the database serves, and drops the connections to its previous process.
func (d *database) await() error {
	d.SetMaxIdleConns(0)
	defer d.SetMaxIdleConns(connections)
	return d.server.Await(d.Ping)
}

func (p *paymentsRun) startDatabase(name, schema string) (*database, error) {
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	if len(installed) == 0 {
		return nil, errors.New("-payments needs PostgreSQL")
	}
	// PostgreSQL refuses to run as root. Its shared memory disappears with the IPC namespace.
	prefix := "unshare --ipc setpriv --reuid postgres --regid postgres --clear-groups " + installed[len(installed)-1]
	d := &database{data: filepath.Join(p.cluster.directory, name)}
	initdb := append(strings.Fields(prefix+"/initdb -A trust -U postgres --no-sync --wal-segsize 1 -D"), d.data)
	err := cmp.Or(run("", "install", "-d", "-o", "postgres", d.data), run("", initdb[0], initdb[1:]...))
	// The members connect from their own namespaces. Nothing outside the sandbox can.
	err = cmp.Or(err, os.WriteFile(d.data+"/pg_hba.conf", []byte("host all all all trust\n"), 0o600))
	command := prefix + "/postgres -F -h 0.0.0.0 -p {port} -D " + d.data + " -c unix_socket_directories= -c dynamic_shared_memory_type=mmap"
	if schema == controlSchema {
		// This copy and the whole WAL are the control's backup.
		err, command = cmp.Or(err, run("", "cp", "-a", d.data, d.data+".base")), command+" -c wal_keep_size=100GB"
	}
	d.server = p.startProcess(name, command)
	d.url = fmt.Sprintf("postgres://postgres@%s:%d/postgres?sslmode=disable", nodeIP(3), d.server.Port)
	d.DB = openDatabase(d.url)
	return d, cmp.Or(err, d.await(), run(schema, "psql", "-v", "ON_ERROR_STOP=1", d.url))
}

// interval is the time between two payments. -rate counts only those that use Tenure.
func (p *paymentsRun) interval() time.Duration {
	return time.Second * tenureRoutes / time.Duration(p.o.rate*len(routes))
}

// startPayments starts a range of payments, however many are still open. The channel is closed when
// all have begun.
func (p *paymentsRun) startPayments(from, to int, pause func(id int) time.Duration) <-chan struct{} {
	done := make(chan struct{})
	go func() {
		defer close(done)
		for id, next := from, time.Now(); id < to && !p.gaveUp.Load(); id++ {
			p.startCustomer(id)
			next = next.Add(max(pause(id), p.interval()))
			time.Sleep(time.Until(next))
		}
	}()
	return done
}

func (p *paymentsRun) startCustomer(id int) {
	it, entry := &p.payments[id], routeOf(id).entry
	it.began, it.rng = p.now(), rand.New(rand.NewPCG(p.o.seed, uint64(id)+10))
	if entry == viaCheckout {
		p.shopping.Add(1)
	}
	p.paying.Go(func() {
		p.pay(id)
		if it.ended = p.now(); entry == viaCheckout {
			p.shopping.Done()
		}
		if it.rng.IntN(10) == 0 && it.mayClickAgain() {
			p.returning.Go(func() {
				if sleep(upTo(it.rng, 2*time.Minute), p.closing) {
					p.clicks.Add(1)
					p.pay(id)
				}
			})
		}
	})
}

// sleep returns false if it is interrupted.
func sleep(d time.Duration, interrupt <-chan struct{}) bool {
	select {
	case <-interrupt:
		return false
	case <-time.After(d):
		return true
	}
}

// pay sends a payment until it has an outcome. Once an order is accepted, the customer only asks
// for its result, and orders again only if the shop no longer knows it.
func (p *paymentsRun) pay(id int) {
	it, method, outcome := &p.payments[id], "POST", ""
	for began := time.Now(); outcome == "" && time.Since(began) < patience && !p.gaveUp.Load(); {
		// Of 100 requests, one is sent twice at once, and one loses its response.
		server, chance := it.rng.IntN(2), it.rng.IntN(100)
		var second sync.WaitGroup
		if chance == 0 {
			second.Go(func() { p.send(method, 1-server, id) })
		}
		status, header, body := p.send(method, server, id)
		if second.Wait(); chance == 1 && !neverRetries(id) {
			continue
		}
		switch advice := header.Get("Idempotency-Retry"); {
		case status == http.StatusOK:
			outcome = body
		case advice != "" && advice != "same-key":
			outcome = askPerson
		case status == http.StatusNotFound:
			method = "POST"
		case status == http.StatusAccepted:
			if method = "GET"; time.Since(began) > 5*time.Second && !usesTenure(id) && p.awaitsMailDecision(id) {
				outcome = unknownMail
			}
		}
		if outcome == "" && neverRetries(id) {
			outcome = leftShop
		}
		if status != http.StatusOK {
			it.lastError = fmt.Sprint(round(p.now()), ": ", status, " ", body)
		}
		if seconds, _ := strconv.Atoi(header.Get("Retry-After")); outcome == "" {
			time.Sleep(max(time.Duration(seconds)*time.Second, min(100*time.Millisecond+time.Since(began)/4, 10*time.Second)))
		}
	}
	it.outcomes = append(it.outcomes, outcome)
}

// neverRetries is true for one customer in four who pays in a single request. An accepted job would
// finish without its customer.
func neverRetries(id int) bool {
	entry := routeOf(id).entry
	return (entry == viaMiddleware || entry == viaGate) && id/len(routes)%4 == 3
}

func idempotencyKey(id int) string { return fmt.Sprintf("%.16x", sha256.Sum256(fmt.Append(nil, id))) }

// send returns the status 0 if there is no response. It records each job that a shop has accepted.
func (p *paymentsRun) send(method string, server, id int) (status int, _ http.Header, body string) {
	url := fmt.Sprint(p.servers[routeOf(id).server][server].URL(), "/pay/", id%len(routes), "?payment=", id)
	request, _ := http.NewRequest(method, url, nil)
	request.Header.Set("Authorization", fmt.Sprint("Bearer customer-", id%1000))
	request.Header.Set("Idempotency-Key", idempotencyKey(id))
	request.Header.Set("X-Expires", expiry())
	response, err := p.http.Do(request)
	if err != nil {
		return 0, nil, err.Error()
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return 0, nil, err.Error()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if it, job := &p.payments[id], response.Header.Get("Job"); it.job == "" && job != "" {
		it.job, it.accepted = job, p.now()
	} else if it.job != "" && (job != "" && job != it.job || response.StatusCode == http.StatusNotFound) {
		it.jobLoss += fmt.Sprintf("%v: %s: %d %s, job %q; ", round(p.now()), method, response.StatusCode, text, job)
	}
	return response.StatusCode, response.Header, string(text)
}
