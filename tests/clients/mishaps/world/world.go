// Package world replaces the package of the Go recipes with calls to the provider.
package world

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"

	"tenure"
)

var ErrDeclined = errors.New("the card was declined")

func Charge(key, _ string) (string, error)  { return call(context.Background(), "charge?"+key) }
func FindCharge(key string) (string, error) { return call(context.Background(), "find?"+key) }
func Report(key, day string) error          { return ChargeIdempotently(context.Background(), key, day) }
func Think()                                { Report("", "") }
func Sales() int                            { return 1 }

// Mail states that a 429 did nothing, which tenure.RetryableIfRefused cannot know.
func Mail(string) error {
	_, err := call(context.Background(), "mail")
	if errors.Is(err, statusError{http.StatusTooManyRequests}) {
		return fmt.Errorf("%w: %w", tenure.ErrRetryable, err)
	}
	return err
}

func ChargeIdempotently(ctx context.Context, key, _ string) error {
	_, err := call(ctx, "charge?"+key)
	return err
}

func Pay(ctx context.Context, key, _ string) (string, error) { return call(ctx, "charge?"+key) }

func IsDeclined(err error) bool { return errors.Is(err, ErrDeclined) }

type statusError struct{ StatusCode int }

func (e statusError) Error() string { return http.StatusText(e.StatusCode) }

func call(ctx context.Context, path string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, "POST", os.Getenv("PROVIDER")+"/"+path, nil)
	if err != nil {
		return "", err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusPaymentRequired {
		return "", ErrDeclined
	}
	if response.StatusCode != http.StatusOK {
		return "", statusError{response.StatusCode}
	}
	body, err := io.ReadAll(response.Body)
	return string(body), err
}
