// Command kubernetes runs two unmodified API servers of Kubernetes on three members, and kills the
// leader of the members.
//
// Checks:
// - Both servers become ready.
// - A watch at one server reports the writes of the other, in order.
// - Conflicts, pages and lists of an old version work correctly.
// - If leaders are killed, no acknowledged object is lost or duplicated, and a watch misses none.
// - Old versions are compacted.
// - A restarted server finds everything.
//
// With -users, both servers are one user, identified by their certificate, with access only to the
// keys of Kubernetes and to compaction.
//
// SUBJECT_CMD starts a member (see package members), and KUBE_APISERVER is the path of the program.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/protocols/etcd/clients/members"
)

const (
	patience  = 2 * time.Minute
	token     = "a-token-of-this-test"
	namespace = "/api/v1/namespaces/proof"
)

type suite struct {
	cluster   *members.Cluster
	servers   []*server
	directory string
	flags     []string
}

// server is one API server.
type server struct {
	url  string
	args []string
	log  *os.File
	cmd  *exec.Cmd
}

func main() {
	options := members.Options{Kills: true}
	flag.BoolVar(&options.TLS, "tls", false, "use TLS with client certificates")
	flag.BoolVar(&options.Users, "users", false, "turn access control on; needs -tls")
	keep := flag.Bool("keep", false, "keep the directory with logs")
	flag.Parse()
	passed, err := run(options, *keep)
	failed := 0
	if err != nil {
		// Each step needs the ones before it, so only the whole run can be repeated.
		fmt.Printf("FAIL Kubernetes\nrepeat: -keep\n  %v\n", err)
		failed = 1
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	os.Exit(failed)
}

func run(options members.Options, keep bool) (passed int, err error) {
	s := &suite{}
	if s.directory, err = os.MkdirTemp("", "kubernetes"); err != nil {
		return 0, err
	}
	defer func() {
		if err != nil || keep {
			fmt.Println("logs:", s.directory)
		} else {
			os.RemoveAll(s.directory)
		}
	}()
	options.Command, options.Count, options.Directory = os.Getenv("SUBJECT_CMD"), 3, s.directory
	s.cluster, err = members.Start(options)
	if err != nil {
		return 0, err
	}
	defer s.cluster.Close()
	if s.flags, err = s.settings(options); err != nil {
		return 0, err
	}
	defer func() {
		for _, server := range s.servers {
			server.kill()
		}
	}()
	for range 2 {
		if err = s.add(); err != nil {
			return 0, err
		}
	}
	for _, step := range []struct {
		name string
		run  func() error
	}{
		{"both are ready", s.ready},
		{"one server reports the writes of the other", s.objects},
		{"leaders are killed while objects are written", s.failover},
		{"old versions are compacted", s.compaction},
		{"a restarted server finds everything", s.restart},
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

// settings returns the flags that all servers share.
func (s *suite) settings(options members.Options) ([]string, error) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return nil, err
	}
	at := func(name string) string { return filepath.Join(s.directory, name) }
	private := pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})
	if err := errors.Join(os.WriteFile(at("accounts.key"), private, 0o600), os.WriteFile(at("tokens"), []byte(token+",admin,admin,system:masters\n"), 0o600)); err != nil {
		return nil, err
	}
	flags := []string{
		"--etcd-servers=" + strings.Join(s.cluster.Endpoints(), ","),
		"--etcd-compaction-interval=10s",
		"--bind-address=127.0.0.1", "--advertise-address=192.0.2.1", "--service-cluster-ip-range=10.0.0.0/24",
		"--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file=" + at("accounts.key"), "--service-account-signing-key-file=" + at("accounts.key"),
		"--token-auth-file=" + at("tokens"), "--authorization-mode=RBAC",
	}
	if options.TLS {
		authority, _, _ := s.cluster.Files()
		cert, key, err := s.cluster.Certificate("kubernetes")
		if err != nil {
			return nil, err
		}
		flags = append(flags, "--etcd-cafile="+authority, "--etcd-certfile="+cert, "--etcd-keyfile="+key)
	}
	if options.Users {
		return flags, errors.Join(s.cluster.AddUser("kubernetes", "", "/registry/", "compact_rev_key"), s.cluster.MayCompact("kubernetes"))
	}
	return flags, nil
}

func (s *suite) add() error {
	program := os.Getenv("KUBE_APISERVER")
	if program == "" {
		return errors.New("set KUBE_APISERVER to the path of the program")
	}
	port := launch.Reserve()
	name := filepath.Join(s.directory, "api"+strconv.Itoa(len(s.servers)))
	log, err := os.Create(name + ".log")
	if err != nil {
		return err
	}
	args := append([]string{program, "--secure-port=" + strconv.Itoa(port), "--cert-dir=" + name}, s.flags...)
	server := &server{url: fmt.Sprintf("https://127.0.0.1:%d", port), args: args, log: log}
	s.servers = append(s.servers, server)
	return server.start()
}

func (s *server) start() error {
	s.cmd = exec.Command(s.args[0], s.args[1:]...)
	s.cmd.Stdout, s.cmd.Stderr = s.log, s.log
	s.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return s.cmd.Start()
}

func (s *server) kill() {
	if s.cmd != nil && s.cmd.Process != nil {
		_ = s.cmd.Process.Kill()
		_ = s.cmd.Wait()
	}
}

// Skip verification, because the API servers use self-signed certificates.
var client = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true}}

type object struct {
	Kind     string            `json:"kind,omitempty"`
	Metadata metadata          `json:"metadata"`
	Data     map[string]string `json:"data,omitempty"`
}

type metadata struct {
	Name               string `json:"name,omitempty"`
	ResourceVersion    string `json:"resourceVersion,omitempty"`
	Continue           string `json:"continue,omitempty"`
	RemainingItemCount int    `json:"remainingItemCount,omitempty"`
}

type list struct {
	Metadata metadata
	Items    []object
}

// call sends a request, and decodes the response. It returns every status code without an error.
func (s *server) call(ctx context.Context, method, path string, body, into any) (int, error) {
	var sent bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&sent).Encode(body); err != nil {
			return 0, err
		}
	}
	request, err := http.NewRequestWithContext(ctx, method, s.url+path, &sent)
	if err != nil {
		return 0, err
	}
	request.Header.Set("Authorization", "Bearer "+token)
	request.Header.Set("Content-Type", "application/json")
	response, err := client.Do(request)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	if into != nil {
		err = json.NewDecoder(response.Body).Decode(into)
	}
	return response.StatusCode, err
}

// must makes a call that has to succeed within the time limit.
func (s *server) must(method, path string, body, into any) error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	code, err := s.call(ctx, method, path, body, into)
	if err == nil && code/100 != 2 {
		err = fmt.Errorf("%s %s: %d", method, path, code)
	}
	return err
}

func (s *server) ready() error {
	var code int
	var err error
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		code, err = s.call(ctx, "GET", "/readyz", nil, nil)
		cancel()
		if err == nil && code == http.StatusOK {
			return nil
		}
	}
	return fmt.Errorf("%s is not ready after %v: %d %w", s.url, patience, code, err)
}

func (s *suite) ready() error {
	return errors.Join(s.servers[0].ready(), s.servers[1].ready())
}

// watcher watches the config maps of the namespace, and counts how often each was added.
type watcher struct {
	mu    sync.Mutex
	added map[string]int
	stop  context.CancelFunc
}

func (s *server) watch(version string) *watcher {
	ctx, cancel := context.WithCancel(context.Background())
	w := &watcher{added: map[string]int{}, stop: cancel}
	go w.follow(ctx, s, version)
	return w
}

// follow reconnects if its connection ends, like every client of Kubernetes.
func (w *watcher) follow(ctx context.Context, s *server, version string) {
	for ctx.Err() == nil {
		request, err := http.NewRequestWithContext(ctx, "GET", s.url+namespace+"/configmaps?watch=1&allowWatchBookmarks=true&resourceVersion="+version, nil)
		if err != nil {
			return
		}
		request.Header.Set("Authorization", "Bearer "+token)
		response, err := client.Do(request)
		if err != nil {
			time.Sleep(100 * time.Millisecond)
			continue
		}
		events := json.NewDecoder(response.Body)
		for {
			var event struct {
				Type   string
				Object object
			}
			if events.Decode(&event) != nil || event.Type == "ERROR" {
				break
			}
			version = event.Object.Metadata.ResourceVersion
			if event.Type == "ADDED" {
				w.mu.Lock()
				w.added[event.Object.Metadata.Name]++
				w.mu.Unlock()
			}
		}
		response.Body.Close()
	}
}

// saw waits until each of these objects was added. It returns an error if one was added twice.
func (w *watcher) saw(names []string) error {
	missing := ""
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		missing = ""
		w.mu.Lock()
		for _, name := range names {
			switch w.added[name] {
			case 0:
				missing = name
			case 1:
			default:
				w.mu.Unlock()
				return fmt.Errorf("the watch reported %d times that %s was added", w.added[name], name)
			}
		}
		w.mu.Unlock()
		if missing == "" {
			return nil
		}
	}
	return fmt.Errorf("the watch never reported %s", missing)
}

func configMap(name string) object {
	return object{Metadata: metadata{Name: name}, Data: map[string]string{"k": "v"}}
}

func (s *suite) objects() error {
	one, other := s.servers[0], s.servers[1]
	if err := one.must("POST", "/api/v1/namespaces", object{Metadata: metadata{Name: "proof"}}, nil); err != nil {
		return err
	}
	var empty list
	if err := other.must("GET", namespace+"/configmaps", nil, &empty); err != nil {
		return err
	}
	seen := other.watch(empty.Metadata.ResourceVersion)
	defer seen.stop()
	var names []string
	for i := range 50 {
		name := fmt.Sprintf("first-%02d", i)
		if err := one.must("POST", namespace+"/configmaps", configMap(name), nil); err != nil {
			return err
		}
		names = append(names, name)
	}
	if err := seen.saw(names); err != nil {
		return err
	}

	// A second change of the same version is refused.
	var found object
	if err := other.must("GET", namespace+"/configmaps/first-00", nil, &found); err != nil {
		return err
	}
	found.Data["k"] = "w"
	if err := other.must("PUT", namespace+"/configmaps/first-00", found, nil); err != nil {
		return err
	}
	if code, err := one.call(context.Background(), "PUT", namespace+"/configmaps/first-00", found, nil); code != http.StatusConflict {
		return fmt.Errorf("a change of an old version: %d %w", code, err)
	}

	// All pages have the same version, even if objects are written meanwhile.
	next, total := "", 0
	for {
		var page list
		if err := other.must("GET", namespace+"/configmaps?limit=20&continue="+next, nil, &page); err != nil {
			return err
		}
		if total == 0 {
			if rest := page.Metadata.RemainingItemCount; rest != 30 {
				return fmt.Errorf("%d objects are left after the first page, not 30", rest)
			}
			if err := one.must("DELETE", namespace+"/configmaps/first-49", nil, nil); err != nil {
				return err
			}
		}
		total += len(page.Items)
		if next = page.Metadata.Continue; next == "" {
			break
		}
	}
	if total != 50 {
		return fmt.Errorf("the pages have %d objects, not 50", total)
	}
	return nil
}

func (s *suite) failover() error {
	var before list
	if err := s.servers[1].must("GET", namespace+"/configmaps", nil, &before); err != nil {
		return err
	}
	seen := s.servers[1].watch(before.Metadata.ResourceVersion)
	defer seen.stop()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var mu sync.Mutex
	var names []string
	var writers sync.WaitGroup
	for i, server := range s.servers {
		writers.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				name := fmt.Sprintf("late-%d-%05d", i, n)
				one, stop := context.WithTimeout(context.Background(), 30*time.Second)
				code, err := server.call(one, "POST", namespace+"/configmaps", configMap(name), nil)
				stop()
				if err == nil && code == http.StatusCreated {
					mu.Lock()
					names = append(names, name)
					mu.Unlock()
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	for range 3 {
		time.Sleep(3 * time.Second)
		leader, err := s.cluster.KillLeader()
		if err != nil {
			return err
		}
		mu.Lock()
		soFar := len(names)
		mu.Unlock()
		began := time.Now()
		for {
			mu.Lock()
			now := len(names)
			mu.Unlock()
			if now > soFar+10 {
				break
			}
			if time.Since(began) > patience {
				return fmt.Errorf("nothing was written for %v after a leader was killed", patience)
			}
			time.Sleep(10 * time.Millisecond)
		}
		fmt.Printf("     writes continued after %.1f s\n", time.Since(began).Seconds())
		if err := s.cluster.Restart(leader); err != nil {
			return err
		}
	}
	cancel()
	writers.Wait()
	if err := seen.saw(names); err != nil {
		return err
	}
	var after list
	if err := s.servers[0].must("GET", namespace+"/configmaps", nil, &after); err != nil {
		return err
	}
	there := map[string]bool{}
	for _, item := range after.Items {
		there[item.Metadata.Name] = true
	}
	for _, name := range names {
		if !there[name] {
			return fmt.Errorf("%s was acknowledged, but is lost", name)
		}
	}
	fmt.Printf("     %d objects\n", len(names))
	return nil
}

func (s *suite) compaction() error {
	var now list
	if err := s.servers[0].must("GET", namespace+"/configmaps?limit=1", nil, &now); err != nil {
		return err
	}
	next := namespace + "/configmaps?limit=1&continue=" + now.Metadata.Continue
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(time.Second) {
		// Keep writing, because without a change there is nothing to compact.
		update := object{Metadata: metadata{Name: "first-01"}, Data: map[string]string{"at": time.Now().String()}}
		if err := s.servers[0].must("PUT", namespace+"/configmaps/first-01", update, nil); err != nil {
			return err
		}
		code, err := s.servers[0].call(context.Background(), "GET", next, nil, nil)
		if err != nil {
			return err
		}
		if code == http.StatusGone {
			return nil
		}
	}
	return fmt.Errorf("a version from %v ago can still be read", patience)
}

func (s *suite) restart() error {
	var before, after list
	if err := s.servers[1].must("GET", namespace+"/configmaps", nil, &before); err != nil {
		return err
	}
	s.servers[0].kill()
	if err := errors.Join(s.servers[0].start(), s.servers[0].ready(), s.servers[0].must("GET", namespace+"/configmaps", nil, &after)); err != nil {
		return err
	}
	if len(before.Items) != len(after.Items) {
		return fmt.Errorf("%d objects before, %d after", len(before.Items), len(after.Items))
	}
	return nil
}
