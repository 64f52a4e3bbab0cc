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
	leader, err := client.Leader(ctx, "scheduler", tenure.Value(os.Args[1]))
	if err != nil {
		log.Fatal(err)
	}
	defer leader.Release(ctx)
	fmt.Println(os.Args[1], "leads")
	<-leader.Context().Done() // do the leader's work here, with this context
}
