// Gives a new customer a credit once, although the job may be delivered twice.
//
//	tenure queue put customers ada
//	go run .
//
// If it is killed in the middle, the job is delivered again and changes nothing, because one
// transaction has stored both the credit and its key.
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
