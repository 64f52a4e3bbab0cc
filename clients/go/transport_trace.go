package tenure

import (
	"context"
)

// callTracer is the part of [Tracer] that traces calls. A worker uses the rest.
type callTracer interface {
	StartSend(ctx context.Context, queue string) (context.Context, func(id string, err error))
	StartOnce(ctx context.Context, key string) (context.Context, func(ran bool, err error))
	StartStep(ctx context.Context, name, key string) (context.Context, func(ran bool, err error))
	StartLock(ctx context.Context, name string) func(token uint64, err error)
	TraceContext(ctx context.Context) (traceparent, tracestate string)
}

type noTracer struct{}

func (noTracer) StartSend(ctx context.Context, _ string) (context.Context, func(string, error)) {
	return ctx, func(string, error) {}
}

func (noTracer) StartOnce(ctx context.Context, _ string) (context.Context, func(bool, error)) {
	return ctx, func(bool, error) {}
}

func (noTracer) StartStep(ctx context.Context, _, _ string) (context.Context, func(bool, error)) {
	return ctx, func(bool, error) {}
}

func (noTracer) StartLock(context.Context, string) func(uint64, error) {
	return func(uint64, error) {}
}

func (noTracer) TraceContext(context.Context) (string, string) { return "", "" }
