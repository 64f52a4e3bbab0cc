// Replica is one process of the pricing service. Start reading in coordination.go.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"
	"time"

	"tenure"
)

type config struct {
	name       string        // unique among the running replicas
	marginFile string        // keeps the last good margin for the next start
	ttl        time.Duration // of the leader's lock and of the registration
	drainTime  time.Duration // how long the replica keeps serving after it has deregistered
	// forwardTimeout is below the front end's timeout, so that it gets this replica's response.
	forwardTimeout time.Duration
}

// marginSetting is the content of the setting pricing/margin.
type marginSetting struct{ Percent int }

var defaultMargin = marginSetting{Percent: 10}

func (m marginSetting) validate() error {
	if m.Percent < 0 || m.Percent > 100 {
		return errors.New("percent must be from 0 to 100")
	}
	return nil
}

func main() {
	log.SetFlags(log.Ltime)
	if err := start(); err != nil {
		log.Fatal(err)
	}
	log.Print("stopped")
}

func start() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()

	client, err := tenure.New(tenure.Options{})
	if err != nil {
		return err
	}
	defer client.Close()

	store, err := openStore(os.Getenv("DATABASE_URL"), duration("DATABASE_TIMEOUT", "10s"))
	if err != nil {
		return err
	}
	defer store.close()

	// The replica publishes this address, so it must be one that the others can reach.
	listener, err := net.Listen("tcp", cmp.Or(os.Getenv("LISTEN"), "127.0.0.1:0"))
	if err != nil {
		return err
	}

	r := &replica{store: store, config: config{
		name:           cmp.Or(os.Getenv("REPLICA_NAME"), listener.Addr().String()),
		marginFile:     cmp.Or(os.Getenv("MARGIN_FILE"), "margin.last"),
		ttl:            duration("LEASE_TTL", "15s"),
		drainTime:      duration("DRAIN_TIME", "5s"),
		forwardTimeout: 2 * time.Second,
	}}
	return r.run(ctx, client, listener)
}

func duration(variable, fallback string) time.Duration {
	value, err := time.ParseDuration(cmp.Or(os.Getenv(variable), fallback))
	if err != nil {
		log.Fatalf("%s must be a duration such as %s: %v", variable, fallback, err)
	}
	return value
}
