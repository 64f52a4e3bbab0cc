package main

import (
	"context"
	"log"
	"time"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	charge := func(ctx context.Context, job *tenure.Job) error {
		return world.ChargeIdempotently(ctx, job.EffectKey, string(job.Payload))
	}
	worker := client.Worker("charges", charge, tenure.JobTimeout(time.Minute))
	log.Fatal(worker.Run(context.Background()))
}
