// Writes a key only while it leads.
//
//	go run . ann &
//	go run . bob
//
// If it is frozen in the middle, its write is refused when it wakes up, because a write with the
// work's context requires the lead.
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
	publish := func(ctx context.Context, leader *tenure.Lock) error {
		for ctx.Err() == nil {
			fmt.Println(os.Args[1], "publishes its address")
			if _, err := client.Put(ctx, "address", os.Args[1]+":5432"); err != nil {
				log.Print(err) // after a loss, ctx ends too
			}
			time.Sleep(100 * time.Millisecond)
		}
		return nil
	}
	if err := client.RunAsLeader(ctx, "main", publish); err != nil {
		log.Fatal(err)
	}
}
