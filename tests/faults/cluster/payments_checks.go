package main

// What the payments proof counts, and which of it fails a run. The control's defects are reported,
// but fail nothing.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"tenure"

	"tenure.dev/tests/harness/launch"
)

// The outcomes that are not receipts. A checkout's receipt is "paid" or "declined".
const (
	askPerson   = "needs a person"
	unknownMail = "the mail needs a person"
	finished    = "finished"      // the job is done, but its result is no longer kept
	leftShop    = "left the shop" // the only request has failed, and the customer never retries
)

// payment is everything that is known about one payment.
type payment struct {
	effects
	rng          *rand.Rand
	began, ended time.Duration // until the first outcome
	outcomes     []string      // of the first request and each later click; "" if there was none
	lastError    string
	job          string        // the first job that a shop has accepted for it
	accepted     time.Duration // when the customer learned of that job
	jobLoss      string        // the evidence that it is lost, if any
	ledger       []string      // its rows, as receipts
	order        string        // the receipt in its order, if its route writes one
	isReported   bool          // Tenure lists it as an unknown outcome

	mailHasEnded, mailAwaitsDecision bool // the state of its job in the queue "mails"
}

func (it *payment) mayClickAgain() bool { return it.outcomes[0] != "" && it.outcomes[0] != leftShop }

func (r route) namespace() string {
	if r.entry == viaCheckout {
		return r.server
	}
	return "default"
}

// awaitsMailDecision looks at a pending checkout of the control as an operator would.
func (p *paymentsRun) awaitsMailDecision(id int) bool {
	return p.controlDB.QueryRow("select id from checkouts where id = $1 and state = 'mailing' and due < now()", id).Scan(&id) == nil
}

// findUnknownMails marks the payments whose mail waits for a decision, and counts them. The recipes
// send a mail from its own job, so the customer's result does not show this.
func (p *paymentsRun) findUnknownMails(namespace string) (count int, _ error) {
	type step struct{ Name, State string }
	for id := range p.payments {
		it := &p.payments[id]
		if !usesTenure(id) || routeOf(id).namespace() != namespace || it.mailHasEnded {
			continue
		}

		var reply struct {
			Job struct {
				State string
				Steps []step
			}
		}
		job := tenure.Fields{"namespace": namespace, "queue": "mails", "key": fmt.Sprint("receipt-", id)}
		err := p.client.Read(context.Background(), "jobs:get", job, &reply)
		if except(except(err, tenure.ErrNotFound), tenure.ErrResultNotRetained) != nil {
			return 0, err
		}

		it.mailHasEnded = reply.Job.State == "done"
		it.mailAwaitsDecision = slices.Contains(reply.Job.Steps, step{"mail", "needs-reconcile"})
		if it.mailAwaitsDecision {
			count++
		}
	}
	return count, nil
}

// findLostJobs looks up the recent jobs by id. Customers alone would miss a lost job whose key the
// record store still has.
func (p *paymentsRun) findLostJobs() error {
	for id := range p.payments {
		it := &p.payments[id]
		p.mu.Lock()
		job, accepted := it.job, it.accepted
		p.mu.Unlock()
		if !usesTenure(id) || accepted < p.lostPeriod.from-10*time.Second {
			continue
		}
		err := p.client.Read(context.Background(), "jobs:get", tenure.Fields{"namespace": routeOf(id).namespace(), "id": job}, nil)
		if except(err, tenure.ErrNotFound) != nil {
			return err
		}
		if err != nil {
			p.mu.Lock()
			it.jobLoss += err.Error()
			p.mu.Unlock()
		}
	}
	return nil
}

// awaitIdle waits until the provider is idle, and the only open jobs are those with unknown mails.
func (p *paymentsRun) awaitIdle() error {
	return launch.Until(patience, func() error {
		if err := p.checkIdle("default", "payments", 0); err != nil {
			return err
		}
		for _, namespace := range []string{"python", "node"} {
			if err := p.checkIdle(namespace, "checkouts", 0); err != nil {
				return err
			}
			waiting, err := p.findUnknownMails(namespace)
			if err := errors.Join(err, p.checkIdle(namespace, "mails", waiting)); err != nil {
				return err
			}
		}

		p.provider.mu.Lock()
		defer p.provider.mu.Unlock()
		if p.provider.open > 0 {
			return errors.New("the provider is still busy")
		}
		return nil
	})
}

// checkIdle fails if a queue has open jobs other than the given number of waiting ones.
func (p *paymentsRun) checkIdle(namespace, queue string, waiting int) error {
	var reply struct {
		Queue struct {
			Scheduled, Backoff, Snoozed, Ready, Leased, Dead int `json:",string"`
			NeedsDecision                                    int `json:"needs_decision,string"`
		}
	}
	err := p.client.Read(context.Background(), "queues:get", tenure.Fields{"namespace": namespace, "name": queue}, &reply)

	q := reply.Queue
	paused := q.Scheduled + q.Backoff + q.Snoozed + q.NeedsDecision
	if err != nil || q.Ready+q.Leased+q.Dead > 0 || paused > waiting {
		return errors.Join(err, fmt.Errorf("%s/%s has the jobs %+v", namespace, queue, q))
	}
	return nil
}

// countStock returns the units taken minus the orders charged, for each checkout route.
func (p *paymentsRun) countStock() (map[int]int, error) {
	differences := map[int]int{}
	for index, route := range routes {
		if route.entry != viaCheckout {
			continue
		}
		var reply struct {
			Pool struct {
				Held, Confirmed int `json:",string"`
			}
		}
		var err error
		if usesTenure(index) {
			err = p.client.Read(context.Background(), "pools:get", tenure.Fields{"namespace": route.namespace(), "name": "lamps"}, &reply)
		} else {
			err = p.controlDB.QueryRow("select taken from stock").Scan(&reply.Pool.Confirmed)
		}
		if err != nil {
			return nil, err
		}
		p.provider.mu.Lock()
		charged := p.count(on(index), func(id int, _ *payment) bool { return len(p.provider.effects[id].charges) > 0 })
		p.provider.mu.Unlock()
		differences[index] = reply.Pool.Held + reply.Pool.Confirmed - charged
	}
	return differences, nil
}

func (p *paymentsRun) readDatabase() error {
	rows, err := p.shopDB.Query(`select payment, receipt, true from ledger
		union all select payment, receipt, false from orders`)
	if err != nil {
		return err
	}
	for rows.Next() {
		var id int
		var receipt string
		var isLedger bool
		if err := rows.Scan(&id, &receipt, &isLedger); err != nil {
			return err
		}
		if it := &p.payments[id]; isLedger {
			it.ledger = append(it.ledger, receipt)
		} else {
			it.order = receipt
		}
	}
	return rows.Err()
}

// awaitReports waits until Tenure lists every charge without an order. A run that is shorter than the
// delay of those reports only requires that their records are kept for it.
func (p *paymentsRun) awaitReports() error {
	states, limit := []string{"needs-reconcile", "abandoned"}, patience
	if p.took > reportDelay {
		states, limit = states[:1], reportDelay+patience
	}

	return launch.Until(limit, func() error {
		listed := map[string]bool{}
		for _, state := range states {
			if err := p.listKeptKeys(state, listed); err != nil {
				return err
			}
		}

		for id := range p.payments {
			p.payments[id].isReported = listed[idempotencyKey(id)]
		}
		if missing := p.count(p.isUnreported); missing > 0 {
			time.Sleep(time.Second)
			return fmt.Errorf("%d are not listed as %v", missing, states)
		}
		return nil
	})
}

// listKeptKeys adds the keys of the records in a state, except those that will expire.
func (p *paymentsRun) listKeptKeys(state string, keys map[string]bool) error {
	query := url.Values{"all_scopes": {"true"}, "state": {state}, "limit": {"1000"}}
	for {
		var page struct {
			Next    string
			Records []struct {
				Key, Scope, Note string
				Remaining        int64 `json:"remaining_ms,string"`
			}
		}
		status, body, err := p.cluster.members[0].Get("/v1/idempotency?"+query.Encode(), launch.Timeout)
		if err != nil || status != http.StatusOK {
			return errors.Join(err, fmt.Errorf("cannot list the records: %s", body))
		}
		if err := json.Unmarshal([]byte(body), &page); err != nil {
			return err
		}

		for _, record := range page.Records {
			// A gate's further records only mark the key as used, and expire.
			if isMark := strings.HasPrefix(record.Scope, "gate ") && record.Note == ""; !isMark {
				keys[record.Key] = record.Remaining == 0
			}
		}
		if page.Next == "" {
			return nil
		}
		query.Set("after", page.Next)
	}
}

// A filter selects payments.
type filter func(id int, it *payment) bool

// count returns the number of payments that pass all filters.
func (p *paymentsRun) count(filters ...filter) (count int) {
	for id := range p.payments {
		if !slices.ContainsFunc(filters, func(f filter) bool { return !f(id, &p.payments[id]) }) {
			count++
		}
	}
	return count
}

func on(route int) filter { return func(id int, _ *payment) bool { return id%len(routes) == route } }

// promised selects the payments that must never be charged twice or need a person.
func promised(id int, _ *payment) bool { return usesTenure(id) && routeOf(id).provider != withNeither }

func charged(_ int, it *payment) bool      { return len(it.charges) > 0 }
func chargedTwice(_ int, it *payment) bool { return len(it.charges) > 1 }
func mailedTwice(_ int, it *payment) bool  { return len(it.mails) > 1 }
func jobIsLost(_ int, it *payment) bool    { return it.jobLoss != "" }
func needsPerson(_ int, it *payment) bool  { return slices.Contains(it.outcomes, askPerson) }

func hasLeft(_ int, it *payment) bool { return slices.Contains(it.outcomes, leftShop) }

// lacksOrder selects the charges that the shop has not booked, and whose customers have left.
func lacksOrder(id int, it *payment) bool {
	return hasLeft(id, it) && charged(id, it) && len(it.ledger) == 0
}

// isUnreported excuses the lost period, from which the restore may have lost the whole record.
func (p *paymentsRun) isUnreported(id int, it *payment) bool {
	return lacksOrder(id, it) && !it.isReported && !p.inLostPeriod(id, it)
}

func mailIsUnknown(_ int, it *payment) bool {
	return it.mailAwaitsDecision || slices.Contains(it.outcomes, unknownMail)
}

func mailIsLost(id int, it *payment) bool {
	return routeOf(id).entry == viaCheckout && charged(id, it) && len(it.mails) == 0 && !mailIsUnknown(id, it)
}

// lost means that the customer, the provider or the database has no record of the payment.
func lost(id int, it *payment) bool {
	switch route := routeOf(id); {
	case slices.Contains(it.outcomes, ""):
		return true
	case it.outcomes[0] == askPerson || hasLeft(id, it) || isDeclined(id):
		return false
	default:
		return !charged(id, it) || route.entry != viaCheckout && len(it.ledger) == 0 || route.writesOrder() && it.order == ""
	}
}

// misbooked means that a response, a row or a mail contradicts the provider, or that the ledger has
// two rows.
func misbooked(id int, it *payment) bool {
	right := []string{"", askPerson, leftShop, receipt(id, 1)}
	if isDeclined(id) {
		right = []string{"", askPerson, finished, "declined"}
	} else if routeOf(id).entry == viaCheckout {
		right = []string{"", askPerson, finished, "paid", unknownMail}
	}
	isWrong := func(text string) bool { return !slices.Contains(right, text) }
	return len(it.ledger) > 1 || len(it.mails) > 0 && !charged(id, it) || it.outcomes[0] == finished ||
		slices.ContainsFunc(slices.Concat(it.outcomes, it.ledger, []string{it.order}), isWrong)
}

// inLostPeriod selects the payments that were open in the period that the restore has lost.
func (p *paymentsRun) inLostPeriod(_ int, it *payment) bool {
	return it.began <= p.lostPeriod.to && it.ended >= p.lostPeriod.from
}

// defect describes what must not have happened to a payment, or returns "".
func (p *paymentsRun) defect(id int, it *payment) string {
	// The restore only excuses what happened after the backup's end.
	isForgotten := func(at time.Duration) bool { return p.inLostPeriod(id, it) && at >= p.lostPeriod.from }
	isExcused := func(times []time.Duration) bool { return len(times) == 2 && isForgotten(times[0]) }
	// A mail can follow long after the customer's result.
	isMailExcused := len(it.mails) == 2 && it.began <= p.lostPeriod.to && it.mails[0] >= p.lostPeriod.from

	switch {
	case chargedTwice(id, it) && (promised(id, it) || !isExcused(it.charges)):
		return "is charged twice"
	case needsPerson(id, it) && promised(id, it):
		return "needs a person"
	case lost(id, it):
		return "is lost"
	case p.isUnreported(id, it):
		return "has a charge without an order that is not reported"
	// A checkout can lose its result in the restore, while the record store keeps its keys.
	case misbooked(id, it) && !chargedTwice(id, it) && !(routeOf(id).entry == viaCheckout && p.inLostPeriod(id, it)):
		return "is booked wrongly"
	case it.jobLoss != "" && !isForgotten(it.accepted):
		return "has lost its job"
	case mailedTwice(id, it) && !isMailExcused:
		return "is mailed twice"
	// Such a checkout does not run again, so nothing replaces a mail job that was lost with it.
	case mailIsLost(id, it) && !(p.inLostPeriod(id, it) && slices.Contains(it.outcomes, finished)):
		return "has no mail"
	}
	return ""
}

func (p *paymentsRun) verdict() error {
	var problems []error
	for id, it := range p.payments {
		if defect := p.defect(id, &it); defect != "" && usesTenure(id) && len(problems) < 20 {
			problems = append(problems, fmt.Errorf("payment %d (%s) %s: %+v", id, routeOf(id).name, defect, it))
		}
	}
	for index, route := range routes[:tenureRoutes] {
		before, after, open := p.stockBefore[index], p.stockAfter[index], p.count(on(index), p.inLostPeriod)
		if before != 0 || max(after, -after) > open {
			problems = append(problems, fmt.Errorf("%s: the stock is off by %d before the restore, and by %d after it", route.name, before, after))
		}
		if p.count(on(index), p.inLostPeriod, func(_ int, it *payment) bool { return it.began >= p.lostPeriod.from }) == 0 {
			problems = append(problems, fmt.Errorf("%s had no load when the members were destroyed", route.name))
		}
	}
	if p.count(on(len(routes)-1), chargedTwice) == 0 {
		problems = append(problems, errors.New("the route without protection has no double charge"))
	}
	return errors.Join(problems...)
}

// selfcheck plants defects in the real result, one at a time. Each must fail the run.
func (p *paymentsRun) selfcheck() {
	first := func(e entry) int { return slices.IndexFunc(routes, func(r route) bool { return r.entry == e }) }
	job, checkout, neither, late := first(viaJob), first(viaCheckout), tenureRoutes-1, first(viaGate)
	for !p.inLostPeriod(late, &p.payments[late]) {
		late += len(routes)
	}
	twice := []time.Duration{p.lostPeriod.to, p.took}
	for _, planted := range []struct {
		name, finding string
		id            int
		plant         func(*payment)
	}{
		{"a second charge", "charged twice", job, func(it *payment) { it.charges = twice }},
		{"a second charge in the lost period", "charged twice", late, func(it *payment) { it.charges = twice }},
		{"a second charge without keys", "charged twice", neither, func(it *payment) { it.charges = twice }},
		{"a request for a person", "a person", late, func(it *payment) { it.outcomes = []string{askPerson} }},
		{"a receipt without a charge", "is lost", job, func(it *payment) { it.charges = nil }},
		{"a charge without a receipt", "is lost", job, func(it *payment) { it.outcomes = []string{""} }},
		{"a charge that is not reported", "not reported", first(viaMiddleware), func(it *payment) {
			it.outcomes, it.ledger, it.isReported = []string{leftShop}, nil, false
		}},
		{"a missing ledger row", "is lost", job, func(it *payment) { it.ledger = nil }},
		{"an erased order", "is lost", job, func(it *payment) { it.order = "" }},
		{"a second ledger row", "wrongly", job, func(it *payment) { it.ledger = slices.Repeat(it.ledger, 2) }},
		{"another receipt for a repeat", "wrongly", job, func(it *payment) { it.outcomes = append(it.outcomes, receipt(job, 2)) }},
		{"a job that is lost early", "its job", job, func(it *payment) { it.jobLoss = "planted" }},
		{"a second mail", "mailed twice", checkout, func(it *payment) { it.mails = []time.Duration{it.ended, p.took} }},
		{"a missing mail", "no mail", checkout, func(it *payment) { it.mails, it.mailAwaitsDecision = nil, false }},
		{"a missing unit", "the stock", checkout, func(*payment) { p.stockBefore[checkout]++ }},
	} {
		original := p.payments[planted.id]
		var err error
		if planted.plant(&p.payments[planted.id]); !strings.Contains(fmt.Sprint(p.verdict()), planted.finding) {
			err = errors.New("it has not")
		}
		p.check("the checker finds "+planted.name, err)
		p.payments[planted.id], p.stockBefore[checkout] = original, 0
	}
}
