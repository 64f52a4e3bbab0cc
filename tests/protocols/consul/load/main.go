// Measures Tenure beside Consul v1.16.3, both with fsync, and prints a Markdown table.
//
//	go run .                                                        about six minutes
//	go run . -time 300ms -readers 100 -questions 500 -rounds 1      only shows that it works
//
// TENURE and CONSUL are the paths of the binaries. The servers keep their data in TMPDIR, which
// must be on a real disk. The exit code is 1 if a metric misses its goal.
package main

import (
	"encoding/binary"
	"flag"
	"fmt"
	"math"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var (
	duration  = flag.Duration("time", 10*time.Second, "length of each timed measurement")
	clients   = flag.Int("clients", 64, "clients that put and get")
	readers   = flag.Int("readers", 10000, "readers of their own keys; a tenth as many share one key")
	questions = flag.Int("questions", 10000, "DNS questions a second")
	rounds    = flag.Int("rounds", 3, "rounds of puts and gets, and leaders to kill; the shared key gets three times as many puts")
	only      = flag.String("only", "", "run only these: keys, shared, waiting, dns, failover")
	scratch   string
)

// A metric is one measurement; lower is better. Its goal is a factor relative to Consul, an
// absolute limit, or neither.
type metric struct {
	name, unit           string
	value, factor, limit float64
}

// A work measures some metrics on new servers of a product: "Consul" or "Tenure".
type work struct {
	name    string
	measure func(product string) []metric
}

func main() {
	flag.Parse()
	os.Exit(run())
}

func run() int {
	scratch = must(os.MkdirTemp("", "tenure-consul-load-"))
	defer os.RemoveAll(scratch)
	fmt.Println("| Work | Consul | Tenure | Factor | Wanted | |\n|---|--:|--:|--:|---|---|")
	results, failures := map[string]int{}, ""

	works := slices.Repeat([]work{{"keys", keys}}, *rounds)
	works = append(works, work{"shared", shared}, work{"waiting", waiting}, work{"dns", dns}, work{"failover", failover})
	for _, work := range works {
		if *only != "" && !strings.Contains(*only, work.name) {
			continue
		}
		consul := work.measure("Consul")
		for at, ours := range work.measure("Tenure") {
			theirs, wanted, result := consul[at].value, "", ""
			verdict := map[bool]string{true: "met", false: "MISSED"}
			if ours.factor > 0 {
				wanted, result = fmt.Sprintf("%gx", ours.factor), verdict[ours.value*ours.factor <= theirs]
			} else if ours.limit > 0 {
				wanted, result = fmt.Sprintf("below %g %s", ours.limit, ours.unit), verdict[ours.value < ours.limit]
			}
			results[result]++
			if result == "MISSED" {
				failures += fmt.Sprintf("FAIL %s\nrepeat: -only %s\n", ours.name, work.name)
			}
			fmt.Printf("| %s | %.2f %s | %.2f %s | %.1fx | %s | %s |\n",
				ours.name, theirs, ours.unit, ours.value, ours.unit, theirs/ours.value, wanted, result)
		}
	}
	fmt.Printf("\n%s%d passed, %d failed\n", failures, results["met"], results["MISSED"])
	return min(results["MISSED"], 1)
}

// value is different each time, because a put that changes nothing costs less.
func value() []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 248, 256), values.Add(1))
}

var values atomic.Uint64

// cost lets all clients put or get their own keys. It returns the server's CPU time and the
// elapsed time per operation, in microseconds.
func cost(s *server, method string, duration time.Duration) (cpu, elapsed float64) {
	var count atomic.Int64
	var group sync.WaitGroup
	before, started := s.cpu(), time.Now()
	for at := range *clients {
		group.Go(func() {
			c, path := s.connect(), fmt.Sprint("/v1/kv/load/", at)
			defer c.Close()
			for first := true; first || time.Since(started) < duration; first = false {
				var body []byte
				if method == "PUT" {
					body = value()
				}
				c.call(method, path, body)
				count.Add(1)
			}
		})
	}
	group.Wait()
	operations := float64(count.Load())
	return 1000 * ms(s.cpu()-before) / operations, 1000 * ms(time.Since(started)) / operations
}

func keys(product string) []metric {
	s := start(product, 1)[0]
	defer stop(s)
	cost(s, "PUT", *duration/6)
	put, putElapsed := cost(s, "PUT", *duration)
	s.settle()
	get, getElapsed := cost(s, "GET", *duration)
	return []metric{
		{fmt.Sprintf("put, 256 bytes, %d clients: server CPU each", *clients), "us", put, 3, 0},
		{"the same: elapsed time each", "us", putElapsed, 0, 0},
		{"get: server CPU each", "us", get, 2, 0},
		{"the same: elapsed time each", "us", getElapsed, 0, 0},
	}
}

func shared(product string) []metric {
	s := start(product, 1)[0]
	defer stop(s)
	const path = "/v1/kv/shared"
	writer, waiters := s.connect(), make([]client, *readers/10)
	writer.call("PUT", path, value())
	for at := range waiters {
		waiters[at] = s.connect()
		defer waiters[at].Close()
	}
	var cpu, elapsed []float64
	for range 3 * *rounds {
		index := writer.call("GET", path, nil)
		for _, c := range waiters {
			c.send("GET", path+"?index="+index, nil)
		}
		s.settle()
		before, started := s.cpu(), time.Now()
		writer.call("PUT", path, value())
		for _, c := range waiters {
			if c.receive() == index {
				panic("a reader got a response without the change")
			}
		}
		cpu, elapsed = append(cpu, ms(s.cpu()-before)), append(elapsed, ms(time.Since(started)))
	}
	name := fmt.Sprintf("%d readers of one key, put to last response: server CPU", len(waiters))
	return []metric{
		{name, "ms", quantile(cpu, 0.5), 2, 0},
		{"the same: elapsed time", "ms", quantile(elapsed, 0.5), 0, 0},
	}
}

func waiting(product string) []metric {
	// Alternate between two servers, so that both see the same machine noise.
	s, idle := start(product, 1)[0], start(product, 1)[0]
	defer stop(s, idle)
	indexes := make([]string, *readers)
	for _, it := range []*server{idle, s} {
		var group sync.WaitGroup
		for first := range *clients {
			group.Go(func() {
				c := it.connect()
				defer c.Close()
				for at := first; at < *readers; at += *clients {
					c.call("PUT", fmt.Sprint("/v1/kv/own/", at), value())
					indexes[at] = c.call("GET", fmt.Sprint("/v1/kv/own/", at), nil)
				}
			})
		}
		group.Wait()
	}
	s.settle()
	before, waiters := s.memory(), make([]client, *readers)
	for at := range waiters {
		waiters[at] = s.connect()
		defer waiters[at].Close()
		waiters[at].send("GET", fmt.Sprintf("/v1/kv/own/%d?index=%s", at, indexes[at]), nil)
	}
	s.settle()
	each := (s.memory() - before) / 1000 / float64(*readers)
	var ratios []float64
	for range 5 {
		without, _ := cost(idle, "PUT", *duration/3)
		with, _ := cost(s, "PUT", *duration/3)
		ratios = append(ratios, with/without)
	}
	// The measurements are valid only if the readers were waiting the whole time.
	for at := 0; at < *readers; at += 1 + *readers/100 {
		c := s.connect()
		c.call("PUT", fmt.Sprint("/v1/kv/own/", at), value())
		c.Close()
		if waiters[at].receive() == indexes[at] {
			panic("a reader got a response without a change")
		}
	}
	return []metric{
		{fmt.Sprintf("%d readers of their own keys: memory each", *readers), "KB", each, 3, 0},
		// The goal is a ratio of 1; the limit of 1.1 allows for noise.
		{"server CPU of other puts, with them over without", "times", quantile(ratios, 0.5), 0, 1.1},
	}
}

// dns sends queries at a fixed rate, whether or not responses arrive. A lost response counts as
// infinitely late.
func dns(product string) []metric {
	s := start(product, 1)[0]
	defer stop(s)
	c := s.connect()
	for at := range 3 {
		const body = `{"Node":"web-%d","Address":"10.0.0.%[1]d","Service":{"Service":"web","Port":80}}`
		c.call("PUT", "/v1/catalog/register", fmt.Appendf(nil, body, at+1))
	}
	s.settle()
	total := int(float64(*questions) * duration.Seconds())
	sent, latencies := make([]atomic.Int64, total), slices.Repeat([]float64{math.Inf(1)}, total)
	// The socket and the id of the message together identify a question.
	sockets := make([]*net.UDPConn, 4+total/65536)
	var group sync.WaitGroup
	before, started := s.cpu(), time.Now()
	for at := range sockets {
		socket := must(net.Dial("udp", s.dns)).(*net.UDPConn)
		check(socket.SetReadBuffer(4 << 20))
		sockets[at] = socket
		group.Go(func() {
			for response := make([]byte, 512); ; {
				if _, err := socket.Read(response); err != nil {
					return
				}
				n := int(binary.BigEndian.Uint16(response))*len(sockets) + at
				if response[3]&15 == 0 && response[7] == 3 {
					latencies[n] = ms(time.Since(started) - time.Duration(sent[n].Load()))
				}
			}
		})
	}
	question := []byte("id\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x07service\x06consul\x00\x00\x01\x00\x01")
	for n := range total {
		time.Sleep(time.Duration(n)*time.Second/time.Duration(*questions) - time.Since(started))
		binary.BigEndian.PutUint16(question, uint16(n/len(sockets)))
		sent[n].Store(int64(time.Since(started)))
		must(sockets[n%len(sockets)].Write(question))
	}
	time.Sleep(time.Second)
	for _, socket := range sockets {
		socket.Close()
	}
	group.Wait()
	cpu, p99 := 1000*ms(s.cpu()-before), quantile(latencies, 0.99)
	received, _ := slices.BinarySearch(latencies, math.Inf(1))
	name := fmt.Sprintf("%d DNS questions a second: p99 (+Inf: over 1%% were lost)", *questions)
	return []metric{
		{name, "ms", p99, 0, 5},
		{"the same: server CPU for each response", "us", cpu / float64(received), 0, 0},
	}
}

func failover(product string) []metric {
	var times []float64
	for range *rounds {
		servers, leader := start(product, 3), -1
		until(func() bool {
			leader = slices.IndexFunc(servers, func(s *server) bool {
				return strings.Contains(string(s.try("GET", "/v1/status/leader", time.Second)), loopback(s.Peer))
			})
			return leader >= 0
		})
		// Consul gives a new server its vote only after a while.
		until(func() bool {
			raft := servers[leader].try("GET", "/v1/operator/raft/configuration", time.Second)
			return product != "Consul" || strings.Count(string(raft), `"Voter":true`) == 3
		})
		time.Sleep(time.Second)
		started, follower := time.Now(), servers[(leader+1)%3]
		stop(servers[leader])
		// A new attempt starts every 10 ms, so that a server's own retry delay does not affect the
		// result.
		done := make(chan time.Duration, 10000)
		until(func() bool {
			go func() {
				if follower.try("PUT", "/v1/kv/after", time.Minute) != nil {
					done <- time.Since(started)
				}
			}()
			time.Sleep(8 * time.Millisecond)
			return len(done) > 0
		})
		times = append(times, ms(<-done))
		stop(servers...)
	}
	name := "`kill -9` of the leader to the next write (`raft_multiplier` 1)"
	return []metric{{name, "ms", quantile(times, 0.5), 10, 0}}
}

func ms(d time.Duration) float64 {
	return d.Seconds() * 1000
}

// quantile returns the q-quantile. It sorts the values in place.
func quantile(values []float64, q float64) float64 {
	slices.Sort(values)
	return values[int(q*float64(len(values)))]
}
