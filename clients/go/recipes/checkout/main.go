package main

import (
	"context"
	"encoding/json"
	"log"
	"os/signal"
	"syscall"

	"tenure"
	"tenure/recipes/world"
)

type shop struct{ stock tenure.Pool }

func (s shop) checkout(ctx context.Context, job *tenure.Job) (string, error) {
	var c struct{ Order string }
	if err := json.Unmarshal(job.Payload, &c); err != nil {
		return "", tenure.Reject(err)
	}
	take := func(ctx context.Context, _ tenure.Attempt) (bool, error) { return s.stock.Take(ctx, c.Order, 1) }
	pay := func(ctx context.Context, a tenure.Attempt) (bool, error) { return world.Pay(ctx, a.EffectKey, c.Order) }
	mail := func(context.Context, tenure.Attempt) (any, error) { return nil, world.Mail(c.Order) }
	if isTaken, err := tenure.Step(ctx, job, "stock", take, tenure.Retry); err != nil || !isTaken {
		return "sold out", err
	}
	if isPaid, err := tenure.Step(ctx, job, "charge", pay, tenure.Retry); err != nil {
		return "", err
	} else if !isPaid {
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
	lamps := shop{stock: client.Pool("lamps")}
	if err := client.Worker("checkouts", tenure.Returning(lamps.checkout)).Run(ctx); err != nil {
		log.Fatal(err)
	}
}
