package main

// A protected table with database/sql. ../postgres_linux_test.go starts PostgreSQL, creates the
// table, and runs this test.

import (
	"database/sql"
	"os"
	"strings"
	"testing"
)

func TestAFenceCountsOnlyInsideItsTransaction(t *testing.T) {
	if os.Getenv("DATABASE_URL") == "" {
		t.Fatal("run this test with `go test -run FencesInPostgres` in the parent directory")
	}
	const fence, write = "select tenure_fence('pricing', 1)", "update prices set cents = cents"
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	must(db, err)
	defer db.Close()

	must(db.Exec(fence))
	_, afterAutocommit := db.Exec(write)

	tx, err := db.Begin()
	must(tx, err)
	must(tx.Exec(fence))
	_, besideTheTransaction := db.Exec(write)
	must(tx.Exec(write))
	must(nil, tx.Commit())

	for _, err := range []error{afterAutocommit, besideTheTransaction} {
		if err == nil || !strings.Contains(err.Error(), "select tenure_fence('pricing', TOKEN)") {
			t.Errorf("a write without its fence returned %v", err)
		}
	}
}
