package docexamples

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"tenure"
	"tenure/internal/member"
)

func TestAFailedMailIsRetriedWithTheSameKey(t *testing.T) {
	ctx, client, _ := start(t)
	keys, hasFailed := make(chan string, 2), false
	send := func(_ context.Context, to, effectKey string) error {
		isFirst := !hasFailed
		hasFailed = true
		keys <- effectKey
		if isFirst {
			return tenure.RetryableAfter(0, errNoReply)
		}
		return nil
	}

	inBackground(t, ctx, func(ctx context.Context) error {
		if _, err := client.Enqueue(ctx, "mails", []byte("ada")); err != nil {
			return err
		}

		handler := func(ctx context.Context, job *tenure.Job) error {
			return send(ctx, string(job.Payload), job.EffectKey)
		}
		return client.Worker("mails", handler).Run(ctx) // until ctx ends
	})

	wantsOneKeyTwice(t, receive(t, ctx, keys), receive(t, ctx, keys))
}

func TestTheHandleReturnsTheResultOfItsJob(t *testing.T) {
	ctx, client, _ := start(t)
	order, payload := "order-48", []byte("lamp")
	checkout := func(_ context.Context, job *tenure.Job) (Receipt, error) { return Receipt{job.Key}, nil }
	example := func() error {
		go client.Worker("checkouts", tenure.Returning(checkout)).Run(ctx)

		handle, err := client.Enqueue(ctx, "checkouts", payload, tenure.IdempotencyKey(order))
		if err != nil {
			return err
		}
		var receipt Receipt
		err = handle.Result(ctx, &receipt, tenure.Wait(time.Minute))

		wantsEqual(t, receipt, Receipt{order})
		return err
	}

	check(t, example())
}

func TestTheTimeLimitIsTheDeadlineOfTheDownload(t *testing.T) {
	ctx, client, _ := start(t)
	deadlines := make(chan time.Time, 1)
	download := func(ctx context.Context, _ string) error {
		deadline, _ := ctx.Deadline()
		deadlines <- deadline
		return nil
	}
	enqueue(t, client, "exports")

	earliest := time.Now().Add(10 * time.Minute)
	inBackground(t, ctx, func(ctx context.Context) error {
		export := func(ctx context.Context, job *tenure.Job) error {
			return download(ctx, string(job.Payload)) // ctx ends after ten minutes
		}
		return client.Worker("exports", export, tenure.JobTimeout(10*time.Minute)).Run(ctx)
	})
	deadline := receive(t, ctx, deadlines)
	latest := time.Now().Add(10 * time.Minute)

	if deadline.Before(earliest) || deadline.After(latest) {
		t.Fatalf("the deadline %v is not between %v and %v", deadline, earliest, latest)
	}
}

// The signal goes to the whole process, so no other test may listen for it.
func TestOnSIGTERMAWorkerFinishesItsJobAndStops(t *testing.T) {
	ctx, client, _ := start(t)
	example := func(ctx context.Context) error {
		checkout := func(handling context.Context, _ *tenure.Job) error {
			err := syscall.Kill(os.Getpid(), syscall.SIGTERM)
			<-ctx.Done() // the lines below have replaced ctx by now
			return errors.Join(err, handling.Err())
		}

		ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
		defer stop()
		return client.Worker("checkouts", checkout, tenure.Grace(2*time.Minute)).Run(ctx)
	}
	job := enqueue(t, client, "checkouts")

	check(t, example(ctx))

	check(t, ctx.Err())
	check(t, job.Result(ctx, nil))
}

func TestAStoredDeclineRestocksEvenAfterACrash(t *testing.T) {
	ctx, client, server := start(t)
	bank, done := provider{errs: []error{ErrDeclined}}, new(effects)
	charge, restock := bank.charge, done.step("restock", "")
	checkout := func(ctx context.Context, job *tenure.Job) (string, error) {
		_, err := tenure.Step(ctx, job, "charge", charge, tenure.Retry, tenure.FailsWith(ErrDeclined))
		if _, declined := errors.AsType[*tenure.FailedError](err); declined {
			_, err = tenure.Step(ctx, job, "restock", restock, tenure.Retry, tenure.RetryFor(7*24*time.Hour))
			return "declined", err
		}
		return "paid", err
	}
	server.CrashStep("restock")
	inBackground(t, ctx, client.Worker("checkouts", tenure.Returning(checkout)).Run)

	declined := resultOf(t, enqueue(t, client, "checkouts"))
	paid := resultOf(t, enqueue(t, client, "checkouts"))

	// The crash repeats the restock, but the stored decline keeps the first charge from repeating.
	wantsEqual(t, []string{declined, paid}, []string{"declined", "paid"})
	wantsEqual(t, done.all(), []string{"restock", "restock"})
}

func TestParallelPayoutsPayEachSellerOnce(t *testing.T) {
	ctx, client, server := start(t)
	sellers := []string{"ada", "bob", "eve"}
	paid, isBusy := make(chan string, 2*len(sellers)), atomic.Bool{}
	isBusy.Store(true)
	pay := func(seller string) func(context.Context, tenure.Attempt) (string, error) {
		return func(context.Context, tenure.Attempt) (string, error) {
			if seller == "bob" && isBusy.Swap(false) {
				return "", errors.New("the bank has not responded")
			}
			paid <- seller
			return "paid", nil
		}
	}
	payOut := func(ctx context.Context, job *tenure.Job) error {
		payAll := func(ctx context.Context, _ tenure.Attempt) (struct{}, error) {
			errs := make(chan error)
			for _, seller := range sellers {
				go func() {
					_, err := client.Once(ctx, job.EffectKey+"-"+seller, pay(seller), tenure.Scope("payout"), tenure.Retry)
					errs <- err
				}()
			}

			var err error
			for range sellers {
				err = errors.Join(err, <-errs)
			}
			return struct{}{}, err
		}
		_, err := tenure.Step(ctx, job, "payouts", payAll, tenure.Retry, tenure.RetryFor(30*24*time.Hour))
		return err
	}
	check(t, client.ConfigureQueue(ctx, "payouts", tenure.Backoff(time.Hour, time.Hour)))
	inBackground(t, ctx, client.Worker("payouts", payOut).Run)

	job := enqueue(t, client, "payouts")
	server.SkipBackoff("payouts")
	check(t, job.Result(ctx, nil, tenure.Forever))

	close(paid)
	var payments []string
	for seller := range paid {
		payments = append(payments, seller)
	}
	slices.Sort(payments)
	wantsEqual(t, payments, sellers)
}

// The placeholders of fulfil. The provider always reports that a payment was cancelled.
var (
	fulfilled    = new(effects)
	startPayment = fulfilled.step("charge", "pi_7")
	ship         = fulfilled.step("ship", "")
)

func cancelOrConfirm(payment string) func(context.Context, tenure.Attempt) (string, error) {
	return fulfilled.step("check "+payment, "cancelled")
}

func fulfil(ctx context.Context, job *tenure.Job) (string, error) {
	payment, err := tenure.Step(ctx, job, "charge", startPayment, tenure.Retry)
	if err != nil {
		return "", err
	}

	status, _, err := tenure.WaitFor[string](ctx, job, "payment", time.Hour)
	if err != nil {
		return "", err // usually, the job is suspended
	}
	if status != "paid" { // no webhook, or one about a failed try
		status, err = tenure.Step(ctx, job, "check", cancelOrConfirm(payment), tenure.Retry)
	}
	if err != nil || status != "paid" {
		return "unpaid", err
	}

	_, err = tenure.Step(ctx, job, "ship", ship)
	return "shipped", err
}

func TestAWebhookShipsTheOrderAndATimeoutAsksTheProvider(t *testing.T) {
	ctx, client, server := start(t)
	*fulfilled = effects{}
	inBackground(t, ctx, client.Worker("orders", tenure.Returning(fulfil)).Run)

	paid := enqueue(t, client, "orders")
	_, err := paid.Send(ctx, "payment", "paid")
	check(t, err)
	wantsEqual(t, resultOf(t, paid), "shipped")

	silent := enqueue(t, client, "orders")
	server.SkipWait("orders", "payment")
	wantsEqual(t, resultOf(t, silent), "unpaid")

	wantsEqual(t, fulfilled.all(), []string{"charge", "ship", "charge", "check pi_7"})
}

// Transfer is the value of a payout's step.
type Transfer struct{ ID string }

func TestACleanupBooksATransferThatWasMade(t *testing.T) {
	done := cleanUpAfterUnknownStep(t, "transfer", tenure.WasDone(Transfer{"tr_7"}))

	wantsEqual(t, done, []string{"book tr_7"})
}

func TestACleanupRefundsATransferThatWasNotMade(t *testing.T) {
	done := cleanUpAfterUnknownStep(t, "transfer", tenure.NotDone())

	wantsEqual(t, done, []string{"refund"})
}

func TestACleanupRefundsAPayoutThatEndedBeforeItsTransfer(t *testing.T) {
	done := cleanUpAfterUnknownStep(t, "notify", tenure.NotDone())

	wantsEqual(t, done, []string{"refund"})
}

// cleanUpAfterUnknownStep returns the effects of the cleanup, given what the bank reports.
func cleanUpAfterUnknownStep(t *testing.T, step string, verdict tenure.Verdict) []string {
	ctx, client, _ := start(t)
	done := new(effects)
	findTransfer := func(context.Context, tenure.UnknownAttempt) (tenure.Verdict, error) { return verdict, nil }
	refund := done.step("refund", "")
	book := func(outcome tenure.StepOutcome[Transfer]) func(context.Context, tenure.Attempt) (string, error) {
		transfer, _ := outcome.Value()
		return done.step("book "+transfer.ID, "")
	}
	inBackground(t, ctx, func(ctx context.Context) error {
		cleanUp := func(ctx context.Context, job *tenure.Job) error {
			job.Ended.Ignore("notify") // a mail needs no undoing
			transfer, err := tenure.OutcomeOf[Transfer](ctx, job, "transfer", findTransfer)
			if err != nil {
				return err
			}
			if transfer.IsDone() {
				_, err = tenure.Step(ctx, job, "book", book(transfer), tenure.Retry, tenure.RetryForever)
			} else {
				_, err = tenure.Step(ctx, job, "refund", refund, tenure.Retry)
			}
			return err
		}

		if err := client.ConfigureQueue(ctx, "payouts", tenure.Cleanup("payout-cleanups")); err != nil {
			return err
		}
		return client.Worker("payout-cleanups", cleanUp).Run(ctx)
	})

	// The example's call of ConfigureQueue creates the queue.
	for client.Read(ctx, "queues:get", tenure.Fields{"name": "payouts"}, nil) != nil {
		check(t, ctx.Err())
	}

	timeOut := func(context.Context, tenure.Attempt) (Transfer, error) { return Transfer{}, errNoReply }
	payOut := func(ctx context.Context, job *tenure.Job) error {
		_, err := tenure.Step(ctx, job, step, timeOut, tenure.Retry)
		return err
	}
	inBackground(t, ctx, client.Worker("payouts", payOut).Run)
	payout := enqueue(t, client, "payouts", tenure.MaxAttempts(1))
	if err := payout.Result(ctx, nil, tenure.Wait(member.Timeout)); !errors.As(err, new(*tenure.JobFailedError)) {
		t.Fatalf("the payout has not failed: %v", err)
	}

	status, err := payout.Status(ctx)
	check(t, err)
	if status.Cleanup == nil {
		t.Fatal("the payout has no cleanup")
	}
	resultOf(t, client.Job(status.Cleanup.ID))
	return done.all()
}
