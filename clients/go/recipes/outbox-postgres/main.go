// Adds a job only if its database transaction commits.
//
//	tenure guard sql postgres | psql "$DATABASE_URL"
//	psql -f ../schema.sql "$DATABASE_URL"
//	tenure relay --database "$DATABASE_URL" &
//	go run . 43
//
// If it is killed before the commit, there is neither a row nor a job. After the commit, the job
// reaches its queue even if the relay or Tenure is down for a while.
package main

import (
	"context"
	"errors"
	"log"
	"os"

	"github.com/jackc/pgx/v5"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	ctx, order := context.Background(), os.Args[1]
	db, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	err = pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		_, stored := tx.Exec(ctx, "insert into orders values ($1)", order)
		added := client.AddToOutbox(ctx, tenure.PgxTx(tx), "shipments", []byte(order))
		world.Think()
		return errors.Join(stored, added)
	})
	if err != nil {
		log.Fatal(err)
	}
}
