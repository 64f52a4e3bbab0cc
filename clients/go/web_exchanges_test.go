package tenure

// These tests run the sections `exchanges` and `marks` of the examples for all clients.

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"
)

type exchangeSettings struct {
	RandomKeys string `json:"random_keys"`
	OnUnknown  string `json:"on_unknown"`
	IgnoreKey  bool   `json:"ignore_key"`
	Settle     bool
}

type exchangeRequest struct {
	Path, Body, Caller, Tenant string
	Headers                    map[string]string
	Status                     int
	ResponseHeaders            map[string]string `json:"response_headers"`
	Gets                       oneOrMany
	Says, Logs, Operator       string
}

type oneOrMany []string

func (o *oneOrMany) UnmarshalJSON(text []byte) error {
	if text[0] != '[' {
		text = []byte("[" + string(text) + "]")
	}
	return json.Unmarshal(text, (*[]string)(o))
}

var goNames = strings.NewReplacer("random_keys", "RandomKeys", "ignore_key", "IgnoreKey")

// exchangeService is the middleware around a handler that responds as each example says.
type exchangeService struct {
	client  *Client
	protect layer
	log     strings.Builder
}

func newExchangeService(t *testing.T, settings exchangeSettings) *exchangeService {
	options := []IdempotentOption{Service(t.Name())}
	if settings.RandomKeys != "" {
		options = append(options, RandomKeys(regexp.MustCompile(settings.RandomKeys)))
	}
	if settings.OnUnknown != "" {
		options = append(options, OnUnknown(strings.ToUpper(settings.OnUnknown)))
	}
	if settings.IgnoreKey {
		options = append(options, IgnoreKey(func(*http.Request) bool { return true }))
	}
	if settings.Settle {
		options = append(options, Settle(func(context.Context, UnknownAttempt) (Verdict, error) {
			return WasDone(Response{Body: "settled"}), nil
		}))
	}

	s := &exchangeService{client: connect(t)}
	s.client.log = slog.New(slog.NewTextHandler(&s.log, nil))
	s.protect = s.client.Idempotent(func(r *http.Request) string { return r.Header.Get("X-User") }, options...)
	return s
}

// send returns what a request gets, in the words of the examples, and the detail of its problem.
func (s *exchangeService) send(t *testing.T, key string, given exchangeRequest) (gets, detail string) {
	url := "http://" + cmp.Or(given.Tenant, "shop") + ".example" + cmp.Or(given.Path, "/orders")
	request := httptest.NewRequest("POST", url, strings.NewReader(cmp.Or(given.Body, "{}")))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("X-User", cmp.Or(given.Caller, "ann"))
	if key != "" {
		request.Header.Set("Idempotency-Key", key)
	}
	for name, value := range given.Headers {
		request.Header.Set(name, value)
	}

	got, hasRun := httptest.NewRecorder(), false
	s.protect(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		hasRun = true
		for name, value := range given.ResponseHeaders {
			w.Header().Set(name, value)
		}
		w.WriteHeader(cmp.Or(given.Status, 201))
		io.WriteString(w, "handled")
	})).ServeHTTP(got, request)

	switch {
	case hasRun:
		return "runs", ""
	case got.Body.String() == "settled":
		return "settled", ""
	case got.Header().Get("Idempotent-Replayed") == "true":
		return "replay", ""
	}
	return readProblem(t, got)
}

// readProblem returns the short type and the detail of a problem, and checks its other parts.
func readProblem(t *testing.T, got *httptest.ResponseRecorder) (kind, detail string) {
	var problem struct {
		Type, Detail string
		Error        struct{ Type, Code, Message string }
	}
	check(t, json.Unmarshal(got.Body.Bytes(), &problem))
	kind = strings.TrimPrefix(problem.Type, "urn:tenure:idempotency:")

	errorType := "idempotency_error"
	if got.Code >= 500 {
		errorType = "api_error"
	}
	if problem.Error.Type != errorType || problem.Error.Code != kind || problem.Error.Message != problem.Detail {
		t.Errorf("the member `error` does not fit: %s", got.Body)
	}
	status, mustAsk := map[string]int{"caller-unsure": 409, "mismatch": 422}[kind]
	if mustAsk && (got.Code != status || got.Header().Get("Idempotency-Retry") != "ask") {
		t.Errorf("%s has the status %d and the headers %v", kind, got.Code, got.Header())
	}
	return kind, problem.Detail
}

func exchangeRecord(t *testing.T, key string, given exchangeRequest) Fields {
	scope := scopeOf(t.Name(), cmp.Or(given.Caller, "ann"), "POST", cmp.Or(given.Path, "/orders"))
	return Fields{"scope": scope, "key": key}
}

func TestExchangesAreThoseOfAllClients(t *testing.T) {
	t.Parallel()
	var shared struct {
		Exchanges []struct {
			Description, Key string
			Settings         exchangeSettings
			Requests         []exchangeRequest
		}
	}
	readExamples(t, &shared)
	decisions := map[string]Fields{"complete": {"complete": Fields{"status": 200}}, "release": {"release": true}}

	for _, exchange := range shared.Exchanges {
		t.Run(exchange.Description, func(t *testing.T) {
			s := newExchangeService(t, exchange.Settings)
			for at, given := range exchange.Requests {
				gets, detail := s.send(t, exchange.Key, given)

				if !slices.Contains(given.Gets, gets) || !strings.Contains(detail, goNames.Replace(given.Says)) {
					t.Fatalf("request %d gets %s, not %v: %s", at, gets, given.Gets, detail)
				}
				if !strings.Contains(s.log.String(), goNames.Replace(given.Logs)) {
					t.Fatalf("after request %d, the log lacks %q: %s", at, given.Logs, &s.log)
				}

				if given.Operator != "" {
					decision := exchangeRecord(t, exchange.Key, given).with(decisions[given.Operator])
					check(t, s.client.Change(t.Context(), "idempotency:reconcile", decision, nil))
				}
			}
		})
	}
}

func TestMarksAreThoseOfAllClients(t *testing.T) {
	t.Parallel()
	var shared struct {
		Marks []struct {
			Owner, Marks string
			Headers      map[string]string
		}
	}
	readExamples(t, &shared)

	for _, example := range shared.Marks {
		t.Run(example.Marks, func(t *testing.T) {
			s, key := newExchangeService(t, exchangeSettings{}), randomKey
			// The marks must fit even after a path that would fill the note.
			given := exchangeRequest{Path: "/" + strings.Repeat("x", noteMax), Headers: example.Headers}
			if example.Owner != "" {
				key = "invoice-1001"
				given.Tenant = strings.TrimSuffix(strings.TrimPrefix(example.Owner, "host="), ".example")
			}

			s.send(t, key, given)

			var reply struct{ Record struct{ Note string } }
			check(t, s.client.Read(t.Context(), "idempotency:get", exchangeRecord(t, key, given), &reply))
			if !strings.HasSuffix(reply.Record.Note, "x "+example.Marks) {
				t.Fatal(reply.Record.Note)
			}
		})
	}
}

func TestEachHintIsLoggedOnceAndForALimitedNumberOfRoutes(t *testing.T) {
	t.Parallel()
	s := newExchangeService(t, exchangeSettings{})

	for _, path := range []string{"/a", "/a", "/a", "/b", "/b"} {
		s.send(t, randomKey, exchangeRequest{Path: path, Status: 422})
	}
	s.send(t, "renewal-2027-01-05", exchangeRequest{Caller: "guest"})
	s.send(t, "renewal-2027-01-06", exchangeRequest{Caller: "guest"})
	full := hints{routes: map[string]bool{}}
	for range 2 * hintedRoutesMax {
		full.isNewRoute(unique())
	}

	log := s.log.String()
	if strings.Count(log, outcomeHeader) != 2 || strings.Count(log, "RandomKeys") != 1 {
		t.Error(log)
	}
	if len(full.routes) != hintedRoutesMax {
		t.Error(len(full.routes))
	}
}
