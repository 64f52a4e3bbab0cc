// Charges an order once, at a provider that can only look a charge up.
//
//	go run . 43
//
// If it is killed in the middle, start it again. askProvider finds the receipt, so the work does
// not run again. Without a receipt, the call fails for two minutes, and then charges the card. That
// limit must exceed the time for which your provider can work on a request.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	charge := func(_ context.Context, attempt tenure.Attempt) (string, error) {
		return world.Charge(attempt.EffectKey, os.Args[1])
	}
	done, err := client.Once(context.Background(), tenure.Effect{"order": os.Args[1]}, charge, tenure.Scope("charge"),
		tenure.Settle(askProvider), tenure.Wait(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(done.Result)
}

// askProvider finds out whether an attempt with an unknown outcome has charged the card.
func askProvider(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
	receipt, err := world.FindCharge(attempt.EffectKey)
	if receipt != "" {
		return tenure.WasDone(receipt), nil
	}
	if err != nil || attempt.Age < 2*time.Minute { // the provider's timeout of 80 s, plus a margin
		return tenure.Undecided(), err
	}
	return tenure.NotDone(), nil
}
