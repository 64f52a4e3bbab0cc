package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"tenure.dev/tests/harness/launch"
)

type server struct {
	*launch.Member
	http, dns string
}

// start runs a cluster of "Tenure" or "Consul" with fsync on, and waits until it takes writes.
func start(product string, size int) (servers []*server) {
	command := os.Getenv("TENURE") + " serve --data-dir {dir} --listen {ip}:{port} --consul {ip}:0 --dns {ip}:0"
	if size > 1 {
		command += " --insecure"
	}
	var joins []string
	for _, m := range launch.New(command, filepath.Join(must(os.MkdirTemp(scratch, product)), "data"), size) {
		s := &server{Member: m}
		if product == "Consul" {
			web, dns, lan := launch.Reserve(), launch.Reserve(), launch.Reserve()
			s.http, s.dns, joins = loopback(web), loopback(dns), append(joins, loopback(lan))
			type object = map[string]any
			config := object{
				"node_name": m.Name, "data_dir": m.Dir, "bind_addr": m.IP, "server": true,
				"bootstrap_expect": size, "retry_join": joins, "retry_interval": "1s",
				"disable_update_check": true, "log_level": "error",
				"performance": object{"raft_multiplier": 1},
				"limits":      object{"http_max_conns_per_client": *readers + 1200},
				"ports": object{"http": web, "dns": dns, "serf_lan": lan,
					"server": m.Peer, "serf_wan": -1, "grpc": -1, "grpc_tls": -1},
			}
			check(os.MkdirAll(m.Dir, 0o700))
			check(os.WriteFile(m.Dir+".json", must(json.Marshal(config)), 0o600))
			m.Command = os.Getenv("CONSUL") + " agent -config-file {dir}.json"
		}
		check(m.Spawn())
		servers = append(servers, s)
	}
	for _, s := range servers {
		if product == "Tenure" {
			s.http = must(s.AwaitAddress("clients of Consul connect to"))
			s.dns = must(s.AwaitAddress("DNS for the domain `consul` is served on"))
		}
		until(func() bool { return s.try("PUT", "/v1/kv/ready", time.Second) != nil })
	}
	return servers
}

func stop(servers ...*server) {
	for _, s := range servers {
		s.Kill()
	}
}

// try returns the body of a successful response, or nil.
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
	clock := ^s.Pid()<<3 | 2
	_, _, errno := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&now)), 0)
	if errno != 0 {
		panic(errno)
	}
	return time.Duration(now.Nano())
}

// memory is the resident memory without mapped files, in bytes.
func (s *server) memory() float64 {
	status := must(os.ReadFile(fmt.Sprintf("/proc/%d/status", s.Pid())))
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

// receive reads a successful response and returns its index.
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

func loopback(port int) string { return fmt.Sprint("127.0.0.1:", port) }

func until(condition func() bool) {
	for started := time.Now(); !condition(); time.Sleep(2 * time.Millisecond) {
		if time.Since(started) > launch.Timeout {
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
