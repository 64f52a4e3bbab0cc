// Package world replaces the package of the Go checkout with calls of Stripe's own library.
package world

import (
	"context"
	"errors"
	"net/http"
	"os"
	"time"

	"github.com/stripe/stripe-go/v85"
)

var timeout, _ = time.ParseDuration(os.Getenv("PROVIDER_TIMEOUT") + "s")

var client = stripe.NewClient("sk_test_mishaps", stripe.WithBackends(stripe.NewBackendsWithConfig(
	&stripe.BackendConfig{
		URL:               stripe.String(os.Getenv("PROVIDER")),
		HTTPClient:        &http.Client{Timeout: timeout},
		MaxNetworkRetries: stripe.Int64(0), // so that every fault reaches the step
	},
)))

func Pay(ctx context.Context, effectKey, order string) (string, error) {
	params := &stripe.PaymentIntentCreateParams{
		Amount:      stripe.Int64(3000),
		Currency:    stripe.String("eur"),
		Confirm:     stripe.Bool(true),
		Description: stripe.String(order),
	}
	params.SetIdempotencyKey(effectKey)

	payment, err := client.V1PaymentIntents.Create(ctx, params)
	if err != nil {
		return "", err
	}
	return payment.ID, nil
}

func IsDeclined(err error) bool {
	_, declined := errors.AsType[*stripe.CardError](err)
	return declined
}
