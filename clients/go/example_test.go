package tenure_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"tenure"
)

// A program calls tenure.New instead.
var connect = tenure.NewForExamples

func ExampleClient_Lock() {
	ctx, client := context.Background(), connect()
	lock, err := client.Lock(ctx, "shop/report", tenure.TTL(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Release(ctx)
	_, err = client.Lock(ctx, "shop/report")
	fmt.Println(errors.Is(err, tenure.ErrHeld))
	// Output: true
}

func ExampleClient_Once() {
	ctx, client := context.Background(), connect()
	charge := func(context.Context, tenure.Attempt) (string, error) { return "receipt 17", nil }
	for range 2 {
		done, err := client.Once(ctx, tenure.Effect{"charge": 1042}, charge, tenure.Scope("charge"))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(done.Result, done.Ran)
	}
	// Output:
	// receipt 17 true
	// receipt 17 false
}

func ExampleClient_Worker() {
	ctx, client := context.Background(), connect()
	_, err := client.Enqueue(ctx, "shop/mails", []byte("ada"),
		tenure.MaxAttempts(5), tenure.Headers(map[string]string{"language": "en"}))
	if err != nil {
		log.Fatal(err)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	err = client.Worker("shop/mails", func(_ context.Context, job *tenure.Job) error {
		fmt.Println(string(job.Payload), job.Headers["language"], job.MaxAttempts)
		stop()
		return nil
	}).Run(ctx)
	if err != nil {
		log.Fatal(err)
	}
	// Output: ada en 5
}

func ExampleStep() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	client := connect()
	charge := func(context.Context, tenure.Attempt) (string, error) {
		fmt.Println("charged")
		return "receipt 17", nil
	}
	checkout := func(ctx context.Context, job *tenure.Job) (string, error) {
		receipt, err := tenure.Step(ctx, job, "charge", charge)
		if err == nil && job.Attempt == 1 {
			err = tenure.RetryableAfter(0, errors.New("the mail server is down"))
		}
		return receipt, err
	}
	go client.Worker("shop/checkouts", tenure.Returning(checkout)).Run(ctx)

	job, err := client.Enqueue(ctx, "shop/checkouts", []byte("lamp"), tenure.IdempotencyKey("order-43"))
	if err != nil {
		log.Fatal(err)
	}
	var receipt string
	err = job.Result(ctx, &receipt, tenure.Wait(time.Minute))
	fmt.Println(receipt, err)
	// Output:
	// charged
	// receipt 17 <nil>
}

func ExampleClient_Transaction() {
	ctx, client := context.Background(), connect()
	for _, guest := range []string{"ann", "bob"} {
		won, err := client.Transaction().
			If(tenure.KeyAbsent("shop/seat/12")).
			Then(tenure.OpPut("shop/seat/12", guest), tenure.OpEnqueue("shop/tickets", []byte(guest))).
			Commit(ctx)
		fmt.Println(guest, won, err)
	}
	// Output:
	// ann true <nil>
	// bob false <nil>
}

func ExampleClient_Update() {
	ctx, client := context.Background(), connect()
	for _, item := range []string{"book", "lamp"} {
		_, err := client.Update(ctx, "shop/cart", func(old tenure.Record) (string, error) {
			return old.Value + item + ";", nil
		})
		if err != nil {
			log.Fatal(err)
		}
	}
	cart, err := client.Get(ctx, "shop/cart")
	fmt.Println(cart.Value, err)
	// Output: book;lamp; <nil>
}

func ExampleClient_Watch() {
	ctx, client := context.Background(), connect()
	watch, err := client.Watch(ctx, "shop/prices/", tenure.Existing())
	if err != nil {
		log.Fatal(err)
	}
	go client.Put(ctx, "shop/prices/book", "30")
	event, err := watch.Next(ctx)
	fmt.Println(event.Type, event.Key, event.Value, err)
	// Output: put shop/prices/book 30 <nil>
}

func ExampleClient_Reserve() {
	ctx, client := context.Background(), connect()
	pool := client.Pool("shop/lamps")
	err := pool.Create(ctx, 10)
	if err != nil {
		log.Fatal(err)
	}
	lamps, err := client.Reserve(ctx, "shop/lamps", 2, tenure.IdempotencyKey("order-7"))
	if err != nil {
		log.Fatal(err)
	}
	defer lamps.Cancel(ctx) // does nothing after Confirm
	err = lamps.Confirm(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(pool.Available(ctx))
	// Output: 8 <nil>
}

func ExamplePool_Take() {
	ctx, desks := context.Background(), connect().Pool("shop/desks")
	if err := desks.Create(ctx, 2); err != nil {
		log.Fatal(err)
	}
	fmt.Println(desks.Take(ctx, "order-1", 2))
	fmt.Println(desks.Take(ctx, "order-1", 2)) // a repeat
	fmt.Println(desks.Take(ctx, "order-2", 1)) // sold out
	fmt.Println(desks.GiveBack(ctx, "order-1", 2), desks.GiveBack(ctx, "order-1", 2))
	_, err := desks.Take(ctx, "order-1", 2) // a late repeat
	fmt.Println(errors.Is(err, tenure.ErrConflict))
	fmt.Println(desks.Available(ctx))
	// Output:
	// true <nil>
	// true <nil>
	// false <nil>
	// <nil> <nil>
	// true
	// 2 <nil>
}

func ExampleCounter() {
	ctx, client := context.Background(), connect()
	visits := client.Counter("shop/visits")
	fmt.Println(visits.Get(ctx))
	fmt.Println(visits.Add(ctx, 1))
	// Output:
	// 0 <nil>
	// 1 <nil>
}

func ExampleSchedule() {
	ctx, client := context.Background(), connect()
	nightly := client.Schedule("shop/nightly")
	err := nightly.Put(ctx, "30 3 * * *", "shop/reports", []byte("sales"), tenure.NoOverlap())
	if err != nil {
		log.Fatal(err)
	}
	info, err := nightly.Get(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(info.Next[0].UTC().Format("15:04"))
	// Output: 03:30
}

func ExampleRegistry() {
	ctx, client := context.Background(), connect()
	defer client.Close()
	registration, err := client.Registry().Register(ctx, "billing", "10.0.0.7", 8080, tenure.TTL(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	defer registration.Deregister(ctx)

	billing, err := client.Registry().Follow(ctx, "billing")
	if err != nil {
		log.Fatal(err)
	}
	if instance, ok := tenure.Pick(billing.Get()); ok {
		fmt.Println(instance.HostPort(), instance.Health)
	}
	// Output: 10.0.0.7:8080 passing
}
