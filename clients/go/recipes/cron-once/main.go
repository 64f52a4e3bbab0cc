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
		tenure.Retry, tenure.Wait(2*time.Hour))
	if err != nil {
		log.Fatal(err)
	}
}
