package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"tenure.dev/tests/harness/launch"
)

// These faults destroy data of one member, which then starts with its usual flags. It must vote
// again without help. Each fault waits for that, so only one member at a time lacks its data.

const (
	setAside    = "set-aside-*"
	rejoinLimit = time.Minute // only the proof asserts it
	largeState  = 100 << 20
	bulkBytes   = 256 << 10
)

// recovery describes how a member became a voter again.
type recovery struct {
	took     time.Duration // since its start
	hasNewID bool
}

// fileKind selects the last file that matches a pattern, or the one `age` places before it.
type fileKind struct {
	name, pattern string
	age           int
}

var (
	identityFile = fileKind{"identity", "identity", 0}
	fileKinds    = []fileKind{
		identityFile,
		{"newest log segment", "log-*", 0},
		{"older log segment", "log-*", 1},
		{"spare log segment", "spare-*", 0},
		{"newest snapshot", "snapshot-*", 0},
		{"older snapshot", "snapshot-*", 1},
		{"record file", "records-*", 0},
		{"cluster-secret", "cluster-secret", 0},
		{"peers", "peers", 0},
		{"room", "room", 0},
		{"applying", "applying", 0},
	}
	damages     = []string{"flip", "truncate", "delete"}
	firstResult = strings.Repeat("x", 200_000)
)

func (m *member) files(pattern string) []string {
	paths, _ := filepath.Glob(filepath.Join(m.Dir, pattern))
	return paths
}

func (m *member) wipe() error { return os.RemoveAll(m.Dir) }

func (m *member) damage(kind fileKind, how string) error {
	paths := m.files(kind.pattern)
	if len(paths) <= kind.age {
		return fmt.Errorf("%s has no %s", m.Name, kind.name)
	}
	path := paths[len(paths)-1-kind.age]
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	// Stay near the start, because a log segment ends with unused space.
	at := min(len(bytes.TrimRight(content, "\x00"))/2, 4096)
	switch {
	case how == "delete":
		return os.Remove(path)
	case how == "truncate":
		return os.Truncate(path, int64(at))
	case len(content) == 0:
		content = []byte{0}
	}
	content[at] ^= 1
	return os.WriteFile(path, content, 0o600)
}

// awaitVoter waits until a member serves, and lists itself and all others as voters, each name
// once. It returns the member's id.
func (c *cluster) awaitVoter(m *member) (id uint64, err error) {
	err = m.Await(func() error {
		return c.call(m.index, 10*time.Second, func(ctx context.Context, conn *grpc.ClientConn) error {
			list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			if err != nil {
				return err
			}
			id = list.Header.MemberId
			isOwn := func(it *pb.Member) bool { return it.ID == id && it.Name == m.Name }
			if len(list.Members) != len(c.members) || !slices.ContainsFunc(list.Members, isOwn) || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
				return fmt.Errorf("the members are %v", list.Members)
			}
			return writeAndRead(ctx, conn, fmt.Sprintf("progress/%d", m.index))
		})
	})
	return id, err
}

// loseData kills a member, calls destroy, starts the member, and waits until it votes.
func (n *nemesis) loseData(m *member, destroy func() error) (r recovery, err error) {
	oldID, err := n.cluster.awaitVoter(m)
	if err != nil {
		return r, err
	}
	m.Kill()
	// With files from a recent rejoin, the cluster would refuse another one.
	for _, path := range m.files(setAside) {
		err = errors.Join(err, os.RemoveAll(path))
	}
	if err = errors.Join(err, destroy()); err != nil {
		return r, err
	}
	hadFiles, began := len(m.files("*")) > 0, time.Now()
	if err := m.Spawn(); err != nil {
		return r, err
	}
	id, err := n.cluster.awaitVoter(m)
	r = recovery{time.Since(began), id != oldID}
	if err == nil && r.hasNewID && hadFiles && len(m.files(setAside+"/*")) == 0 {
		err = fmt.Errorf("%s has not kept its old files", m.Name)
	}
	return r, err
}

// expectRejoin is like loseData, for a loss after which the old id must never vote again.
func (n *nemesis) expectRejoin(m *member, destroy func() error) ([]int, error) {
	r, err := n.loseData(m, destroy)
	if err == nil && !r.hasNewID {
		err = fmt.Errorf("%s votes under its old id", m.Name)
	}
	n.note = fmt.Sprintf("; %s votes again after %v", m.Name, round(r.took))
	return all(len(n.cluster.members)), err
}

func (n *nemesis) wipe(index int) ([]int, error) {
	m := n.cluster.members[index]
	return n.expectRejoin(m, m.wipe)
}

func (n *nemesis) damageIdentity(index int) ([]int, error) {
	m, how := n.cluster.members[index], damages[n.test.rng.IntN(len(damages))]
	return n.expectRejoin(m, func() error { return m.damage(identityFile, how) })
}

// damageLog requires no new id, because a member can repair the end of its log.
func (n *nemesis) damageLog(index int) ([]int, error) {
	m, how := n.cluster.members[index], damages[n.test.rng.IntN(len(damages))]
	r, err := n.loseData(m, func() error { return m.damage(fileKind{"log", "log-*", 0}, how) })
	n.note = fmt.Sprintf("; %s: %s votes again after %v", how, m.Name, round(r.took))
	return all(len(n.cluster.members)), err
}

// rollBack replaces the data directory of a member by a copy from before its last start.
func (n *nemesis) rollBack(index int) ([]int, error) {
	m, backup := n.cluster.members[index], filepath.Join(n.cluster.directory, "backup")
	defer os.RemoveAll(backup)
	if _, err := n.loseData(m, func() error { return run("", "cp", "-a", m.Dir, backup) }); err != nil {
		return nil, err
	}
	return n.expectRejoin(m, func() error { return errors.Join(m.wipe(), run("", "cp", "-a", backup, m.Dir)) })
}

// proveRejoin damages every kind of file in every way, and then wipes a member with a large state.
func (n *nemesis) proveRejoin() error {
	t, c := n.test, n.cluster
	if err := c.members[0].finishRecords(firstResult); err != nil {
		return err
	}
	needed := 0
	for _, kind := range fileKinds {
		for _, how := range damages {
			m := c.members[t.rng.IntN(len(c.members))]
			if err := c.growLogUntil(m, kind); err != nil {
				return err
			}
			title := fmt.Sprintf("%-8s %-18s of %s", how, kind.name, m.Name)
			r, err := n.loseData(m, func() error { return m.damage(kind, how) })
			if err == nil {
				// Damage to a record file may not show until it is read.
				err = m.finishRecords("again")
			}
			if t.check(title+": needs a person", err) {
				fmt.Printf("ok   %s: needs no person, votes after %v, new id: %v\n", title, round(r.took), r.hasNewID)
				continue
			}
			needed++
			m.Kill()
			if err := errors.Join(m.wipe(), m.Spawn()); err != nil {
				return err
			}
			if _, err := c.awaitVoter(m); err != nil {
				return err
			}
		}
	}
	fmt.Printf("%d of %d kinds of damage need a person\n", needed, len(fileKinds)*len(damages))
	for i := range largeState / bulkBytes {
		if err := c.commit(&pb.TxnRequest{Success: bulkPut(i)}); err != nil {
			return err
		}
	}
	leader, err := c.leader()
	if err != nil {
		return err
	}
	r, err := n.loseData(c.members[leader], c.members[leader].wipe)
	if err == nil && (r.took > rejoinLimit || !r.hasNewID) {
		err = fmt.Errorf("it took %v, new id: %v", round(r.took), r.hasNewID)
	}
	if title := fmt.Sprintf("a wiped leader with %d MiB of state votes again", largeState>>20); t.check(title, err) {
		fmt.Printf("ok   %s after %v\n", title, round(r.took))
	}
	return nil
}

// growLogUntil writes entries that leave the state unchanged, until a member has a kind of file.
func (c *cluster) growLogUntil(m *member, kind fileKind) error {
	never := []*pb.Compare{{Key: []byte("absent"), Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}}
	return m.Await(func() error {
		if len(m.files(kind.pattern)) > kind.age {
			return nil
		}
		return errors.Join(fmt.Errorf("no %s in %v", kind.name, m.files("*")), c.commit(&pb.TxnRequest{Compare: never, Success: bulkPut(0)}))
	})
}

func bulkPut(i int) []*pb.RequestOp {
	put := &pb.PutRequest{Key: fmt.Appendf(nil, "bulk/%d", i), Value: make([]byte, bulkBytes)}
	_, _ = rand.Read(put.Value)
	return []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}
}

func (c *cluster) commit(txn *pb.TxnRequest) error {
	return despiteElections(func() error {
		return c.call(0, progressLimit, func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewKVClient(conn).Txn(ctx, txn)
			return err
		})
	})
}

// finishRecords finishes the same idempotency records at each call, enough for one record file.
// Each must then have the result of the first call.
func (m *member) finishRecords(result string) error {
	client := http.Client{Timeout: launch.Timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	return m.Await(func() error {
		for i := range 12 {
			request := fmt.Sprintf(`{"scope": "bulk", "key": "key-%d", "result": {"body": %q}}`, i, result)
			response, err := client.Post(m.URL()+"/v1/idempotency:once", "application/json", strings.NewReader(request))
			if err != nil {
				return err
			}
			body, err := io.ReadAll(response.Body)
			response.Body.Close()
			if err != nil || !strings.Contains(string(body), firstResult) {
				return errors.Join(err, fmt.Errorf("record %d lacks its result: %.300s", i, body))
			}
		}
		return nil
	})
}
