// Edits a page that others edit too, without losing a change.
//
//	tenure put wiki/home Welcome.
//	go run . Ann
//
// If it is frozen in the middle and another editor saves, its change is refused with ErrConflict,
// and it reads the page again.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	ctx := context.Background()
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	page, err := client.Get(ctx, "wiki/home")
	if err == nil {
		world.Think()
		text := page.Value + " " + os.Args[1] + " was here."
		_, err = client.Put(ctx, "wiki/home", text, tenure.IfRevision(page.Revision))
	}
	fmt.Println("saved:", err == nil, err)
}
