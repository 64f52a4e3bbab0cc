package main

// The payment provider and the mail server of the payments proof. They run in the test's own
// process, and their records are what the checks count.

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"time"
)

// providerKind is what a provider offers against a second charge.
type providerKind string

const (
	withKeys    providerKind = "keys"    // ignores a request with a known key
	withLookups providerKind = "lookups" // charges every request, but finds a charge by its key
	withNeither providerKind = "neither"

	// A provider with lookups refuses a charge this long after it was requested. Without such a
	// limit, no settle hook could know that a charge will not arrive later.
	chargeExpiry = 4 * time.Second
	longestDelay = 10 * time.Second
)

// effects is what the provider and the mail server have done for one payment.
type effects struct {
	charges, mails []time.Duration // since the start of the run
	ignored        int             // repeats with a known key
	found          int             // lookups that found a charge
}

type provider struct {
	now      func() time.Duration
	mu       sync.Mutex
	rng      *rand.Rand
	open     int               // requests in progress
	effects  []effects         // by payment
	receipts map[string]string // by key
}

// receipt names a payment and one of its charges, counted from 1.
func receipt(payment, charge int) string { return fmt.Sprint(payment, "/", charge) }

// isDeclined is true for one checkout in twenty.
func isDeclined(payment int) bool {
	return routeOf(payment).entry == viaCheckout && payment/len(routes)%20 == 19
}

func number(r *http.Request, name string) int {
	value, _ := strconv.Atoi(r.URL.Query().Get(name))
	return value
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	payment, key, isMail := number(r, "payment"), r.URL.Query().Get("key"), r.URL.Path == "/mail"
	kind, done := routeOf(payment).provider, &p.effects[payment]
	p.mu.Lock()
	defer p.mu.Unlock()
	if r.URL.Path == "/lookup" {
		if p.receipts[key] != "" {
			done.found++
		}
		fmt.Fprint(w, p.receipts[key])
		return
	}
	p.open++
	defer func() { p.open-- }()
	// Each of four faults hits 1 % of the charges and 0.1 % of the mails.
	fault := p.rng.IntN(100)
	if isMail {
		fault = p.rng.IntN(1000)
	}
	p.travel(fault == 0, fault == 1)
	response := p.receipts[key]
	switch {
	case isMail:
		done.mails = append(done.mails, p.now())
	case isDeclined(payment):
		response = "declined"
	case kind == withLookups && time.Now().UnixMilli() > int64(number(r, "expires")):
		http.Error(w, "the request has expired", http.StatusGone)
		return
	case kind == withKeys && response != "":
		done.ignored++
	default:
		done.charges = append(done.charges, p.now())
		if response = receipt(payment, len(done.charges)); key != "" {
			p.receipts[key] = response
		}
	}
	p.travel(fault == 2, fault == 3)
	fmt.Fprint(w, response)
}

// travel is the way of a request or a response through the network. It releases the mutex
// meanwhile.
func (p *provider) travel(isDropped, isDelayed bool) {
	limit := 50 * time.Millisecond
	if isDelayed {
		limit = longestDelay
	}
	delay := upTo(p.rng, limit)
	p.mu.Unlock()
	time.Sleep(delay)
	p.mu.Lock()
	if isDropped {
		panic(http.ErrAbortHandler)
	}
}

func upTo(rng *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(rng.Int64N(int64(limit)))
}
