// Costs does the jobs of tests/benchmarks/costs with this client.
//
// It reads "JOB NAME SIZE FILE" from each line, and prints a line when that job is done.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"

	"tenure"
)

const (
	calls = 20
	slots = 16
)

var (
	ctx    = context.Background()
	client = must(tenure.New(tenure.Options{}))
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func decode(text []byte) (document any) {
	check(json.Unmarshal(text, &document))
	return document
}

func once(name string, count int, document any) {
	work := func(context.Context, tenure.Attempt) (any, error) { return document, nil }
	for number := range count {
		must(tenure.OnceJSON(ctx, client, strconv.Itoa(number%calls), work, tenure.Scope(name)))
	}
}

func runWorker(queue string, jobs, steps int) {
	running, stop := context.WithCancel(ctx)
	defer stop()

	var handled atomic.Int64
	step := func(context.Context, tenure.Attempt) (int, error) { return 1, nil }
	handle := func(ctx context.Context, job *tenure.Job) error {
		for number := range steps {
			must(tenure.Step(ctx, job, fmt.Sprint("step-", number), step))
		}
		if handled.Add(1) == int64(jobs) {
			stop()
		}
		return nil
	}
	check(client.Worker(queue, handle, tenure.Concurrency(slots)).Run(running))
}

func hold(name string, size int) (held []*tenure.Lock) {
	for number := range size {
		held = append(held, must(client.Lock(ctx, fmt.Sprint(name, "/", number))))
	}
	return held
}

func serve(service string, port int) {
	order := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body struct{ Items []any }
		check(json.NewDecoder(r.Body).Decode(&body))
		fmt.Fprint(w, len(body.Items))
	})
	protect := client.Idempotent(func(*http.Request) string { return "ada" }, tenure.Service(service))

	mux := http.NewServeMux()
	mux.Handle("/plain", order)
	mux.Handle("/protected", protect(order))
	check(http.ListenAndServe(fmt.Sprint("127.0.0.1:", port), tenure.WrapServer(mux)))
}

func run(job, name string, size int, text []byte) {
	switch job {
	case "once":
		once(name, 2*calls, decode(text))
	case "first":
		once(name, calls, decode(text))
	case "json":
		document := decode(text)
		for range calls {
			decode(must(json.Marshal(document)))
		}
	case "values":
		for range calls {
			must(client.Put(ctx, name, string(text)))
			must(client.Get(ctx, name))
		}
	case "list":
		if found := len(must(client.List(ctx, name))); found != size {
			log.Fatalf("found %d of %d keys", found, size)
		}
	case "enqueue":
		jobs := make([]tenure.NewJob, size)
		for number := range jobs {
			key := tenure.IdempotencyKey(strconv.Itoa(number))
			jobs[number] = tenure.NewJob{Payload: []byte("x"), Options: []tenure.JobOption{key}}
		}
		must(client.EnqueueMany(ctx, name, jobs))
	case "work":
		runWorker(name, size, 0)
	case "steps":
		runWorker(name, 1, size)
	case "hold":
		hold(name, size)
	case "locks":
		for _, lock := range hold(name, size) {
			check(lock.Release(ctx))
		}
	case "sales":
		for number := range size {
			if !must(client.Pool(name).Take(ctx, strconv.Itoa(number), 1)) {
				log.Fatal("sold out")
			}
		}
	case "serve":
		go serve(name, size)
	default:
		log.Fatalf("unknown job %s", job)
	}
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.SplitN(lines.Text(), " ", 4)
		run(words[0], words[1], must(strconv.Atoi(words[2])), must(os.ReadFile(words[3])))
		fmt.Println("done")
	}
}
