// Package launch starts a server as a child process and waits until it answers.
//
// Each server gets free loopback ports and its own folder. Another process may take such a port
// before the server binds it: then Start fails.
package launch

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// EtcdCommand returns the command template for one member of the real etcd.
func EtcdCommand(binary string) string {
	return binary + " --data-dir {dir} --listen-client-urls http://127.0.0.1:{port} --advertise-client-urls http://127.0.0.1:{port}" +
		" --listen-peer-urls http://127.0.0.1:{peer} --initial-advertise-peer-urls http://127.0.0.1:{peer}" +
		" --initial-cluster default=http://127.0.0.1:{peer} --log-level error"
}

// Server is a child process and the address of its client port.
type Server struct {
	Addr   string
	cmd    *exec.Cmd
	output *tail
	done   chan struct{}
}

// given contains the ports that FreePort has returned within the last minute.
var given sync.Map

// FreePort returns a loopback port on which no process listens. It does not return a port again
// soon, because the server for it may not have started yet.
func FreePort() (int, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return 0, err
	}
	defer listener.Close()
	port := listener.Addr().(*net.TCPAddr).Port
	if _, again := given.LoadOrStore(port, true); again {
		return FreePort()
	}
	time.AfterFunc(time.Minute, func() { given.Delete(port) })
	return port, nil
}

// Expand replaces {dir}, {port} and {peer} in a command template, and splits it at blanks.
func Expand(template, dir string, port, peer int) []string {
	fields := strings.Fields(template)
	replacer := strings.NewReplacer("{dir}", dir, "{port}", strconv.Itoa(port), "{peer}", strconv.Itoa(peer))
	for i, field := range fields {
		fields[i] = replacer.Replace(field)
	}
	return fields
}

// Spawn starts the command and returns at once: the server may still be starting.
func Spawn(template, dir string, port, peer int) (*Server, error) {
	args := Expand(template, dir, port, peer)
	if len(args) == 0 {
		return nil, errors.New("the command that starts the server is empty")
	}
	cmd := exec.Command(args[0], args[1:]...)
	output := &tail{limit: 16 << 10}
	cmd.Stdout, cmd.Stderr = output, output
	// A server must not outlive its test, even if the test is killed.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("starting %s: %w", args[0], err)
	}
	server := &Server{Addr: fmt.Sprintf("127.0.0.1:%d", port), cmd: cmd, output: output, done: make(chan struct{})}
	go func() {
		_ = cmd.Wait()
		close(server.done)
	}()
	return server, nil
}

// Start spawns the command on free ports and waits until a read is answered.
func Start(template, dir string, patience time.Duration) (*Server, error) {
	port, err := FreePort()
	if err != nil {
		return nil, err
	}
	peer, err := FreePort()
	if err != nil {
		return nil, err
	}
	server, err := Spawn(template, dir, port, peer)
	if err != nil {
		return nil, err
	}
	if err := server.WaitReady(patience); err != nil {
		server.Kill()
		return nil, err
	}
	return server, nil
}

// WaitReady waits until a linearizable read is answered. The error contains the reason why the
// server did not start.
func (s *Server) WaitReady(patience time.Duration) error {
	deadline := time.Now().Add(patience)
	for {
		select {
		case <-s.done:
			return fmt.Errorf("the server ended while starting; its last words:\n%s", s.output)
		default:
		}
		err := Probe(s.Addr, time.Second)
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("no answer from %s within %v: %w; its last words:\n%s", s.Addr, patience, err, s.output)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// Probe makes one linearizable read over a new connection.
func Probe(addr string, limit time.Duration) error {
	// Dial first without gRPC. This fails at once if no process listens, while gRPC would wait before
	// it retries.
	plain, err := net.DialTimeout("tcp", addr, limit)
	if err != nil {
		return err
	}
	plain.Close()
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("probe"), CountOnly: true})
	return err
}

// Kill ends the process with SIGKILL and waits for its end. It does nothing if the process has
// already ended.
func (s *Server) Kill() {
	select {
	case <-s.done:
	default:
		_ = s.cmd.Process.Kill()
		<-s.done
	}
}

// Signal sends a signal to the process.
func (s *Server) Signal(signal os.Signal) error { return s.cmd.Process.Signal(signal) }

// Done is closed when the process has ended.
func (s *Server) Done() <-chan struct{} { return s.done }

// Output returns the last lines that the server printed.
func (s *Server) Output() string { return s.output.String() }

// tail keeps the last bytes written to it.
type tail struct {
	mu    sync.Mutex
	buf   bytes.Buffer
	limit int
}

func (t *tail) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.buf.Write(p)
	if extra := t.buf.Len() - t.limit; extra > 0 {
		t.buf.Next(extra)
	}
	return len(p), nil
}

func (t *tail) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.buf.String()
}
