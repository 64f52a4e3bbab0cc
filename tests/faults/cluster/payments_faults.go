package main

// The faults of the payments proof. Members and databases get one at a time. Each kind of
// application process gets its own meanwhile.

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"tenure.dev/tests/harness/launch"
)

const (
	storeWindow = 1024             // the smallest, so that records soon leave the members
	freezeTime  = 40 * time.Second // longer than a job's default visibility timeout
	stopTime    = 90 * time.Second // what the deployment guide allows a gate

	killStore = "kill -9 of the record store's database"
)

// payUnderFaults spreads the payments over one pass through the faults. If -rate does not allow
// that, the faults are repeated.
func (p *paymentsRun) payUnderFaults(count int) error {
	faults, repeated := p.faults()
	var started, faultsLeft, faultBegan atomic.Int64
	faultsLeft.Store(int64(len(faults)))
	done := p.startPayments(0, count, func(id int) time.Duration {
		started.Add(1)
		// A long fault slows the payments down, so that enough remain for the other faults.
		length := max(faultTime, p.now()-time.Duration(faultBegan.Load()))
		return time.Duration(faultsLeft.Load()) * length / time.Duration(count-id)
	})
	n := &nemesis{test: p.test, cluster: p.cluster, clients: &clients{history: newHistory()}}
	for i, firstPass := 0, len(faults); i < firstPass || int(started.Load()) < count-int(faultTime/p.interval()); i++ {
		if i == len(faults) {
			faults = append(faults, repeated...)
		}
		if faults[i].name == killStore {
			// Only payments create the records that this waits for, so they run at the full rate.
			left := faultsLeft.Swap(0)
			if err := p.awaitStoredRecords(count - int(started.Load())); err != nil {
				p.gaveUp.Store(true)
				return err
			}
			faultsLeft.Store(left)
		}
		faultBegan.Store(int64(p.now()))
		p.record(&p.memberFaults, faults[i].name, func() { n.round(fmt.Sprint("fault ", i+1), faults[i]) })
		faultsLeft.Store(int64(max(0, firstPass-i-1)))
		if p.failed > 0 {
			p.gaveUp.Store(true)
			return errors.New("the cluster has not recovered from a fault")
		}
	}
	<-done
	return nil
}

func (p *paymentsRun) record(timeline *[]period, name string, inject func()) {
	from := p.now()
	inject()
	p.mu.Lock()
	defer p.mu.Unlock()
	*timeline = append(*timeline, period{name, from, p.now()})
}

// faults returns the first pass and the later ones, in an order that depends on the seed.
func (p *paymentsRun) faults() (first, repeated []fault) {
	faults := []fault{
		{name: "the leader runs at a tenth of its speed", inject: (*nemesis).slowDown},
		{name: "kill -9 of the backup", inject: func(*nemesis, victims) ([]int, error) { p.crash(p.backup); return nil, nil }},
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
	repeated = slices.Concat(
		faults[:third], []fault{p.roll("upgrade of all members", func() { p.release = p.newRelease })},
		faults[third:2*third], []fault{
			p.killDatabase(killStore, p.storeDB),
			p.roll("rollback of the upgrade", func() { p.release = p.oldRelease }),
		},
		faults[2*third:], []fault{p.killDatabase("kill -9 of the control's database", p.controlDB)})
	turnOn := p.roll("the record store is turned on", func() {
		p.storeFlags = fmt.Sprintf("--record-store %s --record-store-window %d", p.storeDB.url, storeWindow)
	})
	return slices.Insert(slices.Clone(repeated), third, turnOn), repeated
}

func (p *paymentsRun) killDatabase(name string, d *database) fault {
	return fault{name: name, inject: func(*nemesis, victims) ([]int, error) {
		p.kill(d.server)
		time.Sleep(5 * time.Second)
		return all(3), cmp.Or(d.server.Spawn(), d.await())
	}}
}

// awaitStoredRecords waits until the members depend on the record store. Records leave in files of
// 1,024 from one namespace, and the window keeps one file, so that takes up to about 4,100 records.
func (p *paymentsRun) awaitStoredRecords(paymentsLeft int) error {
	return launch.Until(launch.Timeout+time.Duration(paymentsLeft)*p.interval(), func() error {
		var status struct {
			Stored int `json:"stored_records,string"`
			Kept   int `json:"member_records,string"`
		}
		_, body, err := p.cluster.members[0].Get("/v1/record-store", launch.Timeout)
		err = cmp.Or(err, json.Unmarshal([]byte(body), &status))
		if p.storedRecords = status.Stored; status.Stored == 0 {
			return errors.Join(err, fmt.Errorf("no record has left the members: %s", body))
		}
		fmt.Printf("%d records are only in the store, and %d at the members, at %v\n", status.Stored, status.Kept, round(p.now()))
		return nil
	})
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

func (p *paymentsRun) install(m *member) {
	_, flags, _ := strings.Cut(p.o.command, " ")
	// With a short log, even the default run has snapshots.
	m.Command = fmt.Sprintf("env %s %s --snapshot-log-bytes %dKiB %s", p.release.program, flags, 1024+p.o.payments/16, p.storeFlags)
}

// roll restarts one member after the other with a new configuration, the leader last.
func (p *paymentsRun) roll(name string, configure func()) fault {
	return fault{name: name, inject: func(_ *nemesis, v victims) ([]int, error) {
		configure()
		for _, index := range append(v.others, v.leader) {
			m := p.cluster.members[index]
			if err := stopProcess(m.Member); err != nil {
				return nil, err
			}
			p.install(m)
			if err := m.Spawn(); err != nil {
				return nil, err
			}
			if _, err := p.cluster.awaitVoter(m); err != nil {
				return nil, err
			}
			if _, status, _ := m.Get("/v1/status", launch.Timeout); p.release == p.newRelease && p.o.old == "" && !strings.Contains(status, "+next") {
				return nil, errors.New("only a debug build can pretend to be the next release: use one, or -old")
			}
		}
		return all(3), nil
	}}
}

func stopProcess(m *launch.Member) error {
	err := m.Terminate()
	return cmp.Or(err, launch.Until(stopTime, func() error {
		if m.Alive() {
			return fmt.Errorf("%s still runs after SIGTERM", m.Name)
		}
		return nil
	}))
}

func (p *paymentsRun) noteProcessError(err error) {
	if err != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.processErrors = append(p.processErrors, err)
	}
}

// isRunning fails the run if a process has ended by itself.
func (p *paymentsRun) isRunning(m *launch.Member) bool {
	if m.Crashed() {
		p.noteProcessError(fmt.Errorf("%s has exited by itself\n%s", m.Name, m.Output()))
	}
	return m.Alive()
}

// kill also kills the children of a process, which gunicorn and PostgreSQL have.
func (p *paymentsRun) kill(m *launch.Member) {
	if !p.isRunning(m) {
		return
	}
	_ = m.Freeze()
	paths, _ := filepath.Glob("/proc/[0-9]*/status")
	for _, path := range paths {
		if status, _ := os.ReadFile(path); strings.Contains(string(status), fmt.Sprintf("\nPPid:\t%d\n", m.Pid())) {
			child, _ := strconv.Atoi(filepath.Base(filepath.Dir(path)))
			_ = syscall.Kill(child, syscall.SIGKILL)
		}
	}
	m.Kill()
}

// crash kills a process, and restarts it as systemd would.
func (p *paymentsRun) crash(m *launch.Member) {
	p.kill(m)
	time.Sleep(500 * time.Millisecond)
	p.noteProcessError(m.Spawn())
}

var cleanExit = regexp.MustCompile(`(exit status (0|143)|signal: terminated)\n$`)

// deploy stops processes in order, and starts them in reverse, as docs/guides/deploy.md says.
func (p *paymentsRun) deploy(processes ...*launch.Member) {
	for _, m := range processes {
		if p.isRunning(m) && (stopProcess(m) != nil || !cleanExit.MatchString(m.Output())) {
			p.noteProcessError(fmt.Errorf("%s has not stopped cleanly\n%s", m.Name, m.Output()))
			p.kill(m)
		}
	}
	for i, m := range slices.Backward(processes) {
		if p.noteProcessError(m.Spawn()); i > 0 {
			p.noteProcessError(awaitServer(m))
		}
	}
}

// disturbingApplications kills, deploys and freezes application processes until work returns.
func (p *paymentsRun) disturbingApplications(work func() error) error {
	type disturbance struct {
		name   string
		inject func(process int)
	}
	var group sync.WaitGroup
	stop := make(chan struct{})
	repeat := func(processes int, cycle ...disturbance) {
		rng := rand.New(rand.NewPCG(p.rng.Uint64(), 3))
		group.Go(func() {
			for i := rng.IntN(len(cycle)); sleep(2*time.Second+upTo(rng, 8*time.Second), stop); i++ {
				next := cycle[i%len(cycle)]
				p.record(&p.appFaults, next.name, func() { next.inject(rng.IntN(processes)) })
			}
		})
	}
	kill := func(name string, processes []*launch.Member) disturbance {
		return disturbance{"kill -9 of a " + name, func(i int) { p.crash(processes[i]) }}
	}
	deploy := func(name string, processes []*launch.Member) disturbance {
		return disturbance{"deployment of a " + name, func(i int) { p.deploy(processes[i]) }}
	}
	shops, gates := p.servers["shop"], p.servers["gate"]
	repeat(2, kill("Go shop", shops), kill("gate", gates), deploy("gate", gates),
		disturbance{"deployment of a Go shop and its gate", func(i int) { p.deploy(gates[i], shops[i]) }})
	for _, language := range []string{"Python", "Node"} {
		servers := p.servers[strings.ToLower(language)]
		repeat(2, kill(language+" shop", servers), deploy(language+" shop", servers))
	}
	for _, kind := range []string{"Go", "Python", "Node", "Python mail", "Node mail", "control"} {
		name, workers := kind+" worker", p.workers[kind]
		freeze := disturbance{"SIGSTOP of a " + name, func(i int) {
			_ = workers[i].Freeze()
			sleep(freezeTime, stop)
			_ = workers[i].Resume()
		}}
		repeat(len(workers), append(slices.Repeat([]disturbance{kill(name, workers), deploy(name, workers)}, 4), freeze)...)
	}
	defer group.Wait()
	defer close(stop)
	return work()
}

// backupLag returns the number of entries up to an index that the backup lacks.
func (p *paymentsRun) backupLag(committed uint64) (uint64, error) {
	var chains []struct {
		Index uint64 `json:"last_index,string"`
	}
	output, err := exec.Command(p.binary, "backup", "list", p.backupPath, "-o", "json").Output()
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
	done := p.startPayments(from, len(p.payments), func(int) time.Duration { return 0 })
	time.Sleep(time.Duration(len(p.payments)-from) * p.interval() / 2)
	err := p.loseBackup()
	if err == nil {
		p.record(&p.memberFaults, "all members are destroyed and restored", func() { err = p.destroyAndRestore() })
	}
	if err != nil {
		p.gaveUp.Store(true)
		return err
	}
	fmt.Printf("ok   all members are destroyed at %v, and serve again after %v\n", round(p.lostPeriod.to), round(p.now()-p.lostPeriod.to))
	<-done
	return p.findLostJobs()
}

// loseBackup ends both backups early, so that the restores lose acknowledged writes of every route.
func (p *paymentsRun) loseBackup() error {
	err := p.awaitStoredRecords(0)
	p.lostPeriod.from = p.now()
	if err = cmp.Or(err, p.awaitBackup()); err != nil {
		return err
	}
	p.kill(p.backup)
	_, err = p.controlDB.Exec("select pg_create_restore_point('backup')")
	time.Sleep(2 * time.Second)
	return err
}

// recoverControl prepares PostgreSQL's point-in-time recovery.
const recoverControl = `mv "$0" "$0.old"; mv "$0.base" "$0"; touch "$0/recovery.signal"
echo "restore_command = 'cp $0.old/pg_wal/%f %p'
recovery_target_name = backup
recovery_target_action = promote
hot_standby = off" >> "$0/postgresql.conf"`

func (p *paymentsRun) destroyAndRestore() error {
	first, control := p.cluster.members[0], p.controlDB
	first.Cluster.Kill()
	p.kill(control.server)
	p.lostPeriod.to, p.release = p.now(), p.oldRelease
	err := cmp.Or(run("", "sh", "-ec", recoverControl, control.data), control.server.Spawn())
	for _, m := range p.cluster.members {
		p.install(m)
		err = cmp.Or(err, m.wipe())
	}
	// One restore is enough, because the other members fetch its state.
	if err = cmp.Or(err, run("", p.binary, "restore", p.backupPath, "--data-dir", first.Dir, "--name", first.Name, "--replace")); err != nil {
		return err
	}
	return cmp.Or(first.Cluster.Start(), p.command("store", "claim"), p.command("backup", "resume"), control.await())
}
