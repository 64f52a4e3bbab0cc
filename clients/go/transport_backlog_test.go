package tenure

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestALostBeginIsUndoneEvenIfItsIDIsForgotten(t *testing.T) {
	t.Parallel()
	direct := connect(t)
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	var requests atomic.Int32
	// This proxy loses the first response, refuses every second request, and replaces all ids.
	forgetful := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		number := requests.Add(1)
		if number%2 == 0 {
			w.Header().Set("Content-Type", mediaProblem)
			w.WriteHeader(http.StatusTooManyRequests)
			io.WriteString(w, `{"code": "QUOTA"}`)
			return
		}
		var body Fields
		var reply json.RawMessage
		json.NewDecoder(r.Body).Decode(&body)
		direct.Change(t.Context(), strings.TrimPrefix(r.URL.Path, "/v1/"), body, &reply)
		if number == 1 {
			leave()
			return
		}
		w.Header().Set("Content-Type", mediaReply)
		w.Write(reply)
	}))
	defer forgetful.Close()
	_, err := connect(t, forgetful.URL).Once(ctx, "forgotten", returning(""), Scope(""), TTL(time.Hour))
	wants(t, err, ErrUnknown)
	eventually(t, "the key is free", func() bool {
		return errors.Is(direct.Read(t.Context(), "idempotency:get", Fields{"key": "forgotten"}, nil), ErrNotFound)
	})
}

func TestALateGrantIsConfirmedBeforeTheWorkStarts(t *testing.T) {
	t.Parallel()
	var isUndone atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, ":begin") { // with a TTL of 0, every grant is late
			w.Header().Set("Content-Type", mediaReply)
			io.WriteString(w, `{"header": {}, "granted": {"attempt": "7", "attempt_ttl_ms": "0"}}`)
			return
		}
		body, _ := io.ReadAll(r.Body)
		isUndone.Store(strings.Contains(string(body), "nothing_ran"))
		w.Header().Set("Content-Type", mediaProblem)
		io.WriteString(w, `{"code": "FENCED"}`)
	}))
	defer server.Close()
	_, err := connect(t, server.URL).Once(t.Context(), "late", failing(errors.New("the work ran")), Scope(""))
	wants(t, err, ErrFenced)
	eventually(t, "the attempt is undone", isUndone.Load)
}

func TestAFullBacklogDropsReports(t *testing.T) {
	t.Parallel()
	client := connect(t)
	client.backlog.size.Store(backlogMax)
	wants(t, client.persist("dropped", func(context.Context) error { return ErrUnavailable }), ErrUnknown)
}
