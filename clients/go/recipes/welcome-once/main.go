package main

import (
	"context"
	"log"
	"os/signal"
	"syscall"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	log.Println("stopped", client.Worker("customers", func(ctx context.Context, job *tenure.Job) error {
		customer := string(job.Payload)
		_, err := client.Transaction().Then(tenure.OpOnce(tenure.Effect{"welcome": customer}, tenure.Scope("welcome"),
			tenure.OpAdd(client.Counter("credit/"+customer), 500),
			tenure.OpEnqueue("mails", job.Payload))).Commit(ctx)
		world.Think()
		return err
	}).Run(ctx))
}
