package tenure

import (
	"context"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"tenure/internal/member"
)

func deciding(verdict Verdict, err error) Settle {
	return func(context.Context, UnknownAttempt) (Verdict, error) { return verdict, err }
}

func TestOnlyAnExplicitVerdictSettlesAnOutcome(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	client.Once(ctx, "verdict", failing(io.EOF), Scope("work"))
	for _, settle := range []Settle{deciding(Verdict{}, nil), deciding(NotDone(), io.EOF),
		deciding(WasDone("another type"), nil),
		func(context.Context, UnknownAttempt) (Verdict, error) { panic("no ledger") }} {
		_, err := OnceJSON(ctx, client, "verdict", returning(limits{1}), Scope("work"), settle)
		wants(t, err, ErrNeedsReconcile)
	}
	done, err := OnceJSON(ctx, client, "verdict", returning(limits{1}), Scope("work"), deciding(WasDone(limits{7}), nil))
	if err != nil || done != (Done[limits]{Result: limits{7}}) {
		t.Fatal(done, err)
	}
	_, err = client.Once(ctx, "verdict", returning(""), Scope("work"), deciding(NotDone(), nil), Retry)
	wants(t, err, ErrInvalid)
}

func TestAVerdictDoesNotApplyToANewerAttempt(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	client.Once(ctx, "overtaken", failing(io.EOF), Scope("work"))
	slow := func(_ context.Context, attempt UnknownAttempt) (Verdict, error) {
		if attempt.Key != "overtaken" || attempt.Number != 1 || attempt.Reason != "error: EOF" {
			t.Fatal(attempt)
		}
		_, err := client.Once(ctx, "overtaken", failing(io.EOF), Scope("work"), deciding(NotDone(), nil))
		wants(t, err, io.EOF)
		return NotDone(), nil
	}
	_, err := client.Once(ctx, "overtaken", returning(""), Scope("work"), Settle(slow))
	wants(t, err, ErrNeedsReconcile)
}

func TestSettleAndTheHandlerBothReadTheRequest(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(504)
		io.Copy(w, r.Body)
	}, Settle(func(_ context.Context, attempt UnknownAttempt) (Verdict, error) {
		body, err := io.ReadAll(attempt.Request.Body)
		if attempt.Number == 1 {
			return NotDone(), err
		}
		return WasDone(Response{201, http.Header{"Location": {"/7"}}, string(body)}), err
	}))
	for _, want := range []int{504, 504, 201} {
		status, body, header := s.ask(t, "/settled", "ann", "k", "30 EUR")
		if status != want || body != "30 EUR" || want == 201 && header.Get("Location") != "/7" {
			t.Fatal(status, body, header)
		}
	}
}

func TestASettledResultThatIsTooLargeCountsAsDone(t *testing.T) {
	t.Parallel()
	client, large := connect(t), WasDone(strings.Repeat("x", resultMax+1))
	client.Once(t.Context(), "settled-large", failing(io.EOF), Scope("work"))
	_, err := client.Once(t.Context(), "settled-large", returning(""), Scope("work"), deciding(large, nil))
	wants(t, err, ErrResultNotRetained)
}

func TestASettledStatusIsTreatedLikeARealOne(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(504) },
		Settle(func(_ context.Context, attempt UnknownAttempt) (Verdict, error) {
			status, err := strconv.Atoi(attempt.Key)
			return WasDone(Response{Status: status}), err
		}))
	for key, statuses := range map[string][]int{"402": {504, 402, 504}, "600": {504, 409, 422}} {
		for i, body := range []string{"visa", "visa", "amex"} {
			status, _, header := s.ask(t, "/settled-status", "ann", key, body)
			retry := header.Get("Idempotency-Retry") + " " + header.Get("Retry-After")
			if status != statuses[i] || status == 409 && retry != "same-key 30" {
				t.Fatal(key, i, status, retry)
			}
		}
	}
}

// restored returns the address of a server that was just restored from a backup.
func restored(t *testing.T) string {
	binary, file, data := os.Getenv("TENURE"), filepath.Join(t.TempDir(), "backup"), filepath.Join(t.TempDir(), "data")
	empty, stop, err := member.Start()
	check(t, err)
	defer stop()
	check(t, exec.Command(binary, "backup", "save", file, "--endpoints", empty).Run())
	check(t, exec.Command(binary, "restore", file, "--data-dir", data, "--name", "n0", "--replace", "--no-hold").Run())
	at := member.Reserve()
	server := exec.CommandContext(t.Context(), binary, "serve", "--data-dir", data, "--name", "n0", "--listen", at)
	check(t, server.Start())
	t.Cleanup(func() { server.Wait() })
	return at
}

func TestAfterARestoreOnlyAVerdictInTimeStartsTheWork(t *testing.T) {
	t.Parallel()
	client := connect(t, restored(t))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for _, settle := range []Settle{deciding(NotDone(), io.EOF), deciding(WasDone(7), nil),
		func(context.Context, UnknownAttempt) (Verdict, error) { panic("no ledger") },
		func(context.Context, UnknownAttempt) (Verdict, error) { cancel(); return NotDone(), nil }} {
		_, err := client.Once(ctx, "lost", failing(io.EOF), Scope("work"), settle, TTL(time.Hour))
		wants(t, err, errUndecided)
		if refusal := refusalOf(err); refusal.kind != "in-flight" || refusal.retryAfter != 5*time.Second {
			t.Fatal(refusal)
		}
	}
	done, err := client.Once(t.Context(), "lost", failing(io.EOF), Scope("work"), Forever,
		Settle(func(_ context.Context, attempt UnknownAttempt) (Verdict, error) { return WasDone(attempt.Reason), nil }))
	if err != nil || done != (Done[string]{Result: "the cluster was restored from a backup"}) {
		t.Fatal(done, err)
	}

	_, err = client.Once(t.Context(), "declined", returning("paid"), Scope("work"), deciding(Failed(errDeclined), nil))
	if failed, _ := err.(*FailedError); failed == nil || failed.Message != errDeclined.Error() {
		t.Fatal(err)
	}
}

func TestOnlyAnOperatorCanDecideThatARequestHasFailed(t *testing.T) {
	t.Parallel()
	refs := make(chan Fields, 1)
	s := openShop(t, func(w http.ResponseWriter, r *http.Request) {
		refs <- r.Context().Value(runContextKey{}).(*keyedRun).attempt.ref
		w.WriteHeader(504)
	}, deciding(Failed(errDeclined), nil))
	wantsStatus := func(want int) {
		t.Helper()
		if status, body, _ := s.ask(t, "/failed", "ann", "k", ""); status != want {
			t.Fatal(status, body)
		}
	}

	wantsStatus(504)
	wantsStatus(409)

	decision := (<-refs).with(Fields{"fail": Fields{"status": 1, "body": "declined"}})
	check(t, connect(t).Change(t.Context(), "idempotency:reconcile", decision, nil))
	wantsStatus(500)
}
