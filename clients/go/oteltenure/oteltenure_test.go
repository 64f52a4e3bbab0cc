package oteltenure

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/codes"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"

	"tenure"
	"tenure/internal/member"
)

// address is where the server of all tests listens.
var address string

func TestMain(m *testing.M) {
	at, stop, err := member.Start()
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	address = at
	code := m.Run()
	stop()
	os.Exit(code)
}

// fixture is a traced client. The queue of a test has the name of the test.
type fixture struct {
	*testing.T
	client   *tenure.Client
	exporter *tracetest.InMemoryExporter
	ctx      context.Context // the context of a request, whose span is current
	request  trace.SpanContext
}

func start(t *testing.T) fixture {
	t.Parallel()
	exporter := tracetest.NewInMemoryExporter()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSyncer(exporter))
	ctx, span := provider.Tracer("test").Start(t.Context(), "request")
	return fixture{t, connect(t, provider), exporter, ctx, span.SpanContext()}
}

func connect(t *testing.T, provider trace.TracerProvider) *tenure.Client {
	client, err := tenure.New(tenure.Options{
		Endpoints: []string{address}, Timeout: member.Timeout, Tracer: New(provider)})
	check(t, err)
	t.Cleanup(client.Close)
	return client
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (f fixture) enqueue(ctx context.Context, options ...tenure.JobOption) string {
	f.Helper()
	added, err := f.client.Enqueue(ctx, f.Name(), nil, options...)
	check(f.T, err)
	return added.ID
}

// work runs one attempt under the request's span, and returns the job and the handler's span.
func (f fixture) work(
	handle func(context.Context) error, options ...tenure.WorkerOption,
) (*tenure.Job, trace.SpanContext) {
	f.Helper()
	ctx, stop := context.WithTimeout(f.ctx, member.Timeout)
	defer stop()
	jobs, spans := make(chan *tenure.Job, 1), make(chan trace.SpanContext, 1)
	check(f.T, f.client.Worker(f.Name(), func(ctx context.Context, job *tenure.Job) error {
		jobs <- job
		spans <- trace.SpanContextFromContext(ctx)
		stop()
		return handle(ctx)
	}, options...).Run(ctx))
	if len(jobs) == 0 {
		f.Fatal("no job has arrived")
	}
	return <-jobs, <-spans
}

func succeed(context.Context) error { return nil }

// last returns the span that has ended last, and checks its name and the given attributes.
func (f fixture) last(name string, kind trace.SpanKind, attributes ...string) tracetest.SpanStub {
	f.Helper()
	spans := f.exporter.GetSpans()
	span := spans[len(spans)-1]
	if span.Name != name || span.SpanKind != kind || span.InstrumentationScope.Name != "tenure" {
		f.Fatalf("the last span is %q, of kind %v", span.Name, span.SpanKind)
	}
	has := map[string]bool{}
	for _, attribute := range span.Attributes {
		has[fmt.Sprint(attribute.Key, "=", attribute.Value.AsInterface())] = true
	}
	isFailure := false
	for _, attribute := range attributes {
		isFailure = isFailure || strings.HasPrefix(attribute, "error.type=")
		if !has[attribute] {
			f.Errorf("%s lacks %s: %v", name, attribute, has)
		}
	}
	if (span.Status.Code == codes.Error) != isFailure {
		f.Errorf("%s has the status %v", name, span.Status)
	}
	return span
}

func TestTheJobsOfAPieceShareItsSpan(t *testing.T) {
	f := start(t)

	_, err := f.client.EnqueueMany(f.ctx, t.Name(), make([]tenure.NewJob, 2))

	check(t, err)
	send := f.last("send "+t.Name(), trace.SpanKindProducer)
	for range 2 {
		job, _ := f.work(succeed, tenure.Concurrency(1))
		if want := fmt.Sprintf("00-%s-%s-01", f.request.TraceID(), send.SpanContext.SpanID()); job.Traceparent != want {
			t.Fatalf("got %q, not %q", job.Traceparent, want)
		}
	}
}

func TestATraceFollowsARequestIntoItsJob(t *testing.T) {
	f := start(t)
	state, err := trace.ParseTraceState("shop=7")
	check(t, err)
	id := f.enqueue(trace.ContextWithSpanContext(f.ctx, f.request.WithTraceState(state)))
	messaging := func(operation string) []string {
		return []string{"messaging.system=tenure", "messaging.destination.name=" + t.Name(),
			"messaging.operation.name=" + operation, "messaging.operation.type=" + operation,
			"messaging.message.id=" + id}
	}
	send := f.last("send "+t.Name(), trace.SpanKindProducer, messaging("send")...)
	_, current := f.work(succeed)
	process := f.last("process "+t.Name(), trace.SpanKindConsumer,
		append(messaging("process"), "tenure.job.attempt=1")...)
	sent := send.SpanContext.WithRemote(true)
	if send.Parent.SpanID() != f.request.SpanID() || !process.Parent.Equal(sent) {
		t.Error("the parents are", send.Parent, process.Parent)
	}
	if len(process.Links) != 1 || !process.Links[0].SpanContext.Equal(sent) {
		t.Error("the links are", process.Links)
	}
	if !current.Equal(process.SpanContext) || current.TraceState().Get("shop") != "7" {
		t.Error("the handler's span is", current)
	}
}

func TestAJobWithoutAValidContextStartsANewTrace(t *testing.T) {
	f := start(t)
	for _, traceparent := range []string{"", "nonsense"} {
		f.enqueue(f.ctx, tenure.Fields{"traceparent": traceparent})
		f.work(succeed)
		span := f.last("process "+t.Name(), trace.SpanKindConsumer)
		if span.Parent.IsValid() || len(span.Links) > 0 {
			t.Errorf("%q: the parent is %v", traceparent, span.Parent)
		}
	}
}

func TestJobsOfATransactionCarryTheContextOfItsCommit(t *testing.T) {
	f := start(t)
	op := tenure.OpEnqueue(t.Name(), nil)
	for _, txn := range []*tenure.Transaction{
		f.client.Transaction().Then(op),
		f.client.Transaction().If(tenure.KeyIs("absent", "a")).Else(op),
		f.client.Transaction().Then(tenure.OpOnce(t.Name(), tenure.Scope("work"), op)),
	} {
		_, err := txn.Commit(f.ctx)
		check(t, err)
		if _, current := f.work(succeed); current.TraceID() != f.request.TraceID() {
			t.Error("the handler's span is", current)
		}
	}
	// In another trace, the repetition is still skipped, and the Op has kept no context.
	_, err := f.client.Transaction().Then(tenure.OpOnce(t.Name(), tenure.Scope("work"), op), op).Commit(t.Context())
	check(t, err)
	if job, _ := f.work(succeed); job.Traceparent != "" {
		t.Error(job.Traceparent)
	}
}

func TestAContextThatDoesNotFitIsLeftOut(t *testing.T) {
	f := start(t)
	var state trace.TraceState
	for i := range 32 {
		var err error
		state, err = state.Insert(fmt.Sprint("vendor", i), strings.Repeat("x", 256))
		check(t, err)
	}
	f.enqueue(trace.ContextWithSpanContext(f.ctx, f.request.WithTraceState(state)))
	if job, _ := f.work(succeed); job.Traceparent == "" || job.Tracestate != "" {
		t.Error(job.Traceparent, job.Tracestate)
	}
	headers := map[string]string{"a": strings.Repeat("x", 8191)}
	f.enqueue(f.ctx, tenure.Headers(headers))
}

func TestARefusedEnqueueIsAnError(t *testing.T) {
	f := start(t)
	f.client.Enqueue(f.ctx, t.Name(), nil, tenure.Priority(100))
	f.last("send "+t.Name(), trace.SpanKindProducer, "error.type=INVALID")
}

func TestAFailedAttemptIsAnError(t *testing.T) {
	f := start(t)
	f.enqueue(f.ctx)
	f.work(func(context.Context) error { return tenure.Snooze(0) })
	f.last("process "+t.Name(), trace.SpanKindConsumer)
	f.work(func(context.Context) error {
		return tenure.Reject(fmt.Errorf("no template: %w", &fs.PathError{Err: fs.ErrNotExist}))
	})
	f.last("process "+t.Name(), trace.SpanKindConsumer, "error.type=*fs.PathError")
}

func TestTheSpanOfAnAbandonedHandlerEndsWithATimeout(t *testing.T) {
	f := start(t)
	f.enqueue(f.ctx)
	hang := func(context.Context) error { <-t.Context().Done(); return nil }
	f.work(hang, tenure.JobTimeout(time.Millisecond))
	f.last("process "+t.Name(), trace.SpanKindConsumer, "error.type=timeout")
}

func TestOnceIsASpanAroundItsWork(t *testing.T) {
	f := start(t)
	var current trace.SpanContext
	work := func(ctx context.Context, _ tenure.Attempt) (string, error) {
		current = trace.SpanContextFromContext(ctx)
		return "", nil
	}
	for _, ran := range []bool{true, false} {
		_, err := f.client.Once(f.ctx, "mail", work, tenure.Scope("work"))
		check(t, err)
		span := f.last("once", trace.SpanKindInternal,
			"tenure.once.key=mail", fmt.Sprint("tenure.once.ran=", ran))
		if !span.Parent.Equal(f.request) || ran && !current.Equal(span.SpanContext) {
			t.Error(span.Parent, current)
		}
	}
}

func TestOnceIsAnErrorIfItsWorkFailsOrPanics(t *testing.T) {
	f := start(t)
	f.client.Once(f.ctx, "fails", func(context.Context, tenure.Attempt) (string, error) {
		return "", &fs.PathError{Err: fs.ErrNotExist}
	}, tenure.Scope("work"))
	f.last("once", trace.SpanKindInternal, "tenure.once.ran=true", "error.type=*fs.PathError")
	defer func() {
		recover()
		f.last("once", trace.SpanKindInternal, "error.type=*errors.errorString")
	}()
	f.client.Once(f.ctx, "panics", func(context.Context, tenure.Attempt) (string, error) {
		panic("a bug")
	}, tenure.Scope("work"))
}

func TestTheSpanOfALockCoversOnlyTheWait(t *testing.T) {
	f := start(t)
	lock, err := f.client.Lock(f.ctx, "gpu")
	check(t, err)
	defer lock.Release(f.ctx)
	span := f.last("lock", trace.SpanKindInternal,
		"tenure.lock.name=gpu", fmt.Sprint("tenure.token=", lock.Token()))
	holding := trace.SpanContextFromContext(lock.Session().Context())
	if !span.Parent.Equal(f.request) || !holding.Equal(f.request) {
		t.Error(span.Parent, holding)
	}
	session, err := f.client.Session(f.ctx)
	check(t, err)
	defer session.End(f.ctx)
	if _, err := session.Lock(f.ctx, "gpu"); !errors.Is(err, tenure.ErrHeld) {
		t.Fatal(err)
	}
	f.last("lock", trace.SpanKindInternal, "error.type=HELD")
}

func TestWithoutAnSDKAJobHasNoContext(t *testing.T) {
	f := start(t)
	f.client = connect(t, noop.NewTracerProvider())
	f.enqueue(t.Context())
	if job, current := f.work(succeed); job.Traceparent != "" || current.IsValid() {
		t.Error(job.Traceparent, current)
	}
}

func TestSpansNameTheStepAndTheKeyAndASnoozeIsNoError(t *testing.T) {
	f := start(t)
	f.enqueue(f.ctx, tenure.IdempotencyKey("seller-123"))
	ctx, stop := context.WithTimeout(f.ctx, member.Timeout)
	defer stop()
	snooze := func(context.Context, tenure.Attempt) (string, error) { return "", tenure.Snooze(time.Hour) }

	check(t, f.client.Worker(f.Name(), func(ctx context.Context, job *tenure.Job) error {
		defer stop()
		_, err := tenure.Step(ctx, job, "transfer", snooze)
		f.last("step transfer", trace.SpanKindInternal, "tenure.step.name=transfer")
		return err
	}).Run(ctx))

	f.last("process "+t.Name(), trace.SpanKindConsumer, "tenure.job.key=seller-123")
}
