// Command locks competes for a Lock or a Semaphore of Consul's unmodified Go client.
//
//	locks ADDRESS NAME LIMIT
//
// LIMIT 1 uses a Lock, and a higher one a Semaphore. The program prints `NAME held`, waits for a
// line of input, prints `NAME released`, releases, and competes again. If it loses what it holds,
// it prints `NAME lost`. test_locks.py drives it.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/hashicorp/consul/api"
)

// retries is how often the holder repeats a failed read before it considers its lock lost.
const retries = 10

func main() {
	name := os.Args[2]
	limit := must(strconv.Atoi(os.Args[3]))
	client := must(api.NewClient(&api.Config{Address: os.Args[1]}))
	lines := make(chan struct{})
	go func() {
		for input := bufio.NewScanner(os.Stdin); input.Scan(); {
			lines <- struct{}{}
		}
		os.Exit(0)
	}()
	for {
		acquire, release := contender(client, limit)
		lost, err := acquire(nil)
		if err != nil {
			// The client gives up if a waiter gets an error, as during an election.
			log.Print(err)
			time.Sleep(time.Second)
			continue
		}
		fmt.Println(name, "held")
		select {
		case <-lines:
			fmt.Println(name, "released")
		case <-lost:
			fmt.Println(name, "lost")
		}
		if err := release(); err != nil {
			log.Print(err)
		}
	}
}

func contender(client *api.Client, limit int) (func(<-chan struct{}) (<-chan struct{}, error), func() error) {
	if limit == 1 {
		lock := must(client.LockOpts(&api.LockOptions{Key: "lock", MonitorRetries: retries}))
		return lock.Lock, lock.Unlock
	}
	options := &api.SemaphoreOptions{Prefix: "semaphore", Limit: limit, MonitorRetries: retries}
	semaphore := must(client.SemaphoreOpts(options))
	return semaphore.Acquire, semaphore.Release
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
