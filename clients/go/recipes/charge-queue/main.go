// Charges orders in the background.
//
//	tenure queue put charges 43 --key order-43
//	go run .
//
// If it is killed in the middle, the step runs again with the same effect key, so the provider
// charges once. After 23 hours, the job waits for a decision instead, because providers forget
// their keys. A declined card makes the job dead.
package main

import (
	"context"
	"log"
	"os/signal"
	"syscall"
	"time"

	"tenure"
	"tenure/recipes/world"
)

func collect(ctx context.Context, job *tenure.Job) error {
	charge := func(ctx context.Context, _ tenure.Attempt) (string, error) {
		return world.Pay(ctx, job.EffectKey, string(job.Payload))
	}
	_, err := tenure.Step(ctx, job, "charge", charge, tenure.Retry, tenure.FailsWith(world.IsDeclined))
	return err
}

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	worker := client.Worker("charges", collect, tenure.JobTimeout(time.Minute))
	if err := worker.Run(ctx); err != nil {
		log.Fatal(err)
	}
}
