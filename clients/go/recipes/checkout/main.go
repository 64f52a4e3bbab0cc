// Takes the stock, charges a card and enqueues a receipt, each in a step.
//
//	tenure pool create lamps 10
//	go run . & go run ../worker-pool &
//	tenure queue put checkouts '{"order": "48"}' --key order-48
//	tenure job result --queue checkouts --key order-48 --wait 10s
//
// If it is killed in the middle, the next worker gets the values of the finished steps, and
// continues. No one pays without getting the item, and no stock is lost.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os/signal"
	"syscall"
	"time"

	"tenure"
	"tenure/recipes/world"
)

// Each step is safe to retry while the pool, the provider or the queue remembers its key.
const (
	week         = 7 * 24 * time.Hour
	refundPeriod = 90 * 24 * time.Hour
)

type shop struct{ client *tenure.Client }

func (s shop) checkout(ctx context.Context, job *tenure.Job) (string, error) {
	var cart struct{ Order string }
	if err := json.Unmarshal(job.Payload, &cart); err != nil {
		return "", tenure.Reject(err)
	}
	order, stock := cart.Order, s.client.Pool("lamps")

	taken, err := tenure.Step(ctx, job, "stock", func(ctx context.Context, _ tenure.Attempt) (bool, error) {
		return stock.Take(ctx, order, 1, tenure.KeyRetention(refundPeriod))
	}, tenure.Retry, tenure.RetryFor(refundPeriod))
	if err != nil {
		return "", err
	}
	if !taken {
		return "sold out", nil
	}

	_, err = tenure.Step(ctx, job, "charge", func(ctx context.Context, step tenure.Attempt) (struct{}, error) {
		_, err := world.Pay(ctx, step.EffectKey, order)
		return struct{}{}, err
	}, tenure.Retry, tenure.FailsWith(world.IsDeclined))
	if _, declined := errors.AsType[*tenure.FailedError](err); declined {
		_, err = tenure.Step(ctx, job, "restock", func(ctx context.Context, _ tenure.Attempt) (struct{}, error) {
			return struct{}{}, stock.GiveBack(ctx, order, 1)
		}, tenure.Retry, tenure.RetryFor(week))
		return "declined", err
	}
	if err != nil {
		return "", err
	}

	_, err = tenure.Step(ctx, job, "receipt", func(ctx context.Context, _ tenure.Attempt) (struct{}, error) {
		_, err := s.client.Enqueue(ctx, "mails", []byte(order), tenure.IdempotencyKey("receipt-"+order))
		return struct{}{}, err
	}, tenure.Retry, tenure.RetryFor(week))
	return "paid", err
}

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	if err := client.Worker("checkouts", tenure.Returning(shop{client}.checkout)).Run(ctx); err != nil {
		log.Fatal(err)
	}
}
