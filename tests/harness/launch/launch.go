// Package launch starts, awaits, freezes and kills the servers of all suites in Go.
//
// A member is started by a command, which is split at spaces. The path of a binary alone means the
// real etcd. These placeholders are replaced:
//
//	{name} {dir} {ip}   its name, data directory and IP address
//	{port} {peer}       its ports for clients and for peers
//	{cluster}           all members, as n0=IP:PEER,n1=...
//	{cluster_urls}      the same with http://
//
// Tenure binds client port 0 and reports its address in its log. All other ports are reserved.
// No member outlives this process, even if this process is killed.
package launch

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// Timeout is the limit of every wait. It only ends a test that hangs.
const Timeout = time.Minute

// Limit returns the promised latency if TENURE_TIME_LIMITS=1 declares the machine idle enough to
// meet it. Otherwise it returns Timeout.
func Limit(promised time.Duration) time.Duration {
	if os.Getenv("TENURE_TIME_LIMITS") == "1" {
		return promised
	}
	return Timeout
}

// Until polls a condition until it returns nil. After the limit, it returns the last error.
func Until(limit time.Duration, condition func() error) error {
	for deadline := time.Now().Add(limit); ; time.Sleep(20 * time.Millisecond) {
		err := condition()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("not within %v: %w", limit, err)
		}
	}
}

// Reserve returns a loopback port that belongs to this process until it exits. A socket is bound
// to it, but does not listen. So Linux assigns the port to no other socket, connections are
// refused, and a server that sets SO_REUSEADDR can listen on it, again and again.
func Reserve() int {
	socket, openErr := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	reuseErr := syscall.SetsockoptInt(socket, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	bindErr := syscall.Bind(socket, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}})
	address, nameErr := syscall.Getsockname(socket)

	if err := errors.Join(openErr, reuseErr, bindErr, nameErr); err != nil {
		panic(fmt.Errorf("reserving a port: %w", err))
	}
	return address.(*syscall.SockaddrInet4).Port
}

// IsEtcd reports whether a command means the real etcd.
func IsEtcd(command string) bool { return !strings.Contains(command, " ") }

const etcdFlags = " --name {name} --data-dir {dir} --log-level error --initial-cluster {cluster_urls}" +
	" --listen-client-urls {scheme}://{ip}:{port} --advertise-client-urls {scheme}://{ip}:{port}" +
	" --listen-peer-urls http://{ip}:{peer} --initial-advertise-peer-urls http://{ip}:{advertised}"

// Cluster is a list of members that know each other.
type Cluster []*Member

// Member is a server that can be started several times. Change its fields only while it is down.
type Member struct {
	Command, Name, Dir, IP string
	// A client port of 0 is chosen anew at each start. Use Reserve if clients keep the address
	// after a kill.
	Port, Peer int
	Advertised int          // the peer port that other members dial, if it is not Peer
	Cluster    Cluster      // the members of {cluster}
	TLS        *tls.Config  // for requests to the member, if it requires TLS
	Log        io.Writer    // gets a copy of the output, if it is set
	Enter      func() error // moves the calling thread into the member's namespace, if it is set

	isEtcd     bool
	mu         sync.Mutex
	process    *os.Process
	done       chan struct{}
	output     []byte // the log since the last start
	addr       string
	starts     int
	isFrozen   bool
	wasStopped bool // by Kill or Terminate
}

// New describes a cluster without starting it. A lone member keeps its data in dir, and each of
// several in a subdirectory.
func New(command, dir string, count int) Cluster {
	isEtcd := IsEtcd(command)
	if isEtcd {
		command += etcdFlags
	} else if count > 1 && !strings.Contains(command, "{cluster") {
		command += " --name {name} --peer-listen {ip}:{peer} --cluster {cluster}"
	}

	c := make(Cluster, count)
	for i := range c {
		m := &Member{Command: command, Name: "default", Dir: dir, IP: "127.0.0.1", Peer: Reserve(), Cluster: c, isEtcd: isEtcd}
		if count > 1 {
			m.Name = fmt.Sprint("n", i)
			m.Dir = filepath.Join(dir, m.Name)
		}
		if isEtcd {
			m.Port = Reserve()
		}
		c[i] = m
	}
	return c
}

// Start starts a lone member, and waits until it is ready.
func Start(command, dir string) (*Member, error) {
	c := New(command, dir, 1)
	return c[0], c.Start()
}

// Start starts all members, and waits until each is ready. After an error, none is running.
func (c Cluster) Start() error {
	// A member is ready only with a quorum, so all must finish a phase before the next begins.
	phases := []func(*Member) error{(*Member).Spawn, (*Member).AwaitReady, (*Member).awaitStorageVersion}
	for _, phase := range phases {
		for _, m := range c {
			if err := phase(m); err != nil {
				c.Kill()
				return err
			}
		}
	}
	return nil
}

// Kill kills all members.
func (c Cluster) Kill() {
	for _, m := range c {
		m.Kill()
	}
}

// Output returns the end of each member's log.
func (c Cluster) Output() (text string) {
	for _, m := range c {
		text += m.Output()
	}
	return text
}

func (m *Member) scheme() string {
	if m.TLS != nil {
		return "https"
	}
	return "http"
}

func (m *Member) advertisedPort() int {
	if m.Advertised != 0 {
		return m.Advertised
	}
	return m.Peer
}

func (m *Member) args() []string {
	var peers []string
	for _, other := range m.Cluster {
		peers = append(peers, fmt.Sprintf("%s=%s:%d", other.Name, other.IP, other.advertisedPort()))
	}
	cluster := strings.Join(peers, ",")

	placeholders := strings.NewReplacer(
		"{name}", m.Name,
		"{dir}", m.Dir,
		"{ip}", m.IP,
		"{scheme}", m.scheme(),
		"{port}", strconv.Itoa(m.Port),
		"{peer}", strconv.Itoa(m.Peer),
		"{advertised}", strconv.Itoa(m.advertisedPort()),
		"{cluster}", cluster,
		"{cluster_urls}", strings.ReplaceAll(cluster, "=", "=http://"),
	)

	args := strings.Fields(m.Command)
	for i := range args {
		args[i] = placeholders.Replace(args[i])
	}
	return args
}

// Spawn starts the process, with the data of its last run, and returns at once.
func (m *Member) Spawn() error {
	args := m.args()
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdout, cmd.Stderr = logWriter{m}, logWriter{m}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	m.mu.Lock()
	defer m.mu.Unlock()

	started := make(chan error)
	done := make(chan struct{})
	go m.runProcess(cmd, started, done)
	if err := <-started; err != nil {
		return fmt.Errorf("starting %s: %w", args[0], err)
	}

	m.process = cmd.Process
	m.done = done
	m.output = nil
	m.isFrozen = false
	m.wasStopped = false
	m.addr = fmt.Sprintf("%s:%d", m.IP, m.Port)
	m.starts++
	return nil
}

// runProcess reports whether the process has started. If so, it closes done when that has ended.
func (m *Member) runProcess(cmd *exec.Cmd, started chan<- error, done chan<- struct{}) {
	if m.Enter != nil {
		// The thread must last as long as the process, because its end triggers Pdeathsig.
		runtime.LockOSThread()
		if err := m.Enter(); err != nil {
			started <- err
			return
		}
	}

	err := cmd.Start()
	started <- err
	if err != nil {
		return
	}

	_ = cmd.Wait()
	fmt.Fprintf(logWriter{m}, "---- ended at %s: %v\n", time.Now().Format(time.StampMilli), cmd.ProcessState)
	close(done)
}

type logWriter struct{ *Member }

func (w logWriter) Write(text []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.output = append(w.output, text...)
	if w.Log != nil {
		_, _ = w.Log.Write(text)
	}
	return len(text), nil
}

// readField reads a field under the member's mutex.
func readField[T any](m *Member, field *T) T {
	m.mu.Lock()
	defer m.mu.Unlock()
	return *field
}

// Await is like Until, but gives up when the process ends. The error contains the log.
func (m *Member) Await(condition func() error) error {
	var ended error
	err := Until(Timeout, func() error {
		if !m.Alive() {
			ended = errors.New("the process has ended")
			return nil
		}
		return condition()
	})

	if err = errors.Join(err, ended); err != nil {
		return fmt.Errorf("waiting for %s: %w\n%s", m.Name, err, m.Cluster.Output())
	}
	return nil
}

// AwaitAddress returns the address that the member logs after these words.
func (m *Member) AwaitAddress(words string) (address string, err error) {
	pattern := regexp.MustCompile(regexp.QuoteMeta(words) + ` ([\d.]+:\d+)\D`)
	err = m.Await(func() error {
		found := pattern.FindSubmatch(readField(m, &m.output))
		if found == nil {
			return fmt.Errorf("its log does not contain %q", words)
		}
		address = string(found[1])
		return nil
	})
	return address, err
}

// AwaitReady waits until the member has an address and serves linearizable reads.
func (m *Member) AwaitReady() error {
	if m.Port == 0 {
		addr, err := m.AwaitAddress("serving on")
		if err != nil {
			return err
		}
		m.mu.Lock()
		m.addr = addr
		m.mu.Unlock()
	}

	return m.Await(func() error {
		status, body, err := m.Get("/readyz", Timeout)
		if err == nil && status != http.StatusOK {
			err = fmt.Errorf("/readyz: %d %s", status, body)
		}
		return err
	})
}

// awaitStorageVersion waits until a real etcd has stored its version. A new etcd does that in the
// background, up to 8 s after it is ready, and until then its snapshots have no version.
func (m *Member) awaitStorageVersion() error {
	if !m.isEtcd {
		return nil
	}

	return m.Await(func() error {
		_, body, err := m.Get("/version", Timeout)
		if err != nil {
			return err
		}

		// The stored version has no patch level: etcd 3.7.3 stores 3.7.0.
		var version struct{ EtcdServer, Storage string }
		err = json.Unmarshal([]byte(body), &version)
		minor, isStored := strings.CutSuffix(version.Storage, ".0")
		if err != nil || !isStored || !strings.HasPrefix(version.EtcdServer, minor+".") {
			return fmt.Errorf("/version: %s", body)
		}
		return nil
	})
}

// Get requests a page over a new connection.
func (m *Member) Get(path string, limit time.Duration) (status int, body string, err error) {
	transport := &http.Transport{TLSClientConfig: m.TLS, DisableKeepAlives: true}
	client := http.Client{Timeout: limit, Transport: transport}

	response, err := client.Get(m.URL() + path)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	return response.StatusCode, string(text), err
}

// AwaitWatchers waits until the member has this number of watchers of etcd's API.
func (m *Member) AwaitWatchers(count int) error {
	return m.Await(func() error {
		_, metrics, err := m.Get("/metrics", Timeout)
		if err == nil && !strings.Contains(metrics, fmt.Sprintf("\netcd_debugging_mvcc_watcher_total %d\n", count)) {
			err = fmt.Errorf("the number of watchers is not %d", count)
		}
		return err
	})
}

// Addr returns the client address as host:port. With port 0, it is valid after AwaitReady.
func (m *Member) Addr() string { return readField(m, &m.addr) }

// URL returns the client address with its scheme.
func (m *Member) URL() string { return m.scheme() + "://" + m.Addr() }

// Pid returns the id of the process.
func (m *Member) Pid() int { return readField(m, &m.process).Pid }

// Starts counts how often the member was started.
func (m *Member) Starts() int { return readField(m, &m.starts) }

// Done is closed when the process has ended.
func (m *Member) Done() <-chan struct{} { return readField(m, &m.done) }

// Alive reports whether the process exists. It may be frozen.
func (m *Member) Alive() bool {
	select {
	case <-m.Done():
		return false
	default:
		return m.Starts() > 0
	}
}

// Frozen reports whether Freeze has stopped the process.
func (m *Member) Frozen() bool { return readField(m, &m.isFrozen) }

// Crashed reports whether the process has ended without Kill or Terminate.
func (m *Member) Crashed() bool { return !m.Alive() && !readField(m, &m.wasStopped) }

// Output returns the end of the log since the last start, under a heading.
func (m *Member) Output() string {
	text := readField(m, &m.output)
	return fmt.Sprintf("---- log of %s:\n%s", m.Name, text[max(0, len(text)-4096):])
}

// Kill ends the process with SIGKILL and waits for its end. It does nothing if none is running.
func (m *Member) Kill() {
	if m.Alive() {
		_ = m.signal(syscall.SIGKILL)
		<-m.Done()
	}
}

// Terminate asks the process to exit, and returns at once.
func (m *Member) Terminate() error { return m.signal(syscall.SIGTERM) }

// Freeze stops the process until Resume.
func (m *Member) Freeze() error { return m.signal(syscall.SIGSTOP) }

// Resume lets a frozen process continue.
func (m *Member) Resume() error { return m.signal(syscall.SIGCONT) }

func (m *Member) signal(signal syscall.Signal) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.isFrozen = signal == syscall.SIGSTOP
	m.wasStopped = m.wasStopped || signal == syscall.SIGKILL || signal == syscall.SIGTERM
	return m.process.Signal(signal)
}
