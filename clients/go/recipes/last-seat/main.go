// Sells the last seat to one of many customers.
//
//	tenure pool create concert 1
//	go run . order-43
//
// If it is killed in the middle, repeat the order. It keeps its seat, and the provider recognises
// the effect key. A confirmed seat never expires, so if no one repeats the order, look up its
// charge, and give the seat back if there is none.
package main

import (
	"context"
	"errors"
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
	// Confirm first, so that no other customer gets the seat while a payment's outcome is unknown.
	if err = seat.Confirm(ctx); err == nil {
		err = world.ChargeIdempotently(ctx, seat.EffectKey(), order)
	}
	if errors.Is(err, world.ErrDeclined) {
		log.Fatal(errors.Join(err, seat.GiveBack(ctx)))
	} else if err != nil {
		log.Fatal("the outcome is unknown, so repeat the order: ", err)
	}
	fmt.Println("sold")
}
