// Follows a limit that changes without a restart.
//
//	go run . &
//	tenure config put app/limits '{"rate": 200}'
//
// If it is killed, it starts with the newest value, or during an outage with the one in its file.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"tenure"
)

type Limits struct{ Rate int }

func checkLimits(limits Limits) error {
	if limits.Rate <= 0 {
		return errors.New("the rate must be positive")
	}
	return nil
}

func main() {
	ctx := context.Background()
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	settings, err := tenure.FollowSettings(ctx, client, "app/limits", Limits{Rate: 10},
		tenure.Validate(checkLimits), tenure.LastKnown("limits.last"))
	if err != nil {
		log.Fatal(err)
	}
	for limits := range settings.Changes(ctx) {
		fmt.Println("the rate is", limits.Rate)
	}
}
