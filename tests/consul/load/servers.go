package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unsafe"
)

type server struct {
	name, http, dns, lan, peer string
	process                    *exec.Cmd
}

// start runs a cluster of "Tenure" or "Consul" with fsync on, and waits until it takes writes.
func start(product string, size int) (servers []*server) {
	folder := must(os.MkdirTemp(scratch, product))
	var peers, joins []string
	for at := range size {
		s := &server{fmt.Sprint("n", at), address(), address(), address(), address(), nil}
		servers, peers, joins = append(servers, s), append(peers, s.name+"="+s.peer), append(joins, s.lan)
	}
	for _, s := range servers {
		data := filepath.Join(folder, s.name)
		args := []string{"serve", "--name", s.name, "--data-dir", data, "--listen", s.lan,
			"--peer-listen", s.peer, "--consul", s.http, "--dns", s.dns, "--log-level", "error"}
		if size > 1 {
			args = append(args, "--cluster", strings.Join(peers, ","), "--insecure")
		}
		if product == "Consul" {
			type object = map[string]any
			config := object{
				"node_name": s.name, "data_dir": data, "bind_addr": "127.0.0.1", "server": true,
				"bootstrap_expect": size, "retry_join": joins, "retry_interval": "1s",
				"disable_update_check": true, "log_level": "error",
				"performance": object{"raft_multiplier": 1},
				"limits":      object{"http_max_conns_per_client": *readers + 1200},
				"ports": object{"http": port(s.http), "dns": port(s.dns), "serf_lan": port(s.lan),
					"server": port(s.peer), "serf_wan": -1, "grpc": -1, "grpc_tls": -1},
			}
			check(os.WriteFile(data+".json", must(json.Marshal(config)), 0o600))
			args = []string{"agent", "-config-file", data + ".json"}
		}
		s.process = exec.Command(os.Getenv(strings.ToUpper(product)), args...)
		if product == "Tenure" {
			s.process.Stderr = os.Stderr
		}
		// The servers end with this program, even if it panics.
		s.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		check(s.process.Start())
	}
	for _, s := range servers {
		until(func() bool { return s.try("PUT", "/v1/kv/ready", time.Second) != nil })
	}
	return servers
}

func stop(servers ...*server) {
	for _, s := range servers {
		s.process.Process.Kill()
		s.process.Wait()
	}
}

// try returns the body of a successful answer, or nil.
func (s *server) try(method, path string, timeout time.Duration) []byte {
	value := strings.NewReader(time.Now().String())
	request := must(http.NewRequest(method, "http://"+s.http+path, value))
	response, err := (&http.Client{Timeout: timeout}).Do(request)
	if err != nil {
		return nil
	}
	defer response.Body.Close()
	if body, err := io.ReadAll(response.Body); err == nil && response.StatusCode == 200 {
		return body
	}
	return nil
}

// cpu is the time that the process has run. Linux keeps a clock for that, which counts the same
// as /proc/PID/stat, but in nanoseconds instead of steps of 10 ms.
func (s *server) cpu() time.Duration {
	var now syscall.Timespec
	clock := ^s.process.Process.Pid<<3 | 2
	_, _, errno := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&now)), 0)
	if errno != 0 {
		panic(errno)
	}
	return time.Duration(now.Nano())
}

// memory is the resident memory without mapped files, in bytes.
func (s *server) memory() float64 {
	status := must(os.ReadFile(fmt.Sprintf("/proc/%d/status", s.process.Process.Pid)))
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	return 1024 * must(strconv.ParseFloat(strings.Fields(rest)[0], 64))
}

// settle waits until the server has done its work: it uses less than a tenth of a core.
func (s *server) settle() {
	until(func() bool {
		before := s.cpu()
		time.Sleep(200 * time.Millisecond)
		return s.cpu()-before < 20*time.Millisecond
	})
}

// A client is one connection. It is cheaper than http.Client, which leaves more CPU to the server.
type client struct {
	net.Conn
	reader *bufio.Reader
}

func (s *server) connect() client {
	conn := must(net.Dial("tcp", s.http))
	check(conn.SetDeadline(time.Now().Add(5 * time.Minute)))
	return client{conn, bufio.NewReaderSize(conn, 1024)}
}

func (c client) send(method, path string, body []byte) {
	const head = "%s %s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n\r\n%s"
	must(fmt.Fprintf(c, head, method, path, c.RemoteAddr(), len(body), body))
}

// receive reads a successful answer and returns its index.
func (c client) receive() string {
	response := must(http.ReadResponse(c.reader, nil))
	if response.StatusCode != 200 {
		panic(fmt.Sprintf("%s: %s", response.Status, must(io.ReadAll(response.Body))))
	}
	must(io.Copy(io.Discard, response.Body))
	return response.Header.Get("X-Consul-Index")
}

func (c client) call(method, path string, body []byte) string {
	c.send(method, path, body)
	return c.receive()
}

var nextPort = 4000 + rand.IntN(2000)

func address() string {
	for {
		nextPort++
		address := fmt.Sprint("127.0.0.1:", nextPort)
		if tcp, err := net.Listen("tcp", address); err == nil {
			tcp.Close()
			if udp, err := net.ListenPacket("udp", address); err == nil {
				udp.Close()
				return address
			}
		}
	}
}

func port(address string) int {
	return must(net.ResolveTCPAddr("tcp", address)).Port
}

func until(condition func() bool) {
	for started := time.Now(); !condition(); time.Sleep(2 * time.Millisecond) {
		if time.Since(started) > time.Minute {
			panic("a server did not get ready within a minute")
		}
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
