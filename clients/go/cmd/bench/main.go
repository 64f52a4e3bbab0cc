// Command bench compares this client with the usual client of Redis: puts and gets of 256 bytes,
// locks, and work that runs once. It is a separate module, so that the client has no dependencies.
//
//	go run . --tenure 127.0.0.1:2379 --redis 127.0.0.1:6379 --clients 64 --seconds 5
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"tenure"
)

const ttl = 15 * time.Second

var release = redis.NewScript(
	`if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) end return 0`)

type result struct {
	Peer      string  `json:"peer"`
	Work      string  `json:"work"`
	Clients   int     `json:"clients"`
	PerSecond float64 `json:"per_second"`
	P50       float64 `json:"p50_ms"`
	P99       float64 `json:"p99_ms"`
}

func main() {
	ours := flag.String("tenure", "127.0.0.1:2379", "`HOST:PORT` of Tenure")
	theirs := flag.String("redis", "127.0.0.1:6379", "`HOST:PORT` of Redis")
	clients := flag.Int("clients", 64, "how many goroutines do one operation after the other")
	seconds := flag.Float64("seconds", 5, "how long each kind of work is measured")
	only := flag.String("only", "", "measure only this work: put, get, lock or once")
	flag.Parse()
	if err := run(*ours, *theirs, *only, *clients, time.Duration(*seconds*float64(time.Second))); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func run(ours, theirs, only string, clients int, length time.Duration) error {
	ctx, value := context.Background(), strings.Repeat("x", 256)
	client, err := tenure.New(tenure.Options{Endpoints: []string{ours}})
	if err != nil {
		return err
	}
	defer client.Close()
	// The default pool of go-redis has ten connections per CPU, which would make many goroutines
	// wait.
	peer := redis.NewClient(&redis.Options{Addr: theirs, PoolSize: clients})
	defer peer.Close()

	lock := func(key string) error {
		held, err := client.Lock(ctx, "lock/"+key, tenure.TTL(ttl))
		if err != nil {
			return err
		}
		return held.Release(ctx)
	}
	once := func(string) error {
		work := func(context.Context, tenure.Attempt) (string, error) { return "done", nil }
		_, err := client.Once(ctx, tenure.Effect{"bench": rand.Text()}, work, tenure.Scope("bench"))
		return err
	}
	claim := func(key, value string) error {
		return peer.SetArgs(ctx, key, value, redis.SetArgs{Mode: "NX", TTL: ttl}).Err()
	}
	peerLock := func(key string) error {
		key, owner := "lock/"+key, rand.Text()
		if err := claim(key, owner); err != nil {
			return err
		}
		return release.Run(ctx, peer, []string{key}, owner).Err()
	}
	peerOnce := func(string) error {
		key := "bench=" + rand.Text()
		if err := claim(key, "running"); err != nil {
			return err
		}
		return peer.Set(ctx, key, "done", 30*24*time.Hour).Err()
	}

	for _, one := range []struct {
		peer, work string
		do         func(key string) error
	}{
		{"tenure", "put", func(key string) error { _, err := client.Put(ctx, key, value); return err }},
		{"redis", "put", func(key string) error { return peer.Set(ctx, key, value, 0).Err() }},
		{"tenure", "get", func(key string) error { _, err := client.Get(ctx, key); return err }},
		{"redis", "get", func(key string) error { return peer.Get(ctx, key).Err() }},
		{"tenure", "lock", lock},
		{"redis", "lock", peerLock},
		{"tenure", "once", once},
		{"redis", "once", peerOnce},
	} {
		if only != "" && only != one.work {
			continue
		}

		took, err := measure(clients, length, one.do)
		if err != nil {
			return fmt.Errorf("%s %s: %w", one.peer, one.work, err)
		}
		at := func(part float64) float64 {
			return float64(took[int(part*float64(len(took)-1))]) / float64(time.Millisecond)
		}
		line, err := json.Marshal(result{one.peer, one.work, clients,
			float64(len(took)) / length.Seconds(), at(0.5), at(0.99)})
		if err != nil {
			return err
		}
		fmt.Printf("%s\n", line)
	}
	return nil
}

// measure returns the duration of each operation, sorted in ascending order.
func measure(clients int, length time.Duration, do func(key string) error) ([]time.Duration, error) {
	var (
		all    sync.WaitGroup
		mu     sync.Mutex
		took   []time.Duration
		failed error
	)
	end := time.Now().Add(length)
	for i := range clients {
		all.Go(func() {
			key := fmt.Sprintf("bench/%d", i)
			var own []time.Duration
			var err error
			for began := time.Now(); err == nil && began.Before(end); {
				err = do(key)
				now := time.Now()
				own = append(own, now.Sub(began))
				began = now
			}
			mu.Lock()
			defer mu.Unlock()
			took = append(took, own...)
			if err != nil {
				failed = err
			}
		})
	}
	all.Wait()
	slices.Sort(took)
	return took, failed
}
