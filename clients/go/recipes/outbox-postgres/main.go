package main

import (
	"context"
	"errors"
	"log"
	"os"

	"github.com/jackc/pgx/v5"

	"tenure/recipes/world"
)

func main() {
	ctx, order := context.Background(), os.Args[1]
	db, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	const enqueue = "insert into tenure_outbox (queue, payload) values ($1, $2)"
	err = pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		_, stored := tx.Exec(ctx, "insert into orders values ($1)", order)
		_, enqueued := tx.Exec(ctx, enqueue, "shipments", []byte(order))
		world.Think()
		return errors.Join(stored, enqueued)
	})
	if err != nil {
		log.Fatal(err)
	}
}
