package main

import (
	"io"
	"log"
	"net/http"
	"os"
	"time"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	user := func(r *http.Request) string { return r.Header.Get("X-User") } // use your authenticated user here
	once := client.Idempotent(user, tenure.Service("shop"), tenure.Retry, tenure.TTL(3*time.Second))
	pay := func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, world.Charge(tenure.EffectKey(r.Context()), r.PathValue("order")))
	}
	http.Handle("POST /orders/{order}", once(http.HandlerFunc(pay)))
	log.Fatal(http.ListenAndServe(os.Args[1], tenure.WrapServer(http.DefaultServeMux)))
}
