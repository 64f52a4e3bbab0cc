package tenure

import (
	"context"
)

type noTracer struct{}

func (noTracer) StartSend(ctx context.Context, _ string) (context.Context, func(string, error)) {
	return ctx, func(string, error) {}
}

func (noTracer) StartProcess(ctx context.Context, _ *Job) (context.Context, func(error)) {
	return ctx, func(error) {}
}

func (noTracer) StartOnce(ctx context.Context, _ string) (context.Context, func(bool, error)) {
	return ctx, func(bool, error) {}
}

func (noTracer) StartLock(context.Context, string) func(uint64, error) {
	return func(uint64, error) {}
}

func (noTracer) TraceContext(context.Context) (string, string) { return "", "" }
