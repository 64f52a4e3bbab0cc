package main

// With -upgrade, three members are upgraded one by one, go back, are upgraded again, and finish the
// upgrade, while clients of all four protocols use them. Every step waits for acknowledgements of
// all clients, never for time.
//
// Without -old, the new release is a debug build with TENURE_NEXT_RELEASE. It changes a rule
// (idempotency records last 60 days instead of 30) and the snapshot format, both only at the next
// cluster version.
//
// No acknowledged write may be lost, no token may repeat or go back, completed records must replay,
// and no member may exit by itself or set files aside. Without -old, finishing must also be refused
// while releases are mixed or a member is down, and afterwards the old release must not start.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"tenure.dev/tests/harness/launch"
)

// upgrade is one run of the scenario. Its methods do nothing after the first error, so that the
// scenario reads as a list of steps.
type upgrade struct {
	*test
	old, new   release
	pretends   bool // the new release is the pretended one, so its changes are known
	oldVersion int  // the cluster version of the old release
	version    int  // the cluster version that all members must report
	releases   [3]release
	zookeeper  []string // addresses, by member
	consul     []string
	load       []*protocolClient
	loadErrors chan error
	err        error
}

// release is a binary with its environment, as the arguments of `env`.
type release struct{ name, program string }

// releases returns the two ends of an upgrade. next is the value of TENURE_NEXT_RELEASE.
func (o *options) releases(next string) (old, new release) {
	binary := strings.Fields(o.command)[0]
	old, new = release{"old", "-u TENURE_NEXT_RELEASE " + cmp.Or(o.old, binary)}, release{"new", "-u TENURE_NEXT_RELEASE " + binary}
	if o.old == "" {
		new.program = "TENURE_NEXT_RELEASE=" + next + " " + binary
	}
	return old, new
}

type memberStatus struct {
	Committed      uint64 `json:"committed_index,string"`
	ClusterVersion int    `json:"cluster_version"`
	Upgrade        string
	Members        []struct {
		Name, Version  string
		ClusterVersion int `json:"cluster_version"`
	}
	Health struct {
		Level, Summary string
		Voters         int
	}
}

// ungated lists the releases that lack their version check, and why a member must exit with each.
var ungated = []struct{ next, reason string }{
	{"ungated-rule", "replays the log differently"},
	{"ungated-format", "is not known to this release"},
}

var errExited = errors.New("a member has exited")

// selfcheckUpgrade requires that the scenario fails with each ungated release.
func (t *test) selfcheckUpgrade() {
	for _, it := range ungated {
		began, err := time.Now(), t.upgrade(it.next)
		if reason := regexp.MustCompile(".*" + it.reason + ".*"); errors.Is(err, errExited) && reason.MatchString(err.Error()) {
			fmt.Printf("ok   %s fails after %v: %s\n", it.next, round(time.Since(began)), reason.FindString(err.Error()))
			err = nil
		} else {
			err = fmt.Errorf("expected a member to exit with %q, but the result is: %v", it.reason, err)
		}
		t.check(it.next+" is detected", err)
	}
}

// upgrade runs the scenario on an empty cluster. next is the value of TENURE_NEXT_RELEASE.
func (t *test) upgrade(next string) error {
	c := t.cluster
	u := &upgrade{test: t, pretends: t.o.old == ""}
	u.old, u.new = t.o.releases(next)
	for _, m := range c.members {
		u.zookeeper = append(u.zookeeper, fmt.Sprint(m.IP, ":", launch.Reserve()))
		u.consul = append(u.consul, fmt.Sprint(m.IP, ":", launch.Reserve()))
		u.do(m.wipe)
		u.start(m, u.old)
	}
	defer c.stop()
	for _, m := range c.members {
		u.do(m.AwaitReady)
	}
	u.do(func() error {
		status, err := c.members[0].status()
		u.oldVersion, u.version = status.ClusterVersion, status.ClusterVersion
		return err
	})
	if u.awaitHealthy(); u.err != nil {
		return u.err
	}
	t.history = newHistory()
	etcdClients, err := startClients(c, t.history, t.o.seed)
	if err != nil {
		return err
	}
	defer etcdClients.stop()
	ctx, cancel := context.WithCancel(context.Background())
	stopLoad := u.startLoad(ctx)
	defer stopLoad()
	defer cancel()

	u.scenario()

	u.do(func() error { _, err := etcdClients.watchersCatchUp(c); return err })
	if u.err != nil {
		return u.err
	}
	stopLoad()
	etcdClients.stop()
	var group sync.WaitGroup
	losses := make([]error, len(u.load))
	for i, p := range u.load {
		group.Go(func() { losses[i] = p.verify() })
	}
	group.Wait()
	t.check("no acknowledged write of the other protocols is lost", errors.Join(losses...))
	finalState, err := readFinalState(c, t.history)
	if u.do(func() error { return err }); u.err != nil {
		return u.err
	}
	for _, verdict := range checkHistory(t.history, finalState, filepath.Join(c.directory, "evidence")) {
		t.check(verdict.name, verdict.err())
	}
	u.report()
	return nil
}

func (u *upgrade) scenario() {
	u.snapshot(u.cluster.members...)
	u.roll("upgrade", u.new, false)
	u.expectRetention("first", 30)
	u.roll("go back", u.old, true)
	u.roll("upgrade again", u.new, true)
	newest := 0
	u.await("all members to register the new release", func() error {
		status, err := u.cluster.members[0].status()
		for i, it := range status.Members {
			if i > 0 && it.ClusterVersion != newest {
				err = fmt.Errorf("it reports %+v", status.Members)
			}
			newest = it.ClusterVersion
		}
		return err
	})
	if newest == u.oldVersion {
		// A real release may have no new cluster version.
		return
	}
	order := u.leaderLast()
	down, leader := order[0], order[2]
	u.stop(down)
	u.await("the leader to notice that a member is down", func() error {
		status, err := leader.status()
		if err == nil && status.Health.Level == "healthy" {
			err = errors.New("it reports a healthy cluster")
		}
		return err
	})
	u.expectRefusal(leader, "are down")
	u.start(down, u.new)
	u.awaitHealthy()
	u.expectRetention("before", 30)

	u.do(func() error { return down.post("members:finish-upgrade", "{}", nil) })
	u.version = newest
	u.expectRetention("after", 60)
	u.expectRetention("before", 30)
	u.awaitHealthy()
	u.awaitLoad()
	u.passes(fmt.Sprintf("finish: the cluster version is %d", newest))

	// The first member has the new version only in its log, and the second also in a snapshot.
	u.expectNoWayBack(order[0])
	u.snapshot(order...)
	u.expectNoWayBack(order[1])
}

// roll restarts each member with a release, as the manual says. The first one may also be wiped,
// while both others still run the other release and have written snapshots with it.
func (u *upgrade) roll(phase string, to release, wipes bool) {
	order := u.leaderLast()
	for i, m := range order {
		u.stop(m)
		u.start(m, to)
		u.awaitHealthy()
		if wipes && i == 0 {
			u.stop(m)
			u.do(m.wipe)
			u.start(m, to)
			u.awaitHealthy()
			u.do(func() error {
				for _, path := range m.files("snapshot-*") {
					if name := filepath.Base(path); len(order[1].files(name))+len(order[2].files(name)) > 0 {
						return nil
					}
				}
				return fmt.Errorf("%s has rejoined without another member's snapshot", m.Name)
			})
			u.passes(fmt.Sprintf("%s: %s is wiped, and rejoins with a snapshot of the other release", phase, m.Name))
		}
		if u.pretends && i < len(order)-1 {
			u.expectRefusal(m, "older release")
			u.expectRefusal(order[2], "older release")
		}
		u.snapshot(m)
		u.passes(fmt.Sprintf("%s: %s runs the %s release", phase, m.Name, to.name))
	}
}

// do runs a step, unless the run has failed. An incident takes precedence over the step's own
// error, because it is usually the cause.
func (u *upgrade) do(step func() error) {
	if u.err == nil {
		err := step()
		u.err = cmp.Or(u.incident(), err)
	}
}

// incident reports what must not happen at any time.
func (u *upgrade) incident() error {
	for _, m := range u.cluster.members {
		if m.endedByItself() && u.releases[m.index].name != "" {
			return fmt.Errorf("%w: %s, with the %s release\n%s", errExited, m.Name, u.releases[m.index].name, m.Output())
		}
		if files := slices.Concat(m.files(setAside), m.files("diverged")); len(files) > 0 {
			return fmt.Errorf("%s considers its data damaged: %v\n%s", m.Name, files, m.Output())
		}
	}
	select {
	case err := <-u.loadErrors:
		return err
	default:
		return nil
	}
}

// await polls a condition, but gives up at once after an incident.
func (u *upgrade) await(description string, condition func() error) {
	u.do(func() error {
		err := launch.Until(launch.Timeout, func() error {
			if u.err = u.incident(); u.err != nil {
				return nil
			}
			return condition()
		})
		if err != nil {
			return fmt.Errorf("waiting for %s: %w", description, err)
		}
		return u.err
	})
}

func (u *upgrade) passes(step string) {
	if u.err == nil && !u.o.check {
		u.check(step, nil)
		fmt.Printf("ok   %s (at %.1f s)\n", step, float64(u.history.now())/1e9)
	}
}

func (u *upgrade) start(m *member, r release) {
	u.do(func() error {
		_, flags, _ := strings.Cut(u.o.command, " ")
		m.Command = fmt.Sprintf("env %s %s --zookeeper %s --consul %s", r.program, flags, u.zookeeper[m.index], u.consul[m.index])
		u.releases[m.index] = r
		fmt.Fprintf(m.Log, "---- starting the %s release\n", r.name)
		return m.Spawn()
	})
}

func (u *upgrade) stop(m *member) {
	u.do(m.Terminate)
	u.expectExit(m, ": exit status 0\n$")
}

// expectExit waits for the end of a process, and matches the end of its log against a pattern.
func (u *upgrade) expectExit(m *member, pattern string) {
	u.await("the end of "+m.Name, func() error {
		if m.Alive() {
			return errors.New("it still runs")
		}
		return nil
	})
	u.do(func() error {
		if !regexp.MustCompile(pattern).MatchString(m.Output()) {
			return fmt.Errorf("%s has ended, but not with %q\n%s", m.Name, pattern, m.Output())
		}
		return nil
	})
}

func (u *upgrade) leaderLast() []*member {
	leader := 0
	u.do(func() (err error) { leader, err = u.cluster.leader(); return err })
	return slices.Concat(u.cluster.members[leader+1:], u.cluster.members[:leader+1])
}

// awaitHealthy waits until every member reports a healthy cluster, and checks the rest of its status.
func (u *upgrade) awaitHealthy() {
	for _, m := range u.cluster.members {
		var status memberStatus
		u.await("a healthy cluster at "+m.Name, func() (err error) {
			if status, err = m.status(); err == nil && status.Health.Level != "healthy" {
				err = errors.New(status.Health.Summary)
			}
			return err
		})
		u.do(func() error {
			if status.Health.Voters != len(u.releases) {
				return fmt.Errorf("%s reports a healthy cluster without three voters: %+v", m.Name, status)
			}
			return nil
		})
		u.await("the cluster version at "+m.Name, func() (err error) {
			if status, err = m.status(); err == nil && status.ClusterVersion != u.version {
				err = fmt.Errorf("it reports %d instead of %d", status.ClusterVersion, u.version)
			}
			return err
		})
		if !u.pretends {
			continue
		}
		// A member's release shows at once, but the cluster version that it supports only counts
		// when it has passed through the log, shortly after the start.
		u.await("the members' releases at "+m.Name, func() (err error) {
			status, err = m.status()
			for _, it := range status.Members {
				index := slices.IndexFunc(u.cluster.members, func(m *member) bool { return m.Name == it.Name })
				isNew := u.releases[index] == u.new
				if it.Version == "" || strings.HasSuffix(it.Version, "+next") != isNew || (it.ClusterVersion > u.oldVersion) != isNew {
					err = fmt.Errorf("it reports %+v", status.Members)
				}
			}
			return err
		})
		u.do(func() error {
			isUnderWay := u.version == u.oldVersion && slices.Contains(u.releases[:], u.new)
			if status.ClusterVersion != u.version || (status.Upgrade != "") != isUnderWay {
				return fmt.Errorf("expected cluster version %d (upgrade under way: %v), but %s reports %+v", u.version, isUnderWay, m.Name, status)
			}
			return nil
		})
	}
}

// snapshot makes members write a snapshot, with load before and after it. So the next start has to
// read the snapshot, and also to replay a log.
func (u *upgrade) snapshot(members ...*member) {
	u.awaitLoad()
	for _, m := range members {
		u.do(func() error {
			before := m.files("snapshot-*")
			// A save refuses to replace the backup of an earlier scenario's cluster.
			file := filepath.Join(u.cluster.directory, "backup")
			defer os.Remove(file)
			err := run("", "env", append(strings.Fields(u.releases[m.index].program), "snapshot", "save",
				file, "--endpoints", m.Addr(), "--command-timeout", "60s")...)
			if err == nil && slices.Equal(before, m.files("snapshot-*")) {
				err = fmt.Errorf("%s has written no snapshot", m.Name)
			}
			return err
		})
	}
	u.awaitLoad()
}

func (u *upgrade) expectRefusal(m *member, reason string) {
	u.do(func() error {
		err := m.post("members:finish-upgrade", "{}", nil)
		if err == nil || !strings.HasPrefix(err.Error(), "HTTP 4") || !strings.Contains(err.Error(), reason) {
			return fmt.Errorf("%s must refuse to finish the upgrade with %q, but the result is: %v", m.Name, reason, err)
		}
		return nil
	})
}

// expectRetention creates a record unless it exists, and reads its retention at every member.
func (u *upgrade) expectRetention(key string, days int64) {
	if !u.pretends {
		return
	}
	body := fmt.Sprintf(`{"key": %q}`, key)
	for _, m := range u.cluster.members {
		u.do(func() error {
			var reply struct {
				Record struct {
					Retention int64 `json:"retention_ms,string"`
				}
			}
			err := m.post("idempotency:get", body, &reply)
			if err != nil && m.index == 0 && strings.HasPrefix(err.Error(), "HTTP 404") {
				err = m.post("idempotency:once", body, &reply)
			}
			if got := time.Duration(reply.Record.Retention) * time.Millisecond; err == nil && got != time.Duration(days)*24*time.Hour {
				err = fmt.Errorf("at %s, the record %q lasts %v, not %d days", m.Name, key, got, days)
			}
			return err
		})
	}
}

func (u *upgrade) expectNoWayBack(m *member) {
	u.stop(m)
	m.mayEnd = true
	u.start(m, u.old)
	u.expectExit(m, fmt.Sprintf("(?s)cluster version %d.*: exit status [1-9][0-9]*\n$", u.version))
	u.start(m, u.new)
	m.mayEnd = false
	u.awaitHealthy()
	u.awaitLoad()
	u.passes(fmt.Sprintf("the old release refuses the directory of %s, and the new one starts again", m.Name))
}

func (m *member) status() (status memberStatus, err error) {
	_, body, err := m.Get("/v1/status", launch.Timeout)
	if err == nil {
		err = json.Unmarshal([]byte(body), &status)
	}
	return status, err
}

// post makes one call at one member, without retries. reply may be nil.
func (m *member) post(call, body string, reply any) error {
	client := http.Client{Timeout: launch.Timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Post(m.URL()+"/v1/"+call, "application/json", strings.NewReader(body))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return errors.Join(fmt.Errorf("HTTP %d for %s at %s: %s", response.StatusCode, call, m.Name, text), err)
	}
	return json.Unmarshal(text, &reply)
}

// startLoad starts three clients of each protocol, and returns a function that stops them. Each
// client lists another member first.
func (u *upgrade) startLoad(ctx context.Context) (stop func()) {
	protocols := []struct {
		name    string
		addrs   []string
		connect func(context.Context, []string) (*protocolClient, error)
	}{{"native", u.cluster.addrs(all(3)), nativeClient}, {"ZooKeeper", u.zookeeper, zookeeperClient}, {"Consul", u.consul, consulClient}}
	var group sync.WaitGroup
	stopped := make(chan struct{})
	u.loadErrors = make(chan error, 3*len(protocols))
	for _, protocol := range protocols {
		for id := range 3 {
			u.do(func() error {
				p, err := protocol.connect(ctx, slices.Concat(protocol.addrs[id:], protocol.addrs[:id]))
				if err == nil {
					p.protocol, u.load = protocol.name, append(u.load, p)
					group.Go(func() { u.loadErrors <- p.work(stopped, u.history, id) })
				}
				return err
			})
		}
	}
	return sync.OnceFunc(func() { close(stopped); group.Wait() })
}

// acks returns the times of the acknowledgements, by protocol and client. For etcd, it includes only
// the clients that have the addresses of all members.
func (u *upgrade) acks() map[string]map[int][]int64 {
	u.history.mu.Lock()
	defer u.history.mu.Unlock()
	acks := map[string]map[int][]int64{"native": {}, "etcd": {}, "ZooKeeper": {}, "Consul": {}}
	for id, p := range u.load {
		acks[p.protocol][id] = p.acks
	}
	for _, o := range u.history.ops {
		if o.At == "any" && o.Outcome == acknowledged {
			acks["etcd"][o.Client] = append(acks["etcd"][o.Client], o.Return)
		}
	}
	return acks
}

// awaitLoad waits until each client has new acknowledgements, and each lock a new token. It does not
// wait for etcd's mutex, whose owners sometimes let their lease expire on purpose.
func (u *upgrade) awaitLoad() {
	const needed = 6
	since := u.history.now()
	u.await("the clients", func() error {
		u.history.mu.Lock()
		holds := u.history.holds
		u.history.mu.Unlock()
		for protocol, clients := range u.acks() {
			for _, times := range clients {
				if len(times) < needed || times[len(times)-needed] < since {
					return fmt.Errorf("a %s client makes no progress", protocol)
				}
			}
			if protocol != "etcd" && !slices.ContainsFunc(holds, func(h hold) bool { return h.Name == protocol && h.From > since }) {
				return fmt.Errorf("no %s client gets the lock", protocol)
			}
		}
		return nil
	})
}

func (u *upgrade) report() {
	acks, tokens, failures := u.acks(), map[string]int{}, map[string]int{}
	for _, h := range u.history.holds {
		tokens[h.Name]++
	}
	tokens["etcd"] = tokens[mutexName] + tokens[electionName]
	for _, p := range u.load {
		failures[p.protocol] += p.failures
	}
	for _, o := range u.history.ops {
		if o.At == "any" && o.Outcome != acknowledged {
			failures["etcd"]++
		}
	}
	for _, protocol := range []string{"native", "etcd", "ZooKeeper", "Consul"} {
		var count int
		var pause, at int64
		for _, times := range acks[protocol] {
			count += len(times)
			for i := 1; i < len(times); i++ {
				if gap := times[i] - times[i-1]; gap > pause {
					pause, at = gap, times[i-1]
				}
			}
		}
		fmt.Printf("%-9s longest pause of a client: %v (at %.1f s); %d operations acknowledged, %d failed; %d tokens\n",
			protocol, round(time.Duration(pause)), float64(at)/1e9, count, failures[protocol], tokens[protocol])
	}
}
