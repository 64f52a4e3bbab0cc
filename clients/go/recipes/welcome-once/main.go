package main

import (
	"context"
	"log"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(client.Worker("customers", func(ctx context.Context, job *tenure.Job) error {
		customer := string(job.Payload)
		_, err := client.Txn().Then(tenure.OpOnce(tenure.Effect{"welcome": customer},
			tenure.OpAdd(client.Counter("credit/"+customer), 500),
			tenure.OpEnqueue("mails", job.Payload))).Commit(ctx)
		world.Think()
		return err
	}).Run(context.Background()))
}
