package docexamples

import (
	"context"
	"errors"
	"os"
	"reflect"
	"slices"
	"sync"
	"testing"

	"tenure"
	"tenure/internal/member"
	"tenure/tenuretest"
)

func TestMain(m *testing.M) {
	if binary := os.Getenv("TENURE"); binary != "" {
		os.Setenv("TENURE_BINARY", binary)
	}
	os.Exit(m.Run())
}

// start gives a test an empty server. The context's deadline only ends a test that hangs.
func start(t *testing.T) (context.Context, *tenure.Client, *tenuretest.Server) {
	t.Parallel()
	server := tenuretest.Start(t)
	ctx, cancel := context.WithTimeout(t.Context(), member.Timeout)
	t.Cleanup(cancel)
	return ctx, server.Client, server
}

// inBackground runs an example with a worker until the test ends.
func inBackground(t *testing.T, ctx context.Context, example func(context.Context) error) {
	ended := make(chan error, 1)
	go func() { ended <- example(ctx) }()
	t.Cleanup(func() { check(t, <-ended) })
}

func enqueue(t *testing.T, client *tenure.Client, queue string, options ...tenure.JobOption) tenure.JobHandle {
	t.Helper()
	added, err := client.Enqueue(t.Context(), queue, []byte("48"), options...)
	check(t, err)
	return added.JobHandle
}

// resultOf waits until a job is done.
func resultOf(t *testing.T, job tenure.JobHandle) (result string) {
	t.Helper()
	check(t, job.Result(t.Context(), &result, tenure.Wait(member.Timeout)))
	return result
}

func receive[T any](t *testing.T, ctx context.Context, values <-chan T) T {
	t.Helper()
	select {
	case value := <-values:
		return value
	case <-ctx.Done():
		t.Fatal("the example has not made the expected call")
		panic("unreachable")
	}
}

// Receipt is the result of a payment.
type Receipt struct{ ID string }

var (
	ErrDeclined = errors.New("the card was declined")
	errNoReply  = errors.New("the provider has not replied")
)

// provider records the effect key of each payment. Its first calls return the given errors.
type provider struct {
	errs []error
	keys []string
}

func (p *provider) pay(_ context.Context, _, effectKey string) (Receipt, error) {
	p.keys = append(p.keys, effectKey)
	if call := len(p.keys) - 1; call < len(p.errs) {
		return Receipt{}, p.errs[call]
	}
	return Receipt{"ch_7"}, nil
}

func (p *provider) charge(ctx context.Context, attempt tenure.Attempt) (Receipt, error) {
	return p.pay(ctx, "48", attempt.EffectKey)
}

// effects records which steps have run.
type effects struct {
	mu    sync.Mutex
	names []string
}

func (e *effects) step(name, value string) func(context.Context, tenure.Attempt) (string, error) {
	return func(context.Context, tenure.Attempt) (string, error) {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.names = append(e.names, name)
		return value, nil
	}
}

func (e *effects) all() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.names)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantsError(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got %v, not %v", err, target)
	}
}

func wantsEqual[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, not %v", got, want)
	}
}

func wantsOneKeyTwice(t *testing.T, keys ...string) {
	t.Helper()
	if len(keys) != 2 || keys[0] == "" || keys[0] != keys[1] {
		t.Fatalf("expected the same effect key twice, found %q", keys)
	}
}
