package oteltenure_test

import (
	"context"
	"testing"

	"go.opentelemetry.io/otel"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"tenure"
	"tenure/internal/member"
	"tenure/oteltenure"
)

// ../docexamples checks that this test contains the guide's example.
func TestTheSetUpOfTheGuideExportsSpans(t *testing.T) {
	address, stop, err := member.Start()
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	t.Setenv("TENURE_ENDPOINTS", address)
	exporter := tracetest.NewInMemoryExporter()

	otel.SetTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter)))
	client, err := tenure.New(tenure.Options{Tracer: oteltenure.New(otel.GetTracerProvider())})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	// The deadline replaces the client's short default timeout.
	ctx, cancel := context.WithTimeout(t.Context(), member.Timeout)
	defer cancel()
	if _, err := client.Enqueue(ctx, "mails", nil); err != nil {
		t.Fatal(err)
	}
	if err := otel.GetTracerProvider().(*sdktrace.TracerProvider).ForceFlush(ctx); err != nil {
		t.Fatal(err)
	}

	if spans := exporter.GetSpans(); len(spans) != 1 || spans[0].Name != "send mails" {
		t.Fatal(spans)
	}
}
