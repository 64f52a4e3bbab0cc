// Command fleet measures what a deployment costs the server: instances of one service are replaced
// one by one, while many clients follow it. All instances send heartbeats. It fails if a call does,
// or if a follower ends with a wrong list.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"tenure"
	"tenure.dev/tests/harness/launch"
)

var (
	instances = flag.Int("instances", 2000, "the size of the service")
	followers = flag.Int("followers", 200, "the clients that follow it")
	readers   = flag.Int("consul", 200, "the blocking queries that join for the last phase")
	rate      = flag.Int("rate", 20, "the instances that are replaced each second")
	duration  = flag.Duration("duration", 20*time.Second, "the length of each phase")
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

type fleet struct {
	member     *launch.Member
	registry   tenure.Registry
	registered []*tenure.Registration // the oldest first
	addresses  []string               // of all instances so far
}

func main() {
	flag.Parse()
	directory := must(os.MkdirTemp("", "fleet"))
	defer os.RemoveAll(directory)
	command := os.Getenv("TENURE") + " serve --data-dir {dir} --listen {ip}:{port} --consul {ip}:0"
	f := &fleet{member: must(launch.Start(command, directory))}
	defer f.member.Kill()

	f.registry = f.connect().Registry()
	for range *instances {
		f.register()
	}
	var all []*tenure.Follower[[]tenure.ServiceInstance]
	for range *followers {
		all = append(all, must(f.connect().Registry().Follow(context.Background(), "web")))
	}

	f.measure("no changes", func() { time.Sleep(*duration) })
	f.measure("deployment", f.deploy)

	var responses, failures atomic.Int64
	consul := must(f.member.AwaitAddress("clients of Consul connect to"))
	for range *readers {
		go readBlocking(consul, &responses, &failures)
	}
	f.measure("with Consul's readers", f.deploy)
	fmt.Printf("Consul's readers got %d lists and %d errors\n", responses.Load(), failures.Load())

	for _, follower := range all {
		must(0, launch.Until(time.Minute, func() error { return f.compare(follower.Get()) }))
	}
	if failures.Load() > 0 {
		log.Panic("a blocking query has failed")
	}
}

func (f *fleet) connect() *tenure.Client {
	return must(tenure.New(tenure.Options{Endpoints: []string{f.member.Addr()}}))
}

func (f *fleet) register() {
	n := len(f.addresses)
	f.addresses = append(f.addresses, fmt.Sprintf("10.%d.%d.%d", n>>16, n>>8&255, n&255))
	f.registered = append(f.registered, must(f.registry.Register(context.Background(), "web", f.addresses[n], 8080)))
}

func (f *fleet) deploy() {
	ticks := time.NewTicker(time.Second / time.Duration(*rate))
	defer ticks.Stop()

	for end := time.Now().Add(*duration); time.Now().Before(end); <-ticks.C {
		f.register()
		must(0, f.registered[0].Deregister(context.Background()))
		f.registered = f.registered[1:]
	}
}

func (f *fleet) compare(list []tenure.ServiceInstance) error {
	var got []string
	for _, instance := range list {
		got = append(got, instance.Address)
	}
	slices.Sort(got)

	if want := slices.Sorted(slices.Values(f.addresses[len(f.addresses)-*instances:])); !slices.Equal(got, want) {
		return fmt.Errorf("a follower has %d instances, which are not the newest %d", len(got), len(want))
	}
	return nil
}

// measure prints the server's CPU time and output during a phase.
func (f *fleet) measure(name string, phase func()) {
	began, replaced := time.Now(), len(f.addresses)
	ticks, bytes := f.usage()
	phase()
	ticksAfter, bytesAfter := f.usage()

	seconds := time.Since(began).Seconds()
	fmt.Printf("%-22s %5.1f replacements/s %4.0f %% of a core %7.1f MB/s\n", name,
		float64(len(f.addresses)-replaced)/seconds, (ticksAfter-ticks)/seconds, (bytesAfter-bytes)/seconds/1e6)
}

// usage returns the server's CPU time in hundredths of a second, and the bytes that it has written.
func (f *fleet) usage() (ticks, bytes float64) {
	field := func(file string, index int) float64 {
		text := must(os.ReadFile(fmt.Sprintf("/proc/%d/%s", f.member.Pid(), file)))
		return must(strconv.ParseFloat(strings.Fields(string(text))[index], 64))
	}
	return field("stat", 13) + field("stat", 14), field("io", 3)
}

// readBlocking follows the service as a client of Consul does.
func readBlocking(address string, responses, failures *atomic.Int64) {
	client := &http.Client{Transport: &http.Transport{}}
	for index := "0"; ; {
		response, err := client.Get("http://" + address + "/v1/health/service/web?passing&index=" + index)
		if err != nil {
			failures.Add(1)
			return
		}

		_, err = io.Copy(io.Discard, response.Body)
		response.Body.Close()
		if err != nil || response.StatusCode != http.StatusOK {
			failures.Add(1)
			continue
		}
		responses.Add(1)
		index = response.Header.Get("X-Consul-Index")
	}
}
