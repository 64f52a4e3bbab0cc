// Lets one machine at a time set the prices in PostgreSQL.
//
//	tenure guard sql postgres | psql "$DATABASE_URL"
//	psql -f ../schema.sql "$DATABASE_URL"
//	psql -c 'insert into prices values (100)' "$DATABASE_URL"
//	psql -c "select tenure_protect('prices', 'pricing')" "$DATABASE_URL"
//	go run .
//
// If it is frozen in the middle, the database refuses its token when it wakes up, and it campaigns
// again.
package main

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	_ "github.com/jackc/pgx/v5/stdlib"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	db, invalid := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	if err != nil || invalid != nil {
		log.Fatal(err, invalid)
	}

	err = client.RunAsLeader(ctx, "pricing", func(ctx context.Context, leader *tenure.Lock) error {
		for ; ctx.Err() == nil; time.Sleep(500 * time.Millisecond) {
			err := setPrices(ctx, db, leader.Token())
			if refusal, ok := errors.AsType[*pgconn.PgError](err); ok && strings.HasPrefix(refusal.Code, "TN") {
				return err // the guard has refused the write, so a retry cannot help
			}
			if err != nil {
				log.Print(err) // the fence is blocked, or the database is down
			}
		}
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
}

func setPrices(ctx context.Context, db *sql.DB, token uint64) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()

	if _, err := tx.ExecContext(ctx, "set local idle_in_transaction_session_timeout = '3s'"); err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, "select tenure_fence('pricing', $1)", token); err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, "update prices set cents = $1", 100+world.Sales()); err != nil {
		return err
	}
	return tx.Commit()
}
