// Sends mails from a queue, and never sends one twice.
//
//	tenure queue put mails ada@example.org
//	go run .
//
// If it is killed in the middle, the mail has an unknown outcome, so the job needs a decision. If
// the mail server refuses the mail, the job is retried.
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
	send := func(ctx context.Context, job *tenure.Job) error {
		_, err := tenure.Step(ctx, job, "mail", func(context.Context, tenure.Attempt) (struct{}, error) {
			return struct{}{}, tenure.RetryableIfRefused(world.Mail(string(job.Payload)))
		})
		return err
	}
	log.Println("stopped", client.Worker("mails", send).Run(ctx))
}
