package main

import (
	"context"
	"fmt"
	"log"

	"tenure"
)

type Limits struct{ Rate int }

func main() {
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	limits := tenure.FollowSettings(context.Background(), client, "app/limits", Limits{Rate: 10},
		tenure.LastKnown("limits.json"))
	for {
		changed := limits.Changed()
		fmt.Println("the rate is", limits.Get().Rate)
		<-changed
	}
}
