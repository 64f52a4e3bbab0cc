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
		return world.Charge(attempt.Key, os.Args[1]), nil
	}
	done, err := client.Once(context.Background(), tenure.Effect{"order": os.Args[1]}, charge,
		tenure.Settle(askProvider), tenure.TTL(3*time.Second), tenure.Wait(time.Minute))
	fmt.Println(done.Result, err)
}

// askProvider finds out whether an attempt with an unknown outcome has charged the card.
func askProvider(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
	if receipt, found := world.FindCharge(attempt.EffectKey); found {
		return tenure.WasDone(receipt), nil
	}
	if attempt.Age < 5*time.Minute { // the charge may still be under way
		return tenure.Undecided(), nil
	}
	return tenure.NotDone(), nil
}
