package docexamples

import (
	"context"
	"errors"
	"log"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"tenure"
	"tenure/internal/member"
	"tenure/tenuretest"
)

// eventually waits until a follower has received a change.
func eventually(t *testing.T, what string, isTrue func() bool) {
	t.Helper()
	for deadline := time.Now().Add(member.Timeout); !isTrue(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("waited in vain until %s", what)
		}
	}
}

func leadPricing(ctx context.Context, client *tenure.Client, writePrices func(context.Context, uint64) error) error {
	schedule := func(ctx context.Context, leader *tenure.Lock) error {
		for ctx.Err() == nil {
			if err := writePrices(ctx, leader.Token()); err != nil {
				return err
			}
			time.Sleep(time.Second)
		}
		return nil
	}
	return client.RunAsLeader(ctx, "pricing", schedule, tenure.Value("10.0.0.7:8080"))
}

func TestALeaderWhoseWriteIsRefusedAfterALossLeadsAgain(t *testing.T) {
	ctx, client, server := start(t)
	errSecondTerm := errors.New("the second term has begun")
	isFirstTerm := true

	err := leadPricing(ctx, client, func(context.Context, uint64) error {
		if !isFirstTerm {
			return errSecondTerm
		}
		isFirstTerm = false
		server.RevokeLock("pricing")
		return errors.New("the token is stale")
	})

	wantsError(t, err, errSecondTerm)
}

func TestTheLeadersAddressIsKnownWhileItLeads(t *testing.T) {
	ctx, client, _ := start(t)
	var address func() (string, bool)
	example := func() error {
		pricing, err := client.FollowLeader(ctx, "pricing")
		if err != nil {
			return err
		}

		leaderAddress := func() (string, bool) {
			if leader := pricing.Get(); leader != nil {
				return leader.Value, true
			}
			return "", false
		}
		address = leaderAddress
		return nil
	}
	check(t, example())
	if _, ok := address(); ok {
		t.Fatal("an address is known before anyone leads")
	}

	_, err := client.Leader(ctx, "pricing", tenure.Value("10.0.0.7:8080"), tenure.TTL(time.Hour))
	check(t, err)

	eventually(t, "the address is known", func() bool {
		value, ok := address()
		return ok && value == "10.0.0.7:8080"
	})
}

// This test is not parallel, because the example writes into the working directory.
func TestThePriceFollowsTheMarginButNotABadOne(t *testing.T) {
	t.Chdir(t.TempDir())
	ctx, client := t.Context(), tenuretest.Start(t).Client
	publish := func(content string) {
		version := tenure.Fields{"key": "pricing/margin", "content": content}
		check(t, client.Change(ctx, "configs:publish", version, nil))
	}
	var priceOf func(float64) float64
	var isStale func() bool
	example := func() error {
		type Margin struct{ Percent float64 }

		checkMargin := func(margin Margin) error {
			if margin.Percent < 0 || margin.Percent > 100 {
				return errors.New("percent must be from 0 to 100")
			}
			return nil
		}

		margin, err := tenure.FollowSettings(ctx, client, "pricing/margin", Margin{Percent: 10},
			tenure.Validate(checkMargin), tenure.LastKnown("margin.last"))
		if err != nil {
			return err
		}

		price := func(cost float64) float64 { return cost * (100 + margin.Get().Percent) / 100 }
		priceOf, isStale = price, margin.IsStale
		return nil
	}
	check(t, example())

	publish(`{"percent": 20}`)
	eventually(t, "the margin has changed", func() bool { return priceOf(100) == 120 })

	publish(`{"percent": 2000}`)
	eventually(t, "the margin is refused", isStale)
	if price := priceOf(100); price != 120 {
		t.Errorf("the price is %v", price)
	}
}

type shutdownFunc func(context.Context) error

func (f shutdownFunc) Shutdown(ctx context.Context) error { return f(ctx) }

func serveAsInstance(ctx context.Context, client *tenure.Client, server shutdownFunc) error {
	ctx, stop := signal.NotifyContext(ctx, syscall.SIGTERM, syscall.SIGINT)
	defer stop()

	registration, err := client.Registry().Register(ctx, "pricing", "10.0.0.7", 8080)
	if err != nil {
		return err
	}
	<-ctx.Done()

	if err := registration.Deregister(ctx); err != nil {
		log.Print(err) // in an outage, the instance expires instead
	}
	time.Sleep(5 * time.Second)
	return server.Shutdown(context.Background())
}

func TestACallerFindsAnInstanceUntilItShutsDown(t *testing.T) {
	ctx, client, _ := start(t)
	var url func() (string, bool)
	example := func() error {
		pricing, err := client.Registry().Follow(ctx, "pricing")
		if err != nil {
			return err
		}

		priceURL := func() (string, bool) {
			instance, ok := tenure.Pick(pricing.Get())
			return "http://" + instance.HostPort() + "/prices", ok
		}
		url = priceURL
		return nil
	}
	check(t, example())

	serving, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	listedAtShutdown := -1
	go func() {
		ended <- serveAsInstance(serving, client, func(context.Context) error {
			instances, err := client.Registry().Find(ctx, "pricing")
			listedAtShutdown = len(instances)
			return err
		})
	}()
	eventually(t, "the instance is known", func() bool {
		value, ok := url()
		return ok && value == "http://10.0.0.7:8080/prices"
	})
	stop()

	check(t, receive(t, ctx, ended))
	if listedAtShutdown != 0 {
		t.Errorf("%d instances were listed at the shutdown", listedAtShutdown)
	}
}
