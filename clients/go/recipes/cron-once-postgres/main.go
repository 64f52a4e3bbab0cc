// Writes the nightly total to PostgreSQL once, although three machines have it in their crontab.
//
//	tenure guard sql postgres | psql "$DATABASE_URL"
//	psql -f ../schema.sql "$DATABASE_URL"
//	psql -c "select tenure_protect('report', 'report')" "$DATABASE_URL"
//	go run . "$(date +%F)"
//
// If it is frozen in the middle, another machine takes over, and the database refuses the first
// one's token. The first fence comes before the read, so that no earlier run can write afterwards.
// If it is killed after its write, `tenure_once` prevents a second row.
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
	ctx, day := context.Background(), os.Args[1]
	client, err := tenure.New(tenure.Options{})
	db, down := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil || down != nil {
		log.Fatal(err, down)
	}
	count := func(_ context.Context, attempt tenure.Attempt) (string, error) {
		issuer, err := client.Issuer(ctx)
		if err != nil {
			return "", err
		}
		_, early := db.Exec(ctx, "select tenure_fence('report', $1, issuer => $2)", attempt.Token, issuer)
		_, late := db.Exec(ctx, `insert into report select $1, $2
			where tenure_fence('report', $3, issuer => $4) = $3 and tenure_once('total/' || $1)`,
			day, world.Sales(), attempt.Token, issuer)
		return "", errors.Join(early, late)
	}
	_, err = client.Once(ctx, tenure.Effect{"total": day}, count, tenure.Scope("total"),
		tenure.Retry, tenure.RetryForever, tenure.Forever)
	if err != nil {
		log.Fatal(err)
	}
}
