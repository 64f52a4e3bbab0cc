package main

// With -backup, the program measures what `tenure backup run` costs, and what is lost with all
// members. It fills the cluster, compares paced rounds with and without a backup, and finally kills
// every process under load and restores the members.
//
// Each backup process gets an empty store. So it begins with a base of the full state, and has no
// log to catch up on during a round. The kill spares the page cache, so it does not test syncs.

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"tenure"

	"tenure.dev/tests/harness/launch"
)

const (
	backupRounds  = 3 // with a backup, and as many without
	backupCallers = 256
	backupSample  = 5000 // how many of the filled records are checked
	baseTimeout   = 20 * time.Minute
)

// backupProof is one run of -backup.
type backupProof struct {
	*test
	client                 *tenure.Client
	binary, keyFile, store string
	process                *launch.Member // the newest `backup run`
	stores                 int
	peakMiB                float64
	keys                   atomic.Int64 // the number of paced keys so far
}

// keyedRequest is an acknowledged request, with the times around its `complete`.
type keyedRequest struct {
	key         string
	sent, acked time.Time
}

func resultOf(key string) tenure.Fields { return tenure.Fields{"body": fmt.Sprintf("%-200s", key)} }

func printRow(name, format string, values ...any) {
	fmt.Printf("%-32s %s\n", name, fmt.Sprintf(format, values...))
}

func (t *test) proveBackup() (err error) {
	b := &backupProof{test: t, binary: strings.Fields(t.o.command)[0], keyFile: filepath.Join(t.cluster.directory, "key")}
	if b.client, err = tenure.New(tenure.Options{Endpoints: t.cluster.addrs(all(3)), Timeout: launch.Timeout}); err != nil {
		return err
	}
	if err := os.WriteFile(b.keyFile, []byte(rand.Text()+rand.Text()), 0o600); err != nil {
		return err
	}
	for _, step := range []func() error{b.fill, b.compareCPU, b.loseAllMembers} {
		if err := step(); err != nil {
			return errors.Join(err, b.stopBackup())
		}
	}
	b.goal("peak memory of `backup run`", b.peakMiB <= 200, "%.0f MiB (goal: at most 200)", b.peakMiB)
	return nil
}

// goal prints a row of the table, and fails the run unless the goal is met.
func (b *backupProof) goal(name string, isMet bool, format string, values ...any) {
	printRow(name, format, values...)
	var err error
	if !isMet {
		err = errors.New("the goal is missed")
	}
	b.check(name, err)
}

// fill runs with a backup too, because the fastest load may need the most memory.
func (b *backupProof) fill() error {
	if err := b.startBackup(); err != nil {
		return err
	}
	began := time.Now()
	err := inParallel(b.o.records, func(i int) error {
		key := fmt.Sprint("filled-", i)
		return b.client.Change(context.Background(), "idempotency:once", tenure.Fields{"key": key, "result": resultOf(key)}, nil)
	})
	if err == nil {
		printRow("fill", "%d records in %v", b.o.records, round(time.Since(began)))
	}
	return cmp.Or(err, b.stopBackup())
}

func (b *backupProof) compareCPU() error {
	var cpu [2]time.Duration // with a backup, and without
	var requests [2]int
	var baseCPU time.Duration
	for i := range backupRounds {
		baseCPU -= b.membersCPU()
		if err := errors.Join(b.startBackup(), b.awaitLog("stored a base")); err != nil {
			return err
		}
		baseCPU += b.membersCPU()
		if err := b.awaitLog("is verified"); err != nil {
			return err
		}
		for side, name := range []string{"with", "without"} {
			before := b.membersCPU()
			acked, rate, err := b.pace(func() error { time.Sleep(b.o.duration); return nil })
			used := b.membersCPU() - before
			if err = cmp.Or(err, b.stopBackup()); err != nil {
				return err
			}
			cpu[side], requests[side] = cpu[side]+used, requests[side]+len(acked)
			b.goal(fmt.Sprintf("round %d %s a backup", i+1, name), rate >= 0.95*float64(b.o.rate),
				"%.0f of %d requests/s, %d µs of CPU each", rate, b.o.rate, used.Microseconds()/int64(len(acked)))
		}
	}
	with, without := cpu[0].Seconds()/float64(requests[0]), cpu[1].Seconds()/float64(requests[1])
	b.goal("extra CPU time of the members", with <= 1.1*without, "%+.1f %% (goal: at most 10)", 100*(with/without-1))
	printRow("their CPU time for one base", "%v", round(baseCPU/backupRounds))
	return nil
}

func (b *backupProof) loseAllMembers() error {
	var killedAt time.Time
	lag := -1.0
	// The load begins before the backup, so that its base and all its reports are made under load.
	acked, rate, err := b.pace(func() error {
		if err := errors.Join(b.startBackup(), b.awaitLog("is verified")); err != nil {
			return err
		}
		pattern := regexp.MustCompile(`\ntenure_backup_lag_seconds\{.*"` + regexp.QuoteMeta(b.store) + `".*\} (\S+)`)
		for i, began := 0, time.Now(); time.Since(began) < b.o.duration; i++ {
			_, metrics, _ := b.cluster.members[i%3].Get("/metrics", launch.Timeout)
			if found := pattern.FindStringSubmatch(metrics); found != nil {
				seconds, _ := strconv.ParseFloat(found[1], 64)
				lag = max(lag, seconds)
			}
			time.Sleep(time.Second)
		}
		// The kill may come at any point between two uploads.
		time.Sleep(time.Duration(b.rng.Int64N(int64(time.Second))))
		err := b.inspectBackup()
		killedAt = time.Now()
		_ = syscall.Kill(b.process.Pid(), syscall.SIGKILL)
		for _, m := range b.cluster.members {
			_ = syscall.Kill(m.Pid(), syscall.SIGKILL)
		}
		return err
	})
	b.process.Kill()
	b.cluster.stop()
	if err != nil {
		return err
	}
	b.goal("last phase", rate >= 0.95*float64(b.o.rate), "%.0f of %d requests/s", rate, b.o.rate)
	if lag < 0 {
		b.goal("tenure_backup_lag_seconds", false, "not reported")
	} else {
		printRow("tenure_backup_lag_seconds", "at most %.2f", lag)
	}
	if err := b.restore(); err != nil {
		return err
	}
	return b.checkLoss(acked, killedAt)
}

func (b *backupProof) restore() error {
	for _, m := range b.cluster.members {
		if err := m.wipe(); err != nil {
			return err
		}
	}
	began, verify := time.Now(), exec.Command(b.binary, "backup", "verify", b.store, "--key-file", b.keyFile, "-o", "json")
	var problems strings.Builder
	var contents struct{ Records string }
	verify.Stderr = &problems
	output, err := verify.Output()
	if err = cmp.Or(err, json.Unmarshal(output, &contents)); err != nil {
		return fmt.Errorf("tenure backup verify: %w: %s", err, &problems)
	}
	printRow("tenure backup verify", "%s records in %v", contents.Records, round(time.Since(began)))
	for _, m := range b.cluster.members {
		began = time.Now()
		if err := run("", b.binary, "restore", b.store, "--key-file", b.keyFile, "--data-dir", m.Dir, "--name", m.Name, "--replace"); err != nil {
			return err
		}
		printRow("tenure restore of "+m.Name, "%v", round(time.Since(began)))
	}
	began = time.Now()
	if err = b.cluster.members[0].Cluster.Start(); err != nil {
		return err
	}
	printRow("start of the restored members", "%v", round(time.Since(began)))
	return b.client.Change(context.Background(), "backups:configure-restore", tenure.Fields{"resume": true}, nil)
}

// checkLoss retries the requests of the last phase, and a sample of the filled records.
func (b *backupProof) checkLoss(requests []keyedRequest, killedAt time.Time) error {
	for range min(backupSample, b.o.records) {
		requests = append(requests, keyedRequest{fmt.Sprint("filled-", b.rng.IntN(b.o.records)), b.began, b.began})
	}
	var mu sync.Mutex
	lost, oldestLost, newestKept := 0, time.Now(), b.began
	err := inParallel(len(requests), func(i int) error {
		r := requests[i]
		var reply struct {
			Replay *struct{ Result struct{ Body string } }
		}
		err := b.client.Change(context.Background(), "idempotency:begin", tenure.Fields{"key": r.key}, &reply)
		mu.Lock()
		defer mu.Unlock()
		if reply.Replay == nil {
			if lost++; r.acked.Before(oldestLost) {
				oldestLost = r.acked
			}
		} else if body := reply.Replay.Result.Body; body != resultOf(r.key)["body"] {
			return fmt.Errorf("%s replays the wrong result %q", r.key, body)
		} else if r.sent.After(newestKept) {
			newestKept = r.sent
		}
		// The backup may have the `begin` of a request without its `complete`.
		return except(err, tenure.ErrInFlight, tenure.ErrNeedsReconcile)
	})
	if err != nil {
		return err
	}
	age := max(0, killedAt.Sub(oldestLost))
	b.goal("acknowledged keys that are lost", age <= 2*time.Second,
		"%d of %d checked, the oldest %v before the kill (goal: at most 2s)", lost, len(requests), round(age))
	if newestKept.After(oldestLost) {
		err = fmt.Errorf("a key survived that was sent %v after a lost one was acknowledged", newestKept.Sub(oldestLost))
	}
	b.check("the lost keys are the newest ones", err)
	return nil
}

// pace sends keyed requests at -rate until during returns, and abandons the open ones.
// It returns the acknowledged requests, and their number per second.
func (b *backupProof) pace(during func() error) (acked []keyedRequest, rate float64, err error) {
	ctx, cancel := context.WithCancel(context.Background())
	var mu sync.Mutex
	var group sync.WaitGroup
	var failure error
	began, first := time.Now(), b.keys.Load()
	for range backupCallers {
		group.Go(func() {
			for ctx.Err() == nil {
				number := b.keys.Add(1)
				select {
				case <-time.After(time.Until(began.Add(time.Duration(number-first) * time.Second / time.Duration(b.o.rate)))):
				case <-ctx.Done():
					return
				}
				key := fmt.Sprint("paced-", number)
				var reply struct{ Granted struct{ Attempt string } }
				err := b.client.Change(ctx, "idempotency:begin", tenure.Fields{"key": key}, &reply)
				sent := time.Now()
				if err == nil {
					err = b.client.Change(ctx, "idempotency:complete", tenure.Fields{"key": key, "attempt": reply.Granted.Attempt, "result": resultOf(key)}, nil)
				}
				request := keyedRequest{key, sent, time.Now()}
				mu.Lock()
				if err == nil {
					acked = append(acked, request)
				} else if ctx.Err() == nil {
					failure = cmp.Or(failure, err)
				}
				mu.Unlock()
			}
		})
	}
	err = during()
	cancel()
	elapsed := time.Since(began)
	if group.Wait(); len(acked) == 0 {
		failure = cmp.Or(failure, errors.New("no request was acknowledged"))
	}
	return acked, float64(len(acked)) / elapsed.Seconds(), cmp.Or(err, failure)
}

// inParallel calls f with each number below count, until a call fails.
func inParallel(count int, f func(int) error) error {
	var next atomic.Int64
	var group sync.WaitGroup
	problems := make([]error, backupCallers)
	for caller := range problems {
		group.Go(func() {
			for i := int(next.Add(1)) - 1; i < count; i = int(next.Add(1)) - 1 {
				if problems[caller] = f(i); problems[caller] != nil {
					next.Store(int64(count))
				}
			}
		})
	}
	group.Wait()
	return cmp.Or(problems...)
}

// startBackup deletes the previous store, and starts `backup run` with a new one.
func (b *backupProof) startBackup() (err error) {
	_ = os.RemoveAll(b.store)
	b.stores++
	name := fmt.Sprint("backup-", b.stores)
	b.store = filepath.Join(b.cluster.directory, name)
	command := fmt.Sprintf("%s backup run {dir} --key-file %s --endpoints %s", b.binary, b.keyFile, strings.Join(b.cluster.addrs(all(3)), ","))
	b.process = &launch.Member{Command: command, Name: name, Dir: b.store}
	if b.process.Log, err = os.Create(filepath.Join(b.cluster.directory, "evidence", name+".log")); err != nil {
		return err
	}
	return b.process.Spawn()
}

// stopBackup uses SIGTERM, which also ends a verifying child.
func (b *backupProof) stopBackup() (err error) {
	if b.process.Crashed() || b.process.Alive() {
		if err = b.inspectBackup(); b.process.Terminate() == nil {
			<-b.process.Done()
		}
	}
	return err
}

// inspectBackup records the peak memory of `backup run`, and fails if it has ended or logged an error.
func (b *backupProof) inspectBackup() error {
	if b.process.Alive() && !strings.Contains(b.process.Output(), " ERROR ") {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", b.process.Pid()))
		_, rest, _ := strings.Cut(string(status), "VmHWM:")
		var kiB float64
		if _, err := fmt.Sscan(rest, &kiB); err == nil {
			b.peakMiB = max(b.peakMiB, kiB/1024)
			return nil
		}
	}
	return fmt.Errorf("`backup run` has failed\n%s", b.process.Output())
}

func (b *backupProof) awaitLog(words string) (failure error) {
	late := launch.Until(baseTimeout, func() error {
		if failure = b.inspectBackup(); failure != nil || strings.Contains(b.process.Output(), words) {
			return nil
		}
		return fmt.Errorf("`backup run` has not logged %q\n%s", words, b.process.Output())
	})
	return cmp.Or(failure, late)
}

// membersCPU returns the user and system time of all members. /proc counts it in ticks of 10 ms.
func (b *backupProof) membersCPU() (total time.Duration) {
	for _, m := range b.cluster.members {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", m.Pid()))
		fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
		if len(fields) < 13 {
			b.check("the members keep running", errors.New(m.Output()))
			continue
		}
		user, _ := strconv.Atoi(fields[11])
		system, _ := strconv.Atoi(fields[12])
		total += time.Duration(user+system) * 10 * time.Millisecond
	}
	return total
}
