// Package oteltenure records the spans of a Tenure client with OpenTelemetry, so that a trace
// follows a request into its job.
//
//	client, err := tenure.New(tenure.Options{Tracer: oteltenure.New(otel.GetTracerProvider())})
//
// The spans of jobs follow OpenTelemetry's conventions for messaging.
package oteltenure

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"tenure"
)

// New returns a tracer for [tenure.Options].
func New(provider trace.TracerProvider) tenure.Tracer { return tracer{provider.Tracer("tenure")} }

type tracer struct{ otel trace.Tracer }

// w3c replaces the global propagator, because the fields of a job have a fixed format.
var w3c propagation.TraceContext

func (tracer) TraceContext(ctx context.Context) (traceparent, tracestate string) {
	carrier := propagation.MapCarrier{}
	w3c.Inject(ctx, carrier)
	return carrier["traceparent"], carrier["tracestate"]
}

func (t tracer) StartSend(
	ctx context.Context, queue string,
) (context.Context, func(string, error)) {
	ctx, span := t.otel.Start(ctx, "send "+queue,
		trace.WithSpanKind(trace.SpanKindProducer), messaging("send", queue))
	return ctx, func(id string, err error) {
		if id != "" {
			span.SetAttributes(attribute.String("messaging.message.id", id))
		}
		end(span, err)
	}
}

func (t tracer) StartProcess(ctx context.Context, job *tenure.Job) (context.Context, func(error)) {
	carrier := propagation.MapCarrier{"traceparent": job.Traceparent, "tracestate": job.Tracestate}
	producer := trace.SpanContextFromContext(w3c.Extract(context.Background(), carrier))
	options := []trace.SpanStartOption{
		trace.WithSpanKind(trace.SpanKindConsumer),
		messaging("process", job.Queue),
		trace.WithAttributes(
			attribute.String("messaging.message.id", job.ID),
			attribute.Int("tenure.job.attempt", job.Attempt)),
	}
	if job.Key != "" {
		options = append(options, trace.WithAttributes(attribute.String("tenure.job.key", job.Key)))
	}
	if producer.IsValid() {
		options = append(options, trace.WithLinks(trace.Link{SpanContext: producer}))
	}
	// Even an invalid context hides the span under which the worker runs, and starts a new trace.
	ctx = trace.ContextWithSpanContext(ctx, producer)
	ctx, span := t.otel.Start(ctx, "process "+job.Queue, options...)
	return ctx, func(err error) { end(span, err) }
}

func (t tracer) StartOnce(ctx context.Context, key string) (context.Context, func(bool, error)) {
	return t.startWork(ctx, "once", attribute.String("tenure.once.key", key))
}

func (t tracer) StartStep(ctx context.Context, name, key string) (context.Context, func(bool, error)) {
	return t.startWork(ctx, "step "+name,
		attribute.String("tenure.step.name", name), attribute.String("tenure.once.key", key))
}

func (t tracer) startWork(
	ctx context.Context, name string, attributes ...attribute.KeyValue,
) (context.Context, func(bool, error)) {
	ctx, span := t.otel.Start(ctx, name, trace.WithAttributes(attributes...))
	return ctx, func(ran bool, err error) {
		span.SetAttributes(attribute.Bool("tenure.once.ran", ran))
		end(span, err)
	}
}

func (t tracer) StartLock(ctx context.Context, name string) func(uint64, error) {
	_, span := t.otel.Start(ctx, "lock",
		trace.WithAttributes(attribute.String("tenure.lock.name", name)))
	return func(token uint64, err error) {
		if err == nil {
			span.SetAttributes(attribute.Int64("tenure.token", int64(token)))
		}
		end(span, err)
	}
}

func messaging(operation, queue string) trace.SpanStartOption {
	return trace.WithAttributes(
		attribute.String("messaging.system", "tenure"),
		attribute.String("messaging.destination.name", queue),
		attribute.String("messaging.operation.name", operation),
		attribute.String("messaging.operation.type", operation))
}

func end(span trace.Span, err error) {
	if err != nil {
		span.SetAttributes(attribute.String("error.type", errorType(err)))
		span.SetStatus(codes.Error, err.Error())
	}
	span.End()
}

// errorType returns the class of an error. Backends group by it, so it has few distinct values.
func errorType(err error) string {
	var refused *tenure.RefusedError
	switch {
	case errors.Is(err, tenure.ErrJobTimeout):
		return "timeout"
	case errors.As(err, &refused):
		return string(refused.Code)
	}
	for {
		name, inner := fmt.Sprintf("%T", err), errors.Unwrap(err)
		isWrapper := strings.HasPrefix(name, "*fmt.") || strings.HasPrefix(name, "tenure.")
		if !isWrapper || inner == nil {
			return name
		}
		err = inner
	}
}
