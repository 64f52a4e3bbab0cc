package tenure

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
)

func TestOutagesAreThoseOfTheSharedTable(t *testing.T) {
	t.Parallel()
	var table struct {
		Errors []struct {
			Kind   string
			Outage bool
		}
		Refusals struct{ Outage, Other []Code }
	}
	text, err := os.ReadFile("../../tests/clients/conformance/outages.json")
	check(t, err)
	check(t, json.Unmarshal(text, &table))

	refusedDial := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	examples := map[string][]error{
		"unavailable": {&failure{kind: ErrUnavailable, cause: refusedDial}},
		"unknown":     {&failure{kind: ErrUnknown, cause: context.DeadlineExceeded}},
		"certificate": {&failure{kind: ErrUnavailable, cause: &tls.CertificateVerificationError{Err: errors.New("x")}}},
		"lost":        {ErrLost, errAbandoned},
		"invalid":     {invalid("no name")},
		"foreign":     {context.DeadlineExceeded, os.ErrDeadlineExceeded, refusedDial},
	}
	expect := func(err error, want bool) {
		t.Helper()
		for _, err := range []error{err, fmt.Errorf("mine: %w", err), errors.Join(errors.New("mine"), err)} {
			if isOutage(err) != want {
				t.Errorf("isOutage must be %v for %v", want, err)
			}
		}
	}

	for _, row := range table.Errors {
		if len(examples[row.Kind]) == 0 {
			t.Errorf("the kind %q needs an example", row.Kind)
		}
		for _, err := range examples[row.Kind] {
			expect(err, row.Outage)
		}
	}
	for _, code := range slices.Concat(table.Refusals.Outage, table.Refusals.Other) {
		expect(&RefusedError{Code: code}, slices.Contains(table.Refusals.Outage, code))
	}
}

func TestACancelledCallIsNoOutage(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancelCause(t.Context())
	client := connect(t, startRefusingProxy(t, func(string, string) Code {
		cancel(errors.New("the program stops"))
		return ErrNoQuorum
	}))

	err := client.Read(ctx, "locks:get", Fields{"name": "report"}, nil)

	if err == nil || isOutage(err) {
		t.Fatal(err)
	}
}
