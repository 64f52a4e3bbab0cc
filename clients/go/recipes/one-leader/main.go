// Runs a scheduler on one machine at a time.
//
//	go run . ann &
//	go run . bob
//
// If it is killed, the next candidate leads after 15 seconds, or at once after SIGTERM.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"tenure"
)

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	err = client.RunAsLeader(ctx, "scheduler", schedule, tenure.Value(os.Args[1]))
	if err != nil {
		log.Fatal(err)
	}
}

// schedule runs whenever this process leads. Its context ends at a loss, and at SIGTERM.
func schedule(ctx context.Context, leader *tenure.Lock) error {
	fmt.Println(os.Args[1], "leads")
	<-ctx.Done() // do the leader's work here, with this context
	return nil
}
