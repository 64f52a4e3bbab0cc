package tenure

import (
	"context"
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// thirtyDays is a number of seconds. As nanoseconds, it is more than a millisecond.
const thirtyDays = 2_592_000

// plainNumberErrors passes a plain number to everything that takes a duration.
func plainNumberErrors(t *testing.T) map[string][]error {
	ctx, client := t.Context(), unreachableClient(t)
	enqueue := func(o JobOption) error { return errorOf(client.Enqueue(ctx, "mails", nil, o)) }
	configure := func(o QueueOption) error { return client.ConfigureQueue(ctx, "mails", o) }
	lock := func(o LockOption) error { return errorOf(client.Lock(ctx, "report", o)) }
	work := func(o WorkerOption) error { return client.Worker("mails", succeed, o).validate() }
	commit := func(op Op) error { return errorOf(client.Transaction().Then(op).Commit(ctx)) }
	once := func(o OnceOption) error {
		return errorOf(client.Once(ctx, "order", returning(""), Scope("work"), Retry, o))
	}
	inHandler := func(call func(*Job) error) error {
		attempt := offlineAttempt(t)
		attempt.job.attempt = attempt
		return callHandler(ctx, attempt.job, func(_ context.Context, job *Job) error { return call(job) })
	}

	return map[string][]error{
		"Backoff":         {configure(Backoff(thirtyDays, time.Hour)), configure(Backoff(time.Second, thirtyDays))},
		"Delay":           {enqueue(Delay(thirtyDays)), commit(OpEnqueue("mails", nil, Delay(thirtyDays)))},
		"ExpireAfter":     {enqueue(ExpireAfter(thirtyDays))},
		"Extend":          {client.Pool("seats").Extend(ctx, "cart", thirtyDays)},
		"Grace":           {work(Grace(thirtyDays)), client.Schedule("report").Put(ctx, "@daily", "mails", nil, Grace(thirtyDays))},
		"JobTimeout":      {work(JobTimeout(thirtyDays))},
		"KeyRetention":    {enqueue(KeyRetention(thirtyDays))},
		"LockDelay":       {lock(LockDelay(thirtyDays))},
		"Options.Timeout": {errorOf(New(Options{Timeout: 600}))},
		"RateLimit":       {configure(RateLimit(5, thirtyDays))},
		"Retention":       {once(Retention(thirtyDays)), commit(OpOnceFor(thirtyDays, "order", "work"))},
		"RetryFor":        {once(RetryFor(thirtyDays))},
		"RetryableAfter":  {RetryableAfter(thirtyDays, nil)},
		"Sleep":           {inHandler(func(job *Job) error { return Sleep(ctx, job, "pause", thirtyDays) })},
		"Snooze":          {Snooze(thirtyDays)},
		"TTL":             {lock(TTL(thirtyDays))},
		"TenantRateLimit": {configure(TenantRateLimit(5, thirtyDays))},
		"Visibility":      {work(Visibility(thirtyDays)), enqueue(Visibility(thirtyDays))},
		"Wait":            {lock(Wait(thirtyDays)), once(Wait(thirtyDays))},
		"WaitFor": {inHandler(func(job *Job) error {
			_, _, err := WaitFor[string](ctx, job, "paid", thirtyDays)
			return err
		})},
	}
}

func TestAPlainNumberIsRefusedWithAnExampleOfAUnit(t *testing.T) {
	t.Parallel()
	for name, all := range plainNumberErrors(t) {
		for _, err := range all {
			if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), " * time.") {
				t.Errorf("%s: got %v", name, err)
			}
		}
	}
}

func TestEveryDurationOfThePublicAPIIsTestedWithAPlainNumber(t *testing.T) {
	t.Parallel()
	notInputs := []string{
		"DroppedValue.Age", "JobStatus.Remaining", "RefusedError.RetryAfter",
		"ReservationInfo.Remaining", "UnknownAttempt.Age",
	}
	want := slices.Sorted(slices.Values(slices.AppendSeq(notInputs, maps.Keys(plainNumberErrors(t)))))

	var got []string
	check(t, filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") {
			return err
		}
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err == nil && strings.Contains(file.Name.Name, "tenure") && ast.FileExports(file) {
			got = append(got, namesWithDurations(file)...)
		}
		return err
	}))

	if slices.Sort(got); !slices.Equal(got, want) {
		t.Errorf("the API has durations in\n%q\nbut the tests know\n%q", got, want)
	}
}

// namesWithDurations returns the functions that take a duration, and the types and fields that are
// one.
func namesWithDurations(file *ast.File) (names []string) {
	note := func(name string, node ast.Node) {
		for inner := range ast.Preorder(node) {
			if word, isName := inner.(*ast.Ident); isName && word.Name == "Duration" {
				names = append(names, name)
				return
			}
		}
	}

	for node := range ast.Preorder(file) {
		switch node := node.(type) {
		case *ast.FuncDecl:
			note(node.Name.Name, &ast.FuncType{TypeParams: node.Type.TypeParams, Params: node.Type.Params})
			node.Body = nil
		case *ast.TypeSpec:
			structure, isStruct := node.Type.(*ast.StructType)
			if !isStruct {
				note(node.Name.Name, node.Type)
				continue
			}
			for _, field := range structure.Fields.List {
				for _, name := range field.Names {
					note(node.Name.Name+"."+name.Name, field.Type)
				}
			}
		}
	}
	return names
}

func TestZeroAndTinyDurationsAreAccepted(t *testing.T) {
	t.Parallel()
	client := connect(t)

	check(t, errorOf(client.Enqueue(t.Context(), unique(), nil, Delay(0))))
	check(t, errorOf(client.Enqueue(t.Context(), unique(), nil, Delay(600*time.Nanosecond))))
	for _, wait := range []WaitOption{Wait(0), Wait(600 * time.Nanosecond)} {
		lock, err := client.Lock(t.Context(), unique(), wait)
		check(t, err)
		check(t, lock.Release(t.Context()))
	}
}

func TestAPlainNumberInASnoozeKillsTheJobButLeavesItsStepWithoutEffect(t *testing.T) {
	t.Parallel()
	var isFixed atomic.Bool
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "mail", func(context.Context, Attempt) (string, error) {
			if !isFixed.Load() {
				return "", Snooze(600)
			}
			return "sent", nil
		})
		return err
	})
	wantsDead(t, added, "600 * time.Second")

	isFixed.Store(true)
	check(t, added.client.Change(t.Context(), "queues:redrive", Fields{"queue": added.queue}, nil))

	wantsDone(t, added)
}
