// Sells the last seat to one of many customers.
//
//	tenure pool create concert 1
//	go run . order-43
//
// If it is killed in the middle, repeat the order. It keeps its seat, and the provider recognises
// the effect key. A stored payment is not repeated, even after the provider has forgotten that key.
// A confirmed seat never expires, so if no one repeats the order, look up its charge, and give the
// seat back if there is none.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"tenure"
	"tenure/recipes/world"
)

const refundPeriod = 90 * 24 * time.Hour

func main() {
	ctx, order := context.Background(), os.Args[1]
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	seat, err := client.Reserve(ctx, "concert", 1, tenure.IdempotencyKey(order), tenure.KeyRetention(refundPeriod))
	if err != nil {
		log.Fatal("no seat: ", err)
	}

	// Confirm first, so that no other customer gets the seat while a payment's outcome is unknown.
	if err := seat.Confirm(ctx); err != nil {
		log.Fatal("the seat is not confirmed, so repeat the order: ", err)
	}

	charge := func(ctx context.Context, _ tenure.Attempt) (string, error) {
		return world.Pay(ctx, seat.EffectKey(), order)
	}
	_, err = client.Once(ctx, order, charge, tenure.Scope("concert-charge"), tenure.Retry,
		tenure.FailsWith(world.IsDeclined), tenure.Retention(refundPeriod), tenure.Wait(30*time.Second))
	if _, declined := errors.AsType[*tenure.FailedError](err); declined {
		log.Fatal(errors.Join(err, seat.GiveBack(ctx)))
	} else if err != nil {
		log.Fatal("the outcome is unknown, so repeat the order: ", err)
	}
	fmt.Println("sold")
}
