// Package world simulates what the recipes work with, such as a payment provider or a mail server.
// Each function takes a while, and writes a line into a file of the current directory.
package world

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"
)

// Charge is a payment provider that stores the key with the charge, but charges for every call.
func Charge(key, order string) (receipt string, err error) {
	return "receipt for order " + order, write("charges.log", "order "+order+" under key "+key)
}

// ErrDeclined is the result of ChargeIdempotently for the order "declined".
var ErrDeclined = errors.New("the card was declined")

// ChargeIdempotently is a payment provider that supports idempotency keys: it charges once for each
// key.
func ChargeIdempotently(_ context.Context, key, order string) error {
	if order == "declined" {
		return ErrDeclined
	}
	receipt, err := FindCharge(key)
	if receipt == "" && err == nil {
		_, err = Charge(key, order)
	}
	return err
}

// Pay is like ChargeIdempotently, and returns the id of the payment.
func Pay(ctx context.Context, key, order string) (string, error) {
	if err := ChargeIdempotently(ctx, key, order); err != nil {
		return "", err
	}
	return "payment-" + order, nil
}

// IsDeclined reports whether an error of Pay proves that the card was not charged.
func IsDeclined(err error) bool { return errors.Is(err, ErrDeclined) }

// FindCharge asks the payment provider for the charge with a key. It returns "" if there is none.
func FindCharge(key string) (receipt string, err error) {
	charges, _ := os.ReadFile("charges.log")
	for line := range strings.Lines(string(charges)) {
		if order, found := strings.CutSuffix(line, " under key "+key+"\n"); found {
			return "receipt for " + order, nil
		}
	}
	return "", nil
}

// Mail sends a mail.
func Mail(to string) error { return write("mails.log", to) }

// Report makes the report of a day, which replaces an earlier one with the same key.
func Report(key, day string) error { return write("reports.log", day+" under key "+key) }

// Sales returns the number of sales, after a delay.
func Sales() int {
	sold, _ := os.ReadFile("sales.log")
	write("counts.log", "counting")
	return strings.Count(string(sold), "\n")
}

// Think simulates a person who writes a text.
func Think() { write("edits.log", "writing") }

func write(file, line string) error {
	log, err := os.OpenFile(file, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	_, err = fmt.Fprintln(log, line)
	if os.Getenv("WORLD_AWAITS_INPUT") != "" {
		// In a test, block until the test closes stdin.
		io.Copy(io.Discard, os.Stdin)
	} else {
		time.Sleep(time.Second)
	}
	return err
}
