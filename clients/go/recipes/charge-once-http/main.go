// An endpoint that charges once, however often a phone repeats its request.
//
//	go run . 127.0.0.1:8080 &
//	curl -d '' -H 'X-User: ann' -H 'Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60' \
//		127.0.0.1:8080/orders/43
//
// If it is killed during a charge, the next retry asks the provider for the receipt, and gets 409
// until that is known. The provider gets the effect key and not the customer's key, because two
// customers may choose the same one.
package main

import (
	"context"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"tenure"
	"tenure/recipes/world"
)

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	client, err := tenure.New(tenure.Options{})
	if err != nil {
		log.Fatal(err)
	}
	user := func(r *http.Request) string { return r.Header.Get("X-User") } // use your authenticated user here
	once := client.Idempotent(user, tenure.Service("shop"), tenure.Settle(askProvider))
	pay := func(w http.ResponseWriter, r *http.Request) {
		receipt, err := world.Charge(tenure.EffectKey(r.Context()), r.PathValue("order"))
		if err != nil {
			http.Error(w, "the payment is not confirmed", http.StatusBadGateway)
			return
		}
		io.WriteString(w, receipt)
	}
	http.Handle("POST /orders/{order}", once(http.HandlerFunc(pay)))
	server := &http.Server{Addr: os.Args[1], Handler: tenure.WrapServer(http.DefaultServeMux)}
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	<-ctx.Done()
	server.Shutdown(context.Background()) // waits for running requests, which store their responses
}

// askProvider finds out whether an attempt with an unknown outcome has charged the card.
func askProvider(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
	receipt, err := world.FindCharge(attempt.EffectKey)
	if receipt != "" {
		return tenure.WasDone(tenure.Response{Status: 200, Body: receipt}), nil
	}
	if err != nil || attempt.Age < 2*time.Minute { // the provider's timeout of 80 s, plus a margin
		return tenure.Undecided(), err
	}
	return tenure.NotDone(), nil
}
