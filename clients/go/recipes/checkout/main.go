package main

import (
	"context"
	"encoding/json"
	"log"
	"os/signal"
	"syscall"
	"time"

	"tenure"
	"tenure/recipes/world"
)

const keep = tenure.KeyRetention(90 * 24 * time.Hour) // long enough for refunds

type shop struct{ stock tenure.Pool }

// The steps return `any`, because as a bool, an operator's decision without a value would be false.
func (s shop) checkout(ctx context.Context, job *tenure.Job) (string, error) {
	var c struct{ Order string }
	if err := json.Unmarshal(job.Payload, &c); err != nil {
		return "", tenure.Reject(err)
	}
	take := func(ctx context.Context, _ tenure.Attempt) (any, error) { return s.stock.Take(ctx, c.Order, 1, keep) }
	pay := func(ctx context.Context, a tenure.Attempt) (any, error) { return world.Pay(ctx, a.EffectKey, c.Order) }
	mail := func(context.Context, tenure.Attempt) (any, error) { return nil, world.Mail(c.Order) }
	if taken, err := tenure.Step(ctx, job, "stock", take, tenure.Retry); err != nil || taken == false {
		return "sold out", err
	}
	if paid, err := tenure.Step(ctx, job, "charge", pay, tenure.Retry); err != nil {
		return "", err
	} else if paid == false {
		return "declined", s.stock.GiveBack(ctx, c.Order, 1)
	}
	_, err := tenure.Step(ctx, job, "mail", mail)
	return "paid", err
}

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	if err := client.Worker("checkouts", tenure.Returning(shop{client.Pool("lamps")}.checkout)).Run(ctx); err != nil {
		log.Fatal(err)
	}
}
