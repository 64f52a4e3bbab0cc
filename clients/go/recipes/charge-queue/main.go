// Charges orders in the background.
//
//	tenure queue put charges 43 --key order-43
//	go run .
//
// If it is killed in the middle, the job runs again with the same effect key, so the provider
// charges once. Providers forget their keys, often after 24 hours, so look the charge up before you
// redrive an older job.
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

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	charge := func(ctx context.Context, job *tenure.Job) error {
		return world.ChargeIdempotently(ctx, job.EffectKey, string(job.Payload))
	}
	worker := client.Worker("charges", charge, tenure.JobTimeout(time.Minute))
	if err := worker.Run(ctx); err != nil {
		log.Fatal(err)
	}
}
