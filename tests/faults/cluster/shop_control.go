package main

// The control of the payments proof: what a careful team would write with PostgreSQL alone. The
// order's id is the provider's key, and the leases are as long as Tenure's defaults.

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"net/http"
	"time"
)

const controlSchema = `create table payments (id int primary key, receipt text, lease timestamptz);
	create table checkouts (id int primary key, job uuid default gen_random_uuid(),
		state text default 'new', due timestamptz default now());
	create index on checkouts (due) where state in ('new', 'taken');
	create table stock as select 0 as taken`

// persist repeats a write through a restart of the database, so that no known outcome is lost.
func (s *shop) persist(statement string, values ...any) error {
	for began := time.Now(); ; time.Sleep(500 * time.Millisecond) {
		if _, err := s.controlDB.Exec(statement, values...); err == nil || time.Since(began) > 15*time.Second {
			return err
		}
	}
}

// controlPay claims the payment's row, charges, and stores the receipt. An expired claim is only
// taken over if the provider makes that safe.
func (s *shop) controlPay(header http.Header, r *http.Request) (receipt string, err error) {
	id := number(r, "payment")
	kind, key := routeOf(id).provider, fmt.Sprint("order-", id)
	var lease time.Time
	err = s.controlDB.QueryRow(`insert into payments as p values ($1, '', now() + '15 s')
		on conflict (id) do update set lease = excluded.lease where $2 and p.receipt = '' and p.lease < now()
		returning lease`, id, kind != withNeither).Scan(&lease)
	if err == sql.ErrNoRows {
		var hasExpired bool
		err = s.controlDB.QueryRow("select receipt, lease < now() from payments where id = $1", id).Scan(&receipt, &hasExpired)
		switch {
		case err != nil || receipt != "":
			return receipt, err
		case hasExpired && kind == withNeither:
			return "", errNeedsPerson
		}
		header.Set("Retry-After", "1")
		return "", fmt.Errorf("payment %d is in progress", id)
	}
	// Even a new row needs the lookup, because a restore may have lost an earlier one.
	if err == nil && kind == withLookups {
		receipt, err = s.findCharge(id, key)
	}
	if err != nil {
		return "", err
	}
	if receipt == "" {
		receipt, err = s.charge(id, key, r.Header.Get("X-Expires"))
	}
	if err != nil {
		retryAt := time.Now()
		if kind == withLookups {
			retryAt = retryAt.Add(settleAge)
		}
		_ = s.persist("update payments set lease = $3 where id = $1 and lease = $2", id, lease, retryAt)
		return "", err
	}
	return receipt, s.persist("update payments set receipt = $2 where id = $1", id, receipt)
}

// controlOrder adds a checkout for a POST, and returns its result once it has one.
func (s *shop) controlOrder(header http.Header, r *http.Request) (string, error) {
	id := number(r, "payment")
	if r.Method == "POST" {
		if _, err := s.controlDB.Exec("insert into checkouts values ($1) on conflict do nothing", id); err != nil {
			return "", err
		}
	}
	var job, state string
	err := s.controlDB.QueryRow("select job, state from checkouts where id = $1", id).Scan(&job, &state)
	header.Set("Job", job)
	switch {
	case err == sql.ErrNoRows:
		return "", errUnknownOrder
	case err != nil || state == "paid" || state == "declined":
		return state, err
	}
	return "", errPending
}

func (s *shop) runControlWorker(ctx context.Context) {
	for ctx.Err() == nil {
		var id int
		err := s.controlDB.QueryRow(`update checkouts set due = now() + '30 s' where id = (
			select id from checkouts where state in ('new', 'taken') and due < now()
			order by due limit 1 for update skip locked) returning id`).Scan(&id)
		if err != nil {
			time.Sleep(250 * time.Millisecond)
		} else if err := s.controlCheckout(id); err != nil {
			log.Printf("checkout %d: %v", id, err)
			_ = s.persist("update checkouts set due = now() + '2 s' where id = $1", id)
		}
	}
}

// controlCheckout changes the state and the stock in one transaction, so a stale worker does no
// harm. A checkout that stays in the state `mailing` needs a person.
func (s *shop) controlCheckout(id int) error {
	const advance = `with changed as (update checkouts set state = $3 where id = $1 and state = $2 returning id)
		update stock set taken = taken + $4 from changed`
	if err := s.persist(advance, id, "new", "taken", 1); err != nil {
		return err
	}
	receipt, err := s.callProvider("/charge", id, fmt.Sprint("order-", id), "")
	if err != nil {
		return err
	}
	if receipt == "declined" {
		return s.persist(advance, id, "taken", "declined", -1)
	}
	row := s.controlDB.QueryRow("update checkouts set state = 'mailing' where id = $1 and state = 'taken' returning id", id)
	if err := row.Scan(&id); err != nil {
		return err
	}
	if _, err := s.callProvider("/mail", id, "", ""); err != nil {
		return err
	}
	return s.persist(advance, id, "mailing", "paid", 0)
}
