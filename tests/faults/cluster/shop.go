package main

// The routes of the payments proof, and its application in Go. Shops and workers are child
// processes of this program, so that they can be killed. They use only the public calls of the Go
// client, and set no lease, limit or pause.
//
// Nothing here prevents a second charge by itself: a handler never asks whether a payment has been
// made, and no unique constraint covers its rows in the ledger.

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	_ "github.com/lib/pq"

	"tenure"
)

const (
	roleVariable = "PAYMENTS_ROLE" // makes this program a "shop", a "worker" or a "control-worker"

	connections   = 5 // of each process to each database
	chargeTimeout = 2 * time.Second
	settleAge     = chargeExpiry + time.Second

	shopSchema = `create table ledger (payment int, receipt text, control_key int unique);
		create table orders (payment int primary key, receipt text, token bigint)`

	gateSettings = `upstream = "%[1]s"
[[route]]
match = "POST /pay/1"
settle = "%[1]s/settle"
[[route]]
match = "POST /pay/4"
on_unknown = "retry"
`
)

// entry is what a route does with a customer's request.
type entry int

const (
	viaMiddleware entry = iota
	viaGate
	viaOnceInJob
	viaJob
	viaCheckout
	viaTable
	viaNothing
)

// route is one way to pay.
type route struct {
	name     string
	provider providerKind
	entry    entry
	server   string // the processes that customers call; for a recipe, also its namespace
}

var routes = []route{
	{"middleware, settle hook", withLookups, viaMiddleware, "shop"},
	{"gate, settle hook", withLookups, viaGate, "gate"},
	{"queue, once with a settle hook", withLookups, viaOnceInJob, "shop"},
	{"middleware, retry", withKeys, viaMiddleware, "shop"},
	{"gate, retry", withKeys, viaGate, "gate"},
	{"queue, once with retry", withKeys, viaOnceInJob, "shop"},
	{"queue, job key", withKeys, viaJob, "shop"},
	{"checkout recipe, Python", withKeys, viaCheckout, "python"},
	{"checkout recipe, Node", withKeys, viaCheckout, "node"},
	{"middleware", withNeither, viaMiddleware, "shop"},

	{"control: payments table", withLookups, viaTable, "shop"},
	{"control: payments table", withKeys, viaTable, "shop"},
	{"control: checkout", withKeys, viaCheckout, "shop"},
	{"control: payments table", withNeither, viaTable, "shop"},
	{"no protection", withNeither, viaNothing, "shop"},
}

const tenureRoutes = 10 // the first routes use Tenure

// Payments take the routes in turn, so these also accept the index of a route.
func routeOf(payment int) route   { return routes[payment%len(routes)] }
func usesTenure(payment int) bool { return payment%len(routes) < tenureRoutes }

func (r route) writesOrder() bool { return r.entry == viaOnceInJob || r.entry == viaJob }

// shop is the state of a shop or a worker.
type shop struct {
	client        *tenure.Client
	db, controlDB *sql.DB
	http          *http.Client
}

func newHTTPClient(timeout time.Duration) *http.Client {
	return &http.Client{Timeout: timeout, Transport: &http.Transport{MaxIdleConnsPerHost: 1000}}
}

func openDatabase(url string) *sql.DB {
	db, err := sql.Open("postgres", url)
	if err != nil {
		panic(err) // Open only parses the URL
	}
	db.SetMaxOpenConns(connections)
	db.SetMaxIdleConns(connections)
	return db
}

func expiry() string { return fmt.Sprint(time.Now().Add(chargeExpiry).UnixMilli()) }

// runRole returns after SIGTERM, when the running work has ended.
func runRole(role string) (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	s := &shop{http: newHTTPClient(chargeTimeout)}
	s.db, s.controlDB = openDatabase(os.Getenv("DATABASE_URL")), openDatabase(os.Getenv("CONTROL_URL"))
	if role == "control-worker" {
		s.runControlWorker(ctx)
		return nil
	}
	if s.client, err = tenure.New(tenure.Options{}); err != nil {
		return err
	}
	if role == "worker" {
		return s.client.Worker("payments", s.work).Run(ctx)
	}
	server, failure := &http.Server{Addr: os.Args[1], Handler: tenure.WrapServer(s.handler())}, make(chan error)
	go func() { failure <- server.ListenAndServe() }()
	select {
	case err := <-failure:
		return err
	case <-ctx.Done():
		return server.Shutdown(context.Background())
	}
}

func (s *shop) callProvider(call string, payment int, key, expires string) (string, error) {
	query := url.Values{"payment": {fmt.Sprint(payment)}, "key": {key}, "expires": {expires}}
	response, err := s.http.Post(os.Getenv("PROVIDER")+call+"?"+query.Encode(), "", nil)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode == http.StatusGone {
		return "", fmt.Errorf("%w: %s", tenure.ErrRetryable, body)
	}
	return string(body), err
}

func (s *shop) charge(payment int, key, expires string) (string, error) {
	receipt, err := s.callProvider("/charge", payment, key, expires)
	if err != nil {
		return "", err
	}
	return receipt, s.book(payment, receipt)
}

func (s *shop) book(payment int, receipt string) error {
	statement := "insert into ledger select $1::int, $2 where tenure_once('ledger/' || $1)"
	if !usesTenure(payment) {
		statement = "insert into ledger values ($1, $2, $1) on conflict do nothing"
	}
	_, err := s.db.Exec(statement, payment, receipt)
	return err
}

// findCharge books the charge with a key, and returns its receipt, or "" if there is none yet.
func (s *shop) findCharge(payment int, key string) (string, error) {
	receipt, err := s.callProvider("/lookup", payment, key, "")
	if err != nil || receipt == "" {
		return "", err
	}
	return receipt, s.book(payment, receipt)
}

func (s *shop) settle(payment int, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
	receipt, err := s.findCharge(payment, attempt.EffectKey)
	switch {
	case err != nil || receipt == "" && attempt.Age < settleAge:
		return tenure.Undecided(), err
	case receipt == "":
		return tenure.NotDone(), nil
	case attempt.Request != nil:
		return tenure.WasDone(tenure.Response{Body: receipt}), nil
	}
	return tenure.WasDone(receipt), nil
}

var (
	errPending      = errors.New("pending")
	errUnknownOrder = errors.New("unknown order")
	errNeedsPerson  = errors.New("contact us")
)

// endpoint returns a receipt, or an error that decides the status of the response.
type endpoint func(header http.Header, r *http.Request) (string, error)

func (e endpoint) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := e(w.Header(), r)
	status := http.StatusBadGateway
	switch {
	case err == nil:
		fmt.Fprint(w, body)
		return
	case err == errPending:
		status = http.StatusAccepted
		w.Header().Set("Retry-After", "1")
	case err == errUnknownOrder:
		status = http.StatusNotFound
	case errors.Is(err, errNeedsPerson):
		w.Header().Set("Idempotency-Retry", "ask")
	case errors.Is(err, tenure.ErrRetryable):
		w.Header().Set("Idempotency-Outcome", "retryable")
	}
	http.Error(w, err.Error(), status)
}

func (s *shop) handler() http.Handler {
	pay := endpoint(func(_ http.Header, r *http.Request) (string, error) {
		key := cmp.Or(r.Header.Get("Tenure-Key"), tenure.EffectKey(r.Context()))
		return s.charge(number(r, "payment"), key, r.Header.Get("X-Expires"))
	})
	caller := func(r *http.Request) string { return r.Header.Get("Authorization") }
	onUnknown := map[providerKind][]tenure.IdempotentOption{
		withKeys: {tenure.Retry},
		withLookups: {tenure.Settle(func(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
			return s.settle(number(attempt.Request, "payment"), attempt)
		})},
	}
	mux := http.NewServeMux()
	for index, route := range routes {
		switch path := fmt.Sprint("/pay/", index); {
		case route.entry == viaMiddleware:
			mux.Handle(path, s.client.Idempotent(caller, append(onUnknown[route.provider], tenure.Service("shop"))...)(pay))
		case route.entry == viaGate || route.entry == viaNothing:
			mux.Handle(path, pay)
		case route.writesOrder():
			mux.Handle(path, endpoint(s.order))
		case route.entry == viaTable:
			mux.Handle(path, endpoint(s.controlPay))
		case !usesTenure(index):
			mux.Handle(path, endpoint(s.controlOrder))
		}
	}
	mux.Handle("POST /settle", endpoint(s.settleForGate))
	return mux
}

func (s *shop) settleForGate(_ http.Header, r *http.Request) (string, error) {
	var attempt struct {
		Query     string
		EffectKey string `json:"effect_key"`
		Age       int64  `json:"age_ms"`
	}
	if err := json.NewDecoder(r.Body).Decode(&attempt); err != nil {
		return "", err
	}
	query, _ := url.ParseQuery(attempt.Query)
	payment, _ := strconv.Atoi(query.Get("payment"))
	receipt, err := s.findCharge(payment, attempt.EffectKey)
	switch {
	case receipt != "":
		return fmt.Sprintf(`{"decision": "complete", "status": 200, "body": %q}`, receipt), err
	case attempt.Age < settleAge.Milliseconds():
		return "", errors.New("the charge may still be under way")
	}
	return `{"decision": "release"}`, err
}

// order adds a job for a POST, and returns the receipt once the job is done.
func (s *shop) order(header http.Header, r *http.Request) (receipt string, err error) {
	payment := r.URL.Query().Get("payment")
	if r.Method == "POST" {
		job, err := s.client.Enqueue(r.Context(), "payments", []byte(payment), tenure.IdempotencyKey(payment))
		if err != nil {
			return "", err
		}
		header.Set("Job", job.ID)
	}
	switch err = s.client.JobByKey("payments", payment).Result(r.Context(), nil); {
	case errors.Is(err, tenure.ErrInFlight):
		err = errPending
	case errors.Is(err, tenure.ErrNotFound):
		err = errUnknownOrder
	case errors.As(err, new(*tenure.JobFailedError)):
		err = errors.Join(errNeedsPerson, err)
	case err == nil || errors.Is(err, tenure.ErrResultNotRetained):
		err = s.db.QueryRow("select receipt from orders where payment = $1", payment).Scan(&receipt)
	}
	return receipt, err
}

// work charges a job, and writes the outcome into its order. A failed attempt writes an empty
// receipt, so only the fence keeps a stale worker from erasing the receipt of its successor. It
// keeps the receipt of a predecessor, whose late ack may make this attempt the last one.
func (s *shop) work(ctx context.Context, job *tenure.Job) error {
	// An attempt must not begin before its expiry is fixed, or its age would prove nothing.
	expires := expiry()
	payment, _ := strconv.Atoi(string(job.Payload))
	var receipt string
	var failure error
	if route := routeOf(payment); route.entry == viaJob {
		receipt, failure = s.charge(payment, job.EffectKey, expires)
	} else {
		var onUnknown tenure.OnceOption = tenure.Retry
		if route.provider == withLookups {
			onUnknown = tenure.Settle(func(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
				return s.settle(payment, attempt)
			})
		}
		charge := func(_ context.Context, attempt tenure.Attempt) (string, error) {
			return s.charge(payment, attempt.EffectKey, expires)
		}
		done, err := s.client.Once(ctx, tenure.Effect{"charge": string(job.Payload)}, charge, tenure.Scope("charge"), onUnknown)
		receipt, failure = done.Result, err
	}
	if failure != nil {
		receipt = ""
	}
	_, err := s.db.Exec(`insert into orders select $1::int, $2, $3::bigint
		where tenure_fence('orders/' || $1, $3, issuer => $4) = $3
		on conflict (payment) do update set receipt = excluded.receipt, token = $3
		where excluded.receipt <> '' or orders.token > $3`, payment, receipt, job.Token, os.Getenv("ISSUER"))
	return cmp.Or(failure, err)
}
