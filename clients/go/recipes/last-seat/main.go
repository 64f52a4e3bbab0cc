package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	ctx, order := context.Background(), os.Args[1]
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	seat, err := client.Reserve(ctx, "concert", 1, tenure.IdempotencyKey(order))
	if err != nil {
		log.Fatal("no seat: ", err)
	}
	if !seat.Confirmed() {
		if err := world.ChargeIdempotently(ctx, seat.EffectKey(), order); err != nil {
			log.Fatal("the payment's outcome is unknown, so repeat the order: ", err)
		}
		if err := seat.Confirm(ctx); err != nil {
			log.Fatal("paid, but not confirmed, so repeat the order: ", err)
		}
	}
	fmt.Println("sold")
}
