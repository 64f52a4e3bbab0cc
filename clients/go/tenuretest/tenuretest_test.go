package tenuretest

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"tenure"
	"tenure/internal/devserver"
	"tenure/internal/member"
)

// early is a client created before any test, with the developer's settings.
var early *tenure.Client

func clientOf(endpoint string) *tenure.Client {
	client, _ := tenure.New(tenure.Options{Endpoints: []string{endpoint}, Timeout: member.Timeout})
	return client
}

func TestMain(m *testing.M) {
	if endpoint := os.Getenv("CHILD_COUNTS_AT"); endpoint != "" {
		clientOf(endpoint).Counter("calls").Add(context.Background(), 1)
		return
	}
	os.Setenv("TENURE_BINARY", cmp.Or(os.Getenv("TENURE"), os.Getenv("TENURE_BINARY")))
	os.Setenv("TENURE_ENDPOINTS", "https://production.invalid:2379")
	os.Setenv("TENURE_USER", "root")
	os.Setenv("TENURE_PASSWORD", "secret")
	os.Setenv("TENURE_NAMESPACE", "shop")
	early, _ = tenure.New(tenure.Options{})
	os.Setenv("TENURE_CACERT", "/missing.pem")
	os.Setenv("TENURE_DATA_DIR", "/dev/null/production")
	os.Exit(m.Run())
}

func TestEachTestHasAnEmptyServerThatIsTheDefault(t *testing.T) {
	for range 2 {
		var endpoint string
		t.Run("test", func(t *testing.T) {
			s := Start(t)
			endpoint = s.Endpoint
			fresh, err := tenure.New(tenure.Options{})
			s.check(err)
			for i, client := range []*tenure.Client{early, fresh, s.Client} {
				if count, err := client.Counter("calls").Add(t.Context(), 1); count != int64(i+1) {
					t.Fatal(i, count, err)
				}
			}
			settings, err := tenure.FollowSettings(t.Context(), early, "limits", "")
			s.check(err)
			changes := settings.Changes(t.Context())
			<-changes
			s.check(s.Client.Change(t.Context(), "configs:publish", tenure.Fields{"key": "limits", "content": "7"}, nil))
			if value := <-changes; value != "7" {
				t.Fatal("the settings are", value)
			}
			s.check(exec.Command(os.Getenv("TENURE_BINARY"), "put", "child", "1").Run())
			_, err = s.Client.Get(t.Context(), "child")
			s.check(err)
		})
		if conn, err := net.Dial("tcp", endpoint); err == nil {
			conn.Close()
			t.Error("the server still runs")
		}
		if !strings.Contains(os.Getenv("TENURE_ENDPOINTS"), "production") || os.Getenv("TENURE_USER") != "root" {
			t.Error("the environment was not restored")
		}
	}
}

func TestParallelTestsHaveTheirOwnServersAndNoDefault(t *testing.T) {
	for range 3 {
		t.Run("test", func(t *testing.T) {
			t.Parallel()
			if count, err := Start(t).Client.Counter("calls").Add(t.Context(), 1); count != 1 {
				t.Error(count, err)
			}
			_, err := early.Put(t.Context(), "key", "value")
			if !errors.Is(err, tenure.ErrInvalid) || strings.Contains(os.Getenv("TENURE_ENDPOINTS"), "production") {
				t.Error(err, os.Getenv("TENURE_ENDPOINTS"))
			}
		})
	}
}

func TestTheAttemptOfARequestCanBeExpired(t *testing.T) {
	s, retry := Start(t), httptest.NewRecorder()
	var pay http.Handler
	send := func(w http.ResponseWriter) {
		r := httptest.NewRequest("POST", "/pay", nil)
		r.Header.Set("Idempotency-Key", "order-7")
		pay.ServeHTTP(w, r)
	}
	pay = early.Idempotent(func(*http.Request) string { return "ann" }, tenure.Service("shop"))(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		s.ExpireAttempt("order-7")
		send(retry)
	}))
	if send(httptest.NewRecorder()); !strings.Contains(retry.Body.String(), "needs-reconcile") {
		t.Fatal(retry.Body)
	}
}

func TestAClientReachesAnotherServerOnlyIfThatIsAllowed(t *testing.T) {
	production, stop, err := member.Start()
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	t.Setenv("TENURE_CACERT", "")
	t.Setenv("TENURE_USER", "")
	t.Setenv("TENURE_NAMESPACE", "")
	t.Setenv("CHILD_COUNTS_AT", production)
	before := clientOf(production)
	t.Run("test", func(t *testing.T) {
		s := Start(t)
		s.check(exec.Command(os.Args[0]).Run())
		for i, client := range []*tenure.Client{s.Client, before, clientOf(production)} {
			if count, err := client.Counter("calls").Add(t.Context(), 1); count != int64(i+2) {
				t.Error(i, count, err)
			}
		}
		s.Allow("http://" + production)
		if count, err := before.Counter("calls").Add(t.Context(), 1); count != 1 {
			t.Error(count, err)
		}
	})
	if _, err := before.Counter("calls").Add(t.Context(), 1); !errors.Is(err, tenure.ErrInvalid) {
		t.Error("a call that outlives its test:", err)
	}
}

func TestAnExpiredAttemptIsSkipped(t *testing.T) {
	s := Start(t)
	options := []tenure.OnceOption{tenure.Scope("mail"), tenure.Skip, tenure.Fingerprint(30)}
	work := func(context.Context, tenure.Attempt) (string, error) {
		s.ExpireAttempt("mail-7")
		return "sent", nil
	}
	s.Client.Once(t.Context(), "mail-7", work, options...)
	if done, err := s.Client.Once(t.Context(), "mail-7", work, options...); !done.Unconfirmed {
		t.Fatal(done, err)
	}
}

func TestAKeyIsExpiredOnlyInTheGivenScope(t *testing.T) {
	s := Start(t)
	key := "order=48,amount=30"
	refund := func(context.Context, tenure.Attempt) (string, error) {
		s.ExpireAttempt(key, "refund")
		return "", errors.New("the process has died")
	}
	charge := func(ctx context.Context, _ tenure.Attempt) (string, error) {
		s.Client.Once(ctx, key, refund, tenure.Scope("refund"))

		var list struct{ Records []record }
		s.check(s.Client.Read(ctx, "idempotency", tenure.Fields{"all_scopes": true, "state": "running"}, &list))
		if len(list.Records) != 1 || list.Records[0].Scope != "charge" {
			t.Errorf("these attempts are running: %v", list.Records)
		}
		return "paid", nil
	}

	_, err := s.Client.Once(t.Context(), key, charge, tenure.Scope("charge"))

	s.check(err)
}

func TestAStepThatIsCrashedOrExpiredIsSkipped(t *testing.T) {
	s := Start(t)
	s.check(s.Client.ConfigureQueue(t.Context(), "mails", tenure.Backoff(time.Hour, time.Hour)))
	handle := func(ctx context.Context, job *tenure.Job) (string, error) {
		name := string(job.Payload)
		return tenure.Step(ctx, job, name, func(context.Context, tenure.Attempt) (string, error) {
			if name == "expired" {
				s.ExpireAttempt(name)
			}
			return "sent", nil
		}, tenure.Skip, tenure.TTL(time.Hour))
	}
	go s.Client.Worker("mails", tenure.Returning(handle)).Run(t.Context())

	s.CrashStep("crashed")
	for _, name := range []string{"crashed", "expired"} {
		job, err := s.Client.Enqueue(t.Context(), "mails", []byte(name))
		s.check(err)
		if name == "expired" {
			s.SkipBackoff("mails")
		}

		var result string
		s.check(job.Result(t.Context(), &result, tenure.Wait(member.Timeout)))
		if result != "" {
			t.Errorf("the %s step has stored %q", name, result)
		}
	}
}

func TestSkipWaitEndsASleepAndTimesOutAWait(t *testing.T) {
	s := Start(t)
	handle := func(ctx context.Context, job *tenure.Job) (bool, error) {
		if err := tenure.Sleep(ctx, job, "pause", time.Hour); err != nil {
			return false, err
		}
		_, isPaid, err := tenure.WaitFor[bool](ctx, job, "paid", time.Hour)
		return isPaid, err
	}
	go s.Client.Worker("invoices", tenure.Returning(handle)).Run(t.Context())
	job, err := s.Client.Enqueue(t.Context(), "invoices", nil)
	s.check(err)

	s.SkipWait("invoices", "pause")
	s.SkipWait("invoices", "paid")

	isPaid := true
	s.check(job.Result(t.Context(), &isPaid, tenure.Wait(member.Timeout)))
	if isPaid {
		t.Error("the wait has not timed out")
	}
}

type failureRecorder struct {
	testing.TB
	hasFailed bool
}

func (r *failureRecorder) Errorf(string, ...any) { r.hasFailed = true }

func TestACrashThatNeverHappensFailsTheTest(t *testing.T) {
	recorder := new(failureRecorder)
	t.Run("mistyped", func(t *testing.T) {
		recorder.TB = t
		server := &Server{t: recorder}
		server.CrashStep("chrage")
	})
	if !recorder.hasFailed {
		t.Fatal("the test has passed")
	}
}

// errorRecorder is a test that records its errors, instead of failing.
type errorRecorder struct {
	testing.TB
	errors []any
}

func (r *errorRecorder) Error(message ...any) { r.errors = append(r.errors, message...) }

// The client calls Fail for work that is stuck in RunAsLeader, which takes 30 s.
func TestAClientCanFailTheTestOfItsServer(t *testing.T) {
	own, other := &errorRecorder{TB: t}, &errorRecorder{TB: t}
	server := Start(own)
	Start(other)

	devserver.Default.Load().Fail(server.Endpoint, "stuck")

	if len(own.errors) != 1 || len(other.errors) != 0 {
		t.Fatal(own.errors, other.errors)
	}
}
