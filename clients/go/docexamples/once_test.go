package docexamples

import (
	"context"
	"errors"
	"fmt"
	"net/smtp"
	"testing"
	"time"

	"tenure"
	"tenure/internal/member"
	"tenure/tenuretest"
)

func TestOnceRepeatsAnUnknownOutcomeWithTheSameKeyAndThenReplays(t *testing.T) {
	ctx, client, _ := start(t)
	bank := provider{errs: []error{errNoReply}}
	pay := bank.pay
	example := func() error {
		charge := func(ctx context.Context, attempt tenure.Attempt) (Receipt, error) {
			return pay(ctx, "48", attempt.EffectKey)
		}
		done, err := tenure.OnceJSON(ctx, client, "order-48", charge, tenure.Scope("charge"), tenure.Retry)
		if err != nil {
			return err
		}
		fmt.Println(done.Result)

		wantsEqual(t, done.Result, Receipt{"ch_7"})
		return nil
	}

	wantsError(t, example(), errNoReply)
	check(t, example())
	check(t, example())

	wantsOneKeyTwice(t, bank.keys...)
}

func TestADeclaredFailureIsStored(t *testing.T) {
	ctx, client, _ := start(t)
	bank := provider{errs: []error{ErrDeclined}}
	charge := bank.charge
	example := func() error {
		_, err := tenure.OnceJSON(ctx, client, "order-48", charge, tenure.Scope("charge"), tenure.Retry, tenure.FailsWith(ErrDeclined))
		if failure, ok := errors.AsType[*tenure.FailedError](err); ok {
			fmt.Println("declined:", failure.Message)
			return nil
		}
		return err
	}

	check(t, example())
	check(t, example())

	wantsEqual(t, len(bank.keys), 1)
}

func TestARefusedMailLetsTheNextCallRun(t *testing.T) {
	ctx, client, _ := start(t)
	server, auth := member.Reserve(), smtp.Auth(nil)
	from, to, welcome := "shop@example.org", []string{"ada@example.org"}, []byte("Welcome")
	example := func() error {
		send := func(ctx context.Context, _ tenure.Attempt) (string, error) {
			return "", tenure.RetryableIfRefused(tenure.SendMail(ctx, server, auth, from, to, welcome))
		}
		_, err := client.Once(ctx, "welcome-ada", send, tenure.Scope("mail"))
		return err
	}

	wantsError(t, example(), tenure.ErrRetryable)
	next, err := client.Once(ctx, "welcome-ada", new(effects).step("mail", ""), tenure.Scope("mail"))

	check(t, err)
	wantsEqual(t, next.Ran, true)
}

func TestSettleWaitsForTheReceiptAndNeverChargesAgain(t *testing.T) {
	ctx, client, _ := start(t)
	bank := provider{errs: []error{errNoReply}}
	charge, hasArrived := bank.charge, false
	findReceipt := func(_ context.Context, effectKey string) (Receipt, bool, error) {
		return Receipt{"ch_found"}, hasArrived && effectKey == bank.keys[0], nil
	}
	example := func() error {
		findOut := func(ctx context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
			receipt, found, err := findReceipt(ctx, attempt.EffectKey)
			if found {
				return tenure.WasDone(receipt), nil
			}
			if err != nil || attempt.Age < 2*time.Minute {
				return tenure.Undecided(), err
			}
			return tenure.NotDone(), nil
		}
		_, err := tenure.OnceJSON(ctx, client, "order-48", charge, tenure.Scope("charge"), tenure.Settle(findOut))
		return err
	}

	wantsError(t, example(), errNoReply)
	wantsError(t, example(), tenure.ErrNeedsReconcile)
	hasArrived = true
	check(t, example())

	stored, err := tenure.OnceJSON(ctx, client, "order-48", charge, tenure.Scope("charge"))
	check(t, err)
	wantsEqual(t, stored.Result, Receipt{"ch_found"})
	wantsEqual(t, len(bank.keys), 1)
}

func TestCharge(t *testing.T) {
	server := tenuretest.Start(t) // import "tenure/tenuretest"
	charge(server.Client, "order-7")
}

// charge is the program that the README tests. It panics unless the server is up and empty.
func charge(client *tenure.Client, order string) {
	done, err := tenure.OnceJSON(context.Background(), client, order, new(provider).charge, tenure.Scope("charge"))
	if err != nil || !done.Ran {
		panic(fmt.Sprint("the order was not charged: ", err))
	}
}
