package main

// In schema.sql, the chair costs 4000 cents, so its price is 4400 with the default margin.

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"tenure"
)

func TestPricesFollowTheMargin(t *testing.T) {
	s := newService(t)
	s.publishMargin(20)
	a := s.startLeader("a")
	a.awaitChairPrice(4800)

	s.publishMargin(50)

	a.awaitChairPrice(6000)
	expect(t, a.chair().Version, 1)
}

func TestAStandbyForwardsAnEditToTheLeader(t *testing.T) {
	s := newService(t)
	s.startLeader("a")
	b := s.start("b")

	status, _ := b.editChair(5000, 1)

	expect(t, status, http.StatusOK)
	expect(t, b.chair(), product{Name: "chair", Cost: 5000, Price: 5500, Version: 2})
}

func TestAnEditIsForwardedOnlyOnce(t *testing.T) {
	s := newService(t)
	s.startLeader("a")
	b := s.start("b")

	header := http.Header{forwardedHeader: {"c"}}
	status := b.call("PUT", "/products/chair", `{"cost": 1, "version": 1}`, header, &editResult{})

	expect(t, status, http.StatusServiceUnavailable)
	expect(t, b.chair().Version, 1)
}

func TestAForwardedEditIsUnknownOnlyIfItWasSent(t *testing.T) {
	crashing := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		panic(http.ErrAbortHandler)
	}))
	defer crashing.Close()

	for leader, want := range map[string]int{
		crashing.Listener.Addr().String(): http.StatusGatewayTimeout,
		"127.0.0.1:1":                     http.StatusServiceUnavailable,
	} {
		s := newService(t)
		_, err := s.Client.Leader(t.Context(), "pricing", tenure.Value(leader),
			tenure.TTL(time.Hour))
		check(t, err)

		status, _ := s.start("b").editChair(5000, 1)

		expect(t, status, want)
	}
}

func TestTheSecondOfTwoEditorsSeesTheOthersChange(t *testing.T) {
	a := newService(t).startLeader("a")
	_, first := a.editChair(5000, 1)

	status, second := a.editChair(3000, 1)

	expect(t, status, http.StatusConflict)
	expect(t, *second.Product, *first.Product)
	expect(t, a.chair().Cost, 5000)
}

func TestInvalidEditsAreRefused(t *testing.T) {
	a := newService(t).startLeader("a")
	put := func(path, body string) int { return a.call("PUT", path, body, nil, &editResult{}) }

	expect(t, put("/products/chair", `{"cost": 5000}`), http.StatusBadRequest)
	expect(t, put("/products/chair", `{"cost": -1, "version": 1}`), http.StatusBadRequest)
	expect(t, put("/products/sofa", `{"cost": 5000, "version": 1}`), http.StatusNotFound)
}

func TestAFormerLeaderCannotWrite(t *testing.T) {
	s := newService(t)
	a := s.startLeader("a")
	b := s.start("b")

	// The TTL is long, so a still believes that it leads.
	s.RevokeLock("pricing")
	b.awaitTerm()
	eventually(t, "b has written", func() bool { return s.fenceToken() == b.token.Load() })
	status, result := a.editChair(5000, 1)

	expect(t, status, http.StatusServiceUnavailable)
	expect(t, strings.Contains(result.Error, "is stale"), true)
	expect(t, b.chair().Version, 1)
}

func TestAWriteWithoutTheFenceIsRefused(t *testing.T) {
	s := newStore(t)
	writes := []string{"update products set price = 1", "update margin set percent = 1"}

	for _, write := range writes {
		_, err := s.pool.Exec(t.Context(), write)

		expect(t, errors.Is(markRefusal(err), errRefusedByGuard), true)
	}
}

func TestALeaderOutlastsAFailureOfTheDatabase(t *testing.T) {
	s := newService(t)
	a := s.startLeader("a")
	// A rollback does not undo nextval, so only the first try fails.
	_, err := s.store.pool.Exec(t.Context(), `
		create sequence tries;
		alter table margin add check (percent <> 50 or nextval('tries') > 1)`)
	check(t, err)

	s.publishMargin(50)

	a.awaitChairPrice(6000)
}

func TestAReplicaWarnsWhileItRefusesTheMargin(t *testing.T) {
	s := newService(t)
	s.publishMargin(20)
	a := s.startLeader("a")
	a.awaitChairPrice(4800)

	s.publishMargin(2000)

	eventually(t, "a warns", func() bool { return s.instance("a").Health == tenure.HealthWarning })
	expect(t, strings.Contains(s.instance("a").Reason, "percent must be from 0 to 100"), true)
	expect(t, a.chair().Price, 4800)

	runTenure(t, "config", "rollback", "pricing/margin")

	eventually(t, "a passes", func() bool { return s.instance("a").Health == tenure.HealthPassing })
}

func TestAReplicaWithoutAGoodMarginDoesNotStart(t *testing.T) {
	s := newService(t)
	s.publishMargin(2000)

	err := s.launch("a").wait()

	expect(t, errors.Is(err, tenure.ErrInvalid), true)
}

func TestANewLeaderWithAnOlderMarginKeepsThePrices(t *testing.T) {
	s := newService(t)
	s.publishMargin(20)
	a := s.startLeader("a")
	s.start("b").shutDown()

	// b misses a good margin, and starts again during a bad one.
	s.publishMargin(50)
	a.awaitChairPrice(6000)
	s.publishMargin(2000)
	b := s.start("b")
	a.shutDown()
	b.awaitTerm()
	eventually(t, "b has written", func() bool { return s.fenceToken() == b.token.Load() })

	expect(t, b.list().ReplicaMargin, margin{Percent: 20, Version: 1})
	expect(t, b.chair().Price, 6000)
	_, edited := b.editChair(1000, 1)
	expect(t, edited.Product.Price, 1500)
}

func TestADrainingLeaderHandsOverAndStillForwards(t *testing.T) {
	s := newService(t)
	// The test ends while a drains, so it does not wait for that.
	a := s.startLeader("a", func(c *config) { c.drainTime = time.Hour })
	b := s.start("b")

	a.stop()

	b.awaitTerm()
	eventually(t, "a has deregistered", func() bool { return s.instance("a").Port == 0 })
	eventually(t, "a knows that b leads", func() bool { return a.list().Leader == b.address })
	status, _ := a.editChair(5000, 1)
	expect(t, status, http.StatusOK)
}
