// The Go side of the benchmark, for Tenure and River. It takes a system and its server's address as
// arguments, and runs the commands that run.py describes.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

	"tenure"
)

const (
	bulkSize     = 100
	tricklePause = 10 * time.Millisecond
)

var (
	ctx     = context.Background()
	padding = strings.Repeat("x", 235)
)

type payload struct {
	ID      int    `json:"id"`
	Padding string `json:"padding"`
}

// Kind names the job's type for River.
func (payload) Kind() string { return "bench" }

type queue interface {
	enqueue(job payload)
	enqueueMany(jobs []payload)
	// startWorker returns a function that stops the worker and waits for its acknowledgements.
	startWorker(slots int, handle func(payload)) (stop func())
}

type tenureQueue struct {
	client *tenure.Client
}

func openTenure(address string) queue {
	return tenureQueue{must(tenure.New(tenure.Options{Endpoints: []string{address}}))}
}

func (q tenureQueue) enqueue(job payload) {
	must(q.client.Enqueue(ctx, "bench", must(json.Marshal(job))))
}

func (q tenureQueue) enqueueMany(jobs []payload) {
	transaction := q.client.Transaction()
	for _, job := range jobs {
		transaction.Then(tenure.OpEnqueue("bench", must(json.Marshal(job))))
	}
	must(transaction.Commit(ctx))
}

func (q tenureQueue) startWorker(slots int, handle func(payload)) func() {
	worker := q.client.Worker("bench", func(_ context.Context, job *tenure.Job) error {
		var parsed payload
		check(json.Unmarshal(job.Payload, &parsed))
		handle(parsed)
		return nil
	}, tenure.Concurrency(slots))

	running, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		check(worker.Run(running))
		close(ended)
	}()
	return func() {
		cancel()
		<-ended
	}
}

type riverQueue struct {
	driver   *riverpgxv5.Driver
	producer *river.Client[pgx.Tx]
}

func riverConfig() *river.Config {
	errorsOnly := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	return &river.Config{Logger: errorsOnly, FetchCooldown: river.FetchCooldownMin}
}

func openRiver(address string) queue {
	pool := must(pgxpool.New(ctx, "postgres://postgres@"+address+"/postgres?sslmode=disable"))
	driver := riverpgxv5.New(pool)
	config := riverConfig()

	migrator := must(rivermigrate.New(driver, &rivermigrate.Config{Logger: config.Logger}))
	must(migrator.Migrate(ctx, rivermigrate.DirectionUp, nil))
	return riverQueue{driver, must(river.NewClient(driver, config))}
}

func (q riverQueue) enqueue(job payload) {
	must(q.producer.Insert(ctx, job, nil))
}

func (q riverQueue) enqueueMany(jobs []payload) {
	rows := make([]river.InsertManyParams, len(jobs))
	for i, job := range jobs {
		rows[i].Args = job
	}
	must(q.producer.InsertManyFast(ctx, rows))
}

func (q riverQueue) startWorker(slots int, handle func(payload)) func() {
	config := riverConfig()
	config.Queues = map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: slots}}
	config.Workers = river.NewWorkers()
	river.AddWorker(config.Workers, river.WorkFunc(func(_ context.Context, job *river.Job[payload]) error {
		handle(job.Args)
		return nil
	}))

	worker := must(river.NewClient(q.driver, config))
	check(worker.Start(ctx))
	return func() { check(worker.Stop(ctx)) }
}

type command struct {
	Name      string `json:"name"`
	FirstID   int    `json:"first_id"`
	Count     int    `json:"count"`
	Slots     int    `json:"slots"`
	HandlerMs int    `json:"handler_ms"`
}

func (c command) payloads() []payload {
	jobs := make([]payload, c.Count)
	for i := range jobs {
		jobs[i] = payload{c.FirstID + i, padding}
	}
	return jobs
}

type benchmark struct {
	queue      queue
	stopWorker func()
	// Receives the time at which the backlog's last job ran, and that of each later job.
	ranAt chan time.Time

	mutex  sync.Mutex
	ranIDs []int
}

func (b *benchmark) run(c command) any {
	switch c.Name {
	case "enqueue":
		for _, job := range c.payloads() {
			b.queue.enqueue(job)
		}
	case "bulk":
		for jobs := range slices.Chunk(c.payloads(), bulkSize) {
			b.queue.enqueueMany(jobs)
		}
	case "work":
		b.work(c)
	case "trickle":
		return b.trickle(c)
	case "stop":
		b.stopWorker()
		return b.ranIDs
	default:
		panic("unknown command " + c.Name)
	}
	return nil
}

func (b *benchmark) work(c command) {
	// The buffer keeps a repeated job from blocking its handler, and so the worker's stop.
	b.ranAt = make(chan time.Time, c.Count)
	b.ranIDs = nil

	b.stopWorker = b.queue.startWorker(c.Slots, func(job payload) {
		time.Sleep(time.Duration(c.HandlerMs) * time.Millisecond)

		b.mutex.Lock()
		defer b.mutex.Unlock()
		b.ranIDs = append(b.ranIDs, job.ID)
		if len(b.ranIDs) >= c.Count {
			b.ranAt <- time.Now()
		}
	})
	<-b.ranAt
}

func (b *benchmark) trickle(c command) (delaysMs []float64) {
	for _, job := range c.payloads() {
		time.Sleep(tricklePause)
		sentAt := time.Now()
		b.queue.enqueue(job)
		ranAt := <-b.ranAt
		delaysMs = append(delaysMs, 1000*ranAt.Sub(sentAt).Seconds())
	}
	return delaysMs
}

func main() {
	system, address := os.Args[1], os.Args[2]
	open := map[string]func(string) queue{"tenure": openTenure, "river": openRiver}[system]
	b := benchmark{queue: open(address)}
	fmt.Println(`"ready"`)

	commands, responses := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var c command
		err := commands.Decode(&c)
		if err == io.EOF {
			return
		}
		check(err)
		check(responses.Encode(b.run(c)))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
