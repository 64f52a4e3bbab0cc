// Command patroni runs two PostgreSQL servers with the unmodified Patroni, which stores its state
// in three members.
//
// Checks, in this order:
//   - One server becomes the primary, and the other follows it.
//   - A switchover succeeds.
//   - The leader of the members is killed, and the primary stays.
//   - The primary and the leader of the members are killed at the same time with kill -9, and the
//     other server takes over. The killed one restarts and follows it.
//
// No acknowledged row is ever missing. With -users, Patroni has access only to its own keys.
//
// With -consul, Patroni uses Consul's API, and the caller runs the members (see type caller).
//
// SUBJECT_CMD starts a member (see package launch), and PATRONI is the path of the program.
// PostgreSQL refuses to run as root. So if this program is root, the servers run in a user
// namespace as the user postgres.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/protocols/etcd/clients/members"
)

// patience is how long a change of roles may take. The lock of a dead primary lasts 20 s, the
// minimum of Patroni.
const patience = 90 * time.Second

type suite struct {
	cluster interface {
		KillLeader() (int, error)
		Restart(member int) error
	}
	nodes map[string]*node
	rows  int
}

// caller prints a request to the program that runs the members, and waits for a word of input.
type caller struct{}

func (c caller) KillLeader() (int, error) { return 0, c.ask("kill the leader") }
func (c caller) Restart(int) error        { return c.ask("restart it") }

func (caller) ask(request string) error {
	fmt.Println(request)
	_, err := fmt.Scanln(new(string))
	return err
}

// node is one Patroni process with its PostgreSQL server.
type node struct {
	name, config, directory string
	rest, port              int
	cmd                     *exec.Cmd
	log                     *os.File
}

func main() {
	options := members.Options{Kills: true}
	flag.BoolVar(&options.TLS, "tls", false, "use TLS with client certificates")
	flag.BoolVar(&options.Users, "users", false, "turn access control on")
	keep := flag.Bool("keep", false, "keep the directory with logs")
	consul := flag.String("consul", "", "use two running agents of Consul's API: HOST:PORT,HOST:PORT")
	flag.Parse()
	passed, err := run(options, *consul, *keep)
	failed := 0
	if err != nil {
		// Each step needs the ones before it, so only the whole run can be repeated.
		fmt.Printf("FAIL Patroni\nrepeat: -keep\n  %v\n", err)
		failed = 1
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	os.Exit(failed)
}

func run(options members.Options, consul string, keep bool) (passed int, err error) {
	directory, err := os.MkdirTemp("", "patroni")
	if err != nil {
		return 0, err
	}
	defer func() {
		if err != nil || keep {
			fmt.Println("logs:", directory)
		} else {
			os.RemoveAll(directory)
		}
	}()
	s := &suite{cluster: caller{}, nodes: map[string]*node{}}
	// For each node, the section of its settings that describes the store.
	var stores [2]map[string]any
	if first, second, found := strings.Cut(consul, ","); found {
		for i, agent := range []string{first, second} {
			stores[i] = map[string]any{"consul": map[string]any{"host": agent, "register_service": true}}
		}
	} else {
		options.Command, options.Count, options.Directory = os.Getenv("SUBJECT_CMD"), 3, directory
		cluster, err := members.Start(options)
		if err != nil {
			return 0, err
		}
		defer cluster.Close()
		store, err := etcd3(cluster, options)
		if err != nil {
			return 0, err
		}
		s.cluster, stores = cluster, [2]map[string]any{{"etcd3": store}, {"etcd3": store}}
	}
	defer func() {
		for _, n := range s.nodes {
			n.kill()
		}
	}()
	for i, name := range []string{"a", "b"} {
		if s.nodes[name], err = newNode(name, filepath.Join(directory, name), stores[i]); err != nil {
			return 0, err
		}
		if err = s.nodes[name].start(); err != nil {
			return 0, err
		}
	}
	for _, step := range []struct {
		name string
		run  func() error
	}{
		{"one server is the primary, and the other follows", s.bringUp},
		{"a switchover", s.switchover},
		{"the leader of the members is killed, and the primary stays", s.killLeader},
		{"the primary is killed together with the leader of the members", s.killPrimary},
	} {
		began := time.Now()
		if err = step.run(); err != nil {
			return passed, fmt.Errorf("%s: %w", step.name, err)
		}
		passed++
		fmt.Printf("ok   %s (%.0f s)\n", step.name, time.Since(began).Seconds())
	}
	return passed, nil
}

// etcd3 returns the part of Patroni's settings that describes the members. Its user has access only
// to its own keys.
func etcd3(cluster *members.Cluster, options members.Options) (map[string]any, error) {
	var hosts []string
	for _, endpoint := range cluster.Endpoints() {
		_, host, _ := strings.Cut(endpoint, "://")
		hosts = append(hosts, host)
	}
	store := map[string]any{"hosts": hosts}
	if options.TLS {
		authority, cert, key := cluster.Files()
		maps.Copy(store, map[string]any{"protocol": "https", "cacert": authority, "cert": cert, "key": key})
	}
	if options.Users {
		maps.Copy(store, map[string]any{"username": "patroni", "password": "its secret"})
		return store, cluster.AddUser("patroni", "its secret", "/service/")
	}
	return store, nil
}

func newNode(name, directory string, store map[string]any) (*node, error) {
	n := &node{name: name, directory: directory, config: filepath.Join(directory, "patroni.yml")}
	if err := os.MkdirAll(directory, 0o700); err != nil {
		return nil, err
	}
	n.rest, n.port = launch.Reserve(), launch.Reserve()
	var err error
	if n.log, err = os.Create(filepath.Join(directory, "log")); err != nil {
		return nil, err
	}
	at := func(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }
	account := func(name string) map[string]string { return map[string]string{"username": name, "password": name} }
	settings := map[string]any{
		"scope": "shop", "namespace": "/service/", "name": name,
		"restapi": map[string]string{"listen": at(n.rest), "connect_address": at(n.rest)},
		"bootstrap": map[string]any{
			// The primary acknowledges a row only after the other server has it. Otherwise, rows
			// could be lost in a failover.
			"dcs": map[string]any{"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": true,
				"postgresql": map[string]any{"use_pg_rewind": true, "parameters": map[string]string{"wal_log_hints": "on"}}},
			"initdb": []any{map[string]string{"encoding": "UTF8"}, map[string]string{"locale": "C.UTF-8"}, "no-sync"},
		},
		"postgresql": map[string]any{
			"listen": at(n.port), "connect_address": at(n.port), "data_dir": filepath.Join(directory, "data"), "bin_dir": postgres(),
			"pgpass":         filepath.Join(directory, "pgpass"),
			"authentication": map[string]any{"superuser": account("postgres"), "replication": account("replicator"), "rewind": account("rewinder")},
			"pg_hba":         []string{"local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"},
			"parameters":     map[string]string{"unix_socket_directories": directory, "fsync": "off", "shared_buffers": "16MB"},
		},
	}
	maps.Copy(settings, store)
	// Patroni reads YAML, and JSON is valid YAML.
	text, err := json.MarshalIndent(settings, "", "  ")
	if err != nil {
		return nil, err
	}
	return n, os.WriteFile(n.config, text, 0o600)
}

// postgres returns the directory with the programs of the server. On Debian, it is not in PATH.
func postgres() string {
	if found, _ := filepath.Glob("/usr/lib/postgresql/*/bin"); len(found) > 0 {
		return found[len(found)-1]
	}
	program, _ := exec.LookPath("postgres")
	return filepath.Dir(program)
}

func (n *node) start() error {
	program := os.Getenv("PATRONI")
	if program == "" {
		return errors.New("set PATRONI to the path of the program")
	}
	n.cmd = exec.Command(program, n.config)
	n.cmd.Stdout, n.cmd.Stderr = n.log, n.log
	n.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() == 0 {
		account, err := user.Lookup("postgres")
		if err != nil {
			return err
		}
		uid, _ := strconv.Atoi(account.Uid)
		gid, _ := strconv.Atoi(account.Gid)
		n.cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWUSER
		n.cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{ContainerID: uid, HostID: 0, Size: 1}}
		n.cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{ContainerID: gid, HostID: 0, Size: 1}}
	}
	return n.cmd.Start()
}

// kill kills Patroni and all processes of PostgreSQL with SIGKILL.
func (n *node) kill() {
	if n.cmd == nil || n.cmd.Process == nil {
		return
	}
	_ = n.cmd.Process.Kill()
	_ = n.cmd.Wait()
	n.cmd = nil
	text, err := os.ReadFile(filepath.Join(n.directory, "data", "postmaster.pid"))
	if err != nil {
		return
	}
	first, _, _ := strings.Cut(string(text), "\n")
	if pid, err := strconv.Atoi(first); err == nil {
		// The postmaster's children exit as soon as they notice its death.
		_ = syscall.Kill(pid, syscall.SIGKILL)
	}
}

func (n *node) sql(text string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	out, err := exec.CommandContext(ctx, "psql", "-X", "-h", "127.0.0.1", "-p", strconv.Itoa(n.port), "-U", "postgres", "-Atc", text).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", text, err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// roles asks any running node for the roles of all nodes. A node that is not running has no role.
func (s *suite) roles() map[string]string {
	roles := map[string]string{}
	for _, n := range s.nodes {
		response, err := (&http.Client{Timeout: 2 * time.Second}).Get(fmt.Sprintf("http://127.0.0.1:%d/cluster", n.rest))
		if err != nil {
			continue
		}
		var cluster struct {
			Members []struct{ Name, Role, State string }
		}
		err = json.NewDecoder(response.Body).Decode(&cluster)
		response.Body.Close()
		if err != nil {
			continue
		}
		for _, member := range cluster.Members {
			roles[member.Name] = member.Role + " " + member.State
		}
		return roles
	}
	return roles
}

func eventually(description string, holds func() bool) error {
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		if holds() {
			return nil
		}
	}
	return fmt.Errorf("not within %v: %s", patience, description)
}

// settled waits until one node is the leader and the other is a synchronous standby, and returns
// the leader.
func (s *suite) settled(notLed string) (string, error) {
	leader := ""
	err := eventually("one node is the leader, and the other follows", func() bool {
		leader = ""
		follows := false
		for name, role := range s.roles() {
			switch role {
			case "leader running":
				leader = name
			case "sync_standby streaming":
				follows = true
			}
		}
		return leader != "" && leader != notLed && follows
	})
	if err != nil {
		return "", fmt.Errorf("%w; the roles are %v", err, s.roles())
	}
	return leader, nil
}

// write adds a row to the primary, and counts it when it is acknowledged.
func (s *suite) write(primary string) error {
	var last error
	err := eventually("a row is written", func() bool {
		// The row number makes the insert safe to retry if the first response was lost.
		_, last = s.nodes[primary].sql(fmt.Sprintf("insert into rows values (%d) on conflict do nothing", s.rows+1))
		return last == nil
	})
	if err != nil {
		return errors.Join(err, last)
	}
	s.rows++
	return nil
}

// complete checks that both servers have every acknowledged row.
func (s *suite) complete() error {
	for name, n := range s.nodes {
		var found string
		var err error
		same := eventually("all rows exist", func() bool {
			found, err = n.sql("select count(*) from rows")
			return err == nil && found == strconv.Itoa(s.rows)
		})
		if same != nil {
			return fmt.Errorf("%s has %s of %d rows: %w", name, found, s.rows, errors.Join(same, err))
		}
	}
	return nil
}

func (s *suite) bringUp() error {
	primary, err := s.settled("")
	if err != nil {
		return err
	}
	if _, err := s.nodes[primary].sql("create table rows (n int primary key)"); err != nil {
		return err
	}
	if err := s.write(primary); err != nil {
		return err
	}
	return s.complete()
}

func (s *suite) switchover() error {
	old, err := s.settled("")
	if err != nil {
		return err
	}
	request, err := json.Marshal(map[string]string{"leader": old})
	if err != nil {
		return err
	}
	response, err := http.Post(fmt.Sprintf("http://127.0.0.1:%d/switchover", s.nodes[old].rest), "application/json", bytes.NewReader(request))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if text, _ := io.ReadAll(response.Body); response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", response.Status, text)
	}
	primary, err := s.settled(old)
	if err != nil {
		return err
	}
	if err := s.write(primary); err != nil {
		return err
	}
	return s.complete()
}

func (s *suite) killLeader() error {
	primary, err := s.settled("")
	if err != nil {
		return err
	}
	leader, err := s.cluster.KillLeader()
	if err != nil {
		return err
	}
	// Wait for longer than the TTL of the lock that the primary has to renew.
	for end := time.Now().Add(25 * time.Second); time.Now().Before(end); time.Sleep(time.Second) {
		if err := s.write(primary); err != nil {
			return err
		}
		if recovering, err := s.nodes[primary].sql("select pg_is_in_recovery()"); err != nil || recovering != "f" {
			return fmt.Errorf("the primary was demoted: %s %w", recovering, err)
		}
	}
	if err := s.cluster.Restart(leader); err != nil {
		return err
	}
	if now, err := s.settled(""); err != nil || now != primary {
		return fmt.Errorf("%s was the primary, now it is %q: %w", primary, now, err)
	}
	return s.complete()
}

func (s *suite) killPrimary() error {
	old, err := s.settled("")
	if err != nil {
		return err
	}
	leader, err := s.cluster.KillLeader()
	if err != nil {
		return err
	}
	s.nodes[old].kill()
	other := "a"
	if old == "a" {
		other = "b"
	}
	if err := s.write(other); err != nil {
		return err
	}
	if err := errors.Join(s.cluster.Restart(leader), s.nodes[old].start()); err != nil {
		return err
	}
	if primary, err := s.settled(old); err != nil || primary != other {
		return fmt.Errorf("%q is the primary, not %s: %w", primary, other, err)
	}
	return s.complete()
}
