package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"tenure"
)

func main() {
	ctx := context.Background()
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	leader, err := client.Leader(ctx, "main")
	for err == nil {
		fmt.Println(os.Args[1], "publishes its address")
		_, err = client.Transaction().Require(leader).
			Then(tenure.OpPut("address", os.Args[1]+":5432")).Commit(ctx)
		time.Sleep(100 * time.Millisecond)
	}
	log.Fatal(err)
}
