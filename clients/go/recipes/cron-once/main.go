// Runs the nightly report once, although three machines have it in their crontab.
//
//	go run . "$(date +%F)"
//
// If it is killed in the middle, another machine writes the report after 15 seconds. The effect key
// names the report, so the second one replaces the first.
package main

import (
	"context"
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
	report := func(_ context.Context, attempt tenure.Attempt) (string, error) {
		return "", world.Report(attempt.EffectKey, os.Args[1])
	}
	_, err = client.Once(context.Background(), tenure.Effect{"report": os.Args[1]}, report, tenure.Scope("report"),
		tenure.Retry, tenure.RetryForever, tenure.Wait(2*time.Hour))
	if err != nil {
		log.Fatal(err)
	}
}
