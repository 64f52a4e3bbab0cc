package main

// The tables of schema.sql. Any replica reads them, but each write needs the leader's token.

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

var (
	errNoProduct      = errors.New("unknown product")
	errConflict       = errors.New("someone else has changed this product")
	errRefusedByGuard = errors.New("the database has refused the write")
	errUnknownOutcome = errors.New("the change may or may not have been saved")
)

type product struct {
	Name    string `json:"name"`
	Cost    int64  `json:"cost"`
	Price   int64  `json:"price"`
	Version int64  `json:"version"`
}

// margin is one version of the setting.
type margin struct {
	Percent int    `json:"percent"`
	Version uint64 `json:"version"`
}

type store struct {
	pool    *pgxpool.Pool
	timeout time.Duration // for each read or transaction
}

func openStore(url string, timeout time.Duration) (*store, error) {
	pool, err := pgxpool.New(context.Background(), url)
	return &store{pool, timeout}, err
}

func (s *store) close() { s.pool.Close() }

// list returns all products, and the margin that their prices have.
func (s *store) list(ctx context.Context) (products []product, applied margin, err error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()

	const query = `select coalesce((select json_agg(p order by name) from products p), '[]'),
		percent, version from margin`
	err = s.pool.QueryRow(ctx, query).Scan(&products, &applied.Percent, &applied.Version)
	return products, applied, err
}

// reprice applies a margin to all products, unless they already have a newer one.
//
// A new leader may be behind its predecessor: it may have missed version 4, and refused version 5.
// The fence does not stop it from going back to version 3, because its token is the newest.
func (s *store) reprice(ctx context.Context, token uint64, own margin) error {
	var applied margin
	err := s.fenced(ctx, token, func(ctx context.Context, tx pgx.Tx) error {
		const advance = "update margin set percent = $1, version = $2 where version < $2"
		if _, err := tx.Exec(ctx, advance, own.Percent, own.Version); err != nil {
			return err
		}

		const setPrices = `update products set price = price_of(cost, percent) from margin
			where price <> price_of(cost, percent)`
		if _, err := tx.Exec(ctx, setPrices); err != nil {
			return err
		}

		row := tx.QueryRow(ctx, "select percent, version from margin")
		return row.Scan(&applied.Percent, &applied.Version)
	})

	if err == nil {
		log.Printf("the prices have a margin of %d%% (version %d)",
			applied.Percent, applied.Version)
	}
	return err
}

// edit sets a product's cost if the product still has this version, and returns the new row. With
// errConflict, it returns the row that someone else has written.
func (s *store) edit(
	ctx context.Context, token uint64, name string, cost, version int64,
) (product, error) {
	p := product{Name: name}
	err := s.fenced(ctx, token, func(ctx context.Context, tx pgx.Tx) error {
		const update = `update products p
			set cost = $2, price = price_of($2, percent), version = p.version + 1
			from margin where name = $1 and p.version = $3`
		updated, err := tx.Exec(ctx, update, name, cost, version)
		if err != nil {
			return err
		}

		row := tx.QueryRow(ctx, "select cost, price, version from products where name = $1", name)
		err = row.Scan(&p.Cost, &p.Price, &p.Version)
		switch {
		case errors.Is(err, pgx.ErrNoRows):
			return errNoProduct
		case err == nil && updated.RowsAffected() == 0:
			return errConflict
		}
		return err
	})
	return p, err
}

// fenced runs write in a transaction that fails if a later leader has written. After any error but
// errUnknownOutcome, nothing has changed.
func (s *store) fenced(
	ctx context.Context, token uint64, write func(context.Context, pgx.Tx) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()

	// Without the timeout, a leader that is frozen in this transaction would block its successor.
	// It is sent with `begin`, so that the process cannot freeze between the two.
	const begin = "begin; set local idle_in_transaction_session_timeout = '3s'"
	tx, err := s.pool.BeginTx(ctx, pgx.TxOptions{BeginQuery: begin})
	if err != nil {
		return err
	}
	defer tx.Rollback(ctx)

	if _, err := tx.Exec(ctx, "select tenure_fence('pricing', $1)", token); err != nil {
		return markRefusal(err)
	}
	if err := write(ctx, tx); err != nil {
		return markRefusal(err)
	}

	if err := tx.Commit(ctx); err != nil {
		return fmt.Errorf("%w: %w", errUnknownOutcome, err)
	}
	return nil
}

// markRefusal marks the errors of Tenure's guards, which a retry with the same token cannot fix.
func markRefusal(err error) error {
	if refusal, ok := errors.AsType[*pgconn.PgError](err); ok && strings.HasPrefix(refusal.Code, "TN") {
		return fmt.Errorf("%w: %w", errRefusedByGuard, err)
	}
	return err
}
