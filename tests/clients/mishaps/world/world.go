// Package world replaces the package of the Go recipes with calls to the provider.
package world

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"

	"tenure"
)

var ErrDeclined = errors.New("the card was declined")

func Charge(key, order string) (string, error) { return Pay(context.Background(), key, order) }

func Pay(ctx context.Context, key, order string) (string, error) {
	return Call(ctx, "charge", order, key)
}

func IsDeclined(err error) bool { return errors.Is(err, ErrDeclined) }

func FindCharge(key string) (string, error) {
	found, err := request(context.Background(), "GET", "find?key="+key, nil)
	if len(found.Data) == 0 {
		return "", err
	}
	return found.Data[0].ID, nil
}

func Report(key, day string) error {
	_, err := Call(context.Background(), "report", day, key)
	return err
}

func Think() { Call(context.Background(), "think", "", "") }

// Sales differs in each process, so that a stale write shows.
func Sales() int { return os.Getpid() }

// Mail states that a 429 did nothing, which tenure.RetryableIfRefused cannot know.
func Mail(to string) error {
	_, err := Call(context.Background(), "mail", to, "")
	if errors.Is(err, statusError{http.StatusTooManyRequests}) {
		return fmt.Errorf("%w: %w", tenure.ErrRetryable, err)
	}
	return err
}

// Call has an effect at the provider, and returns its id.
func Call(ctx context.Context, action, item, key string) (string, error) {
	body, _ := json.Marshal(map[string]string{"item": item, "key": key})
	effect, err := request(ctx, "POST", action, bytes.NewReader(body))
	return effect.ID, err
}

type statusError struct{ StatusCode int }

func (e statusError) Error() string { return http.StatusText(e.StatusCode) }

type object struct {
	ID   string
	Data []object
}

func request(ctx context.Context, method, path string, body io.Reader) (result object, _ error) {
	timeout, err := time.ParseDuration(os.Getenv("PROVIDER_TIMEOUT") + "s")
	if err != nil {
		return result, err
	}
	message, err := http.NewRequestWithContext(ctx, method, os.Getenv("PROVIDER")+"/"+path, body)
	if err != nil {
		return result, err
	}
	message.Header.Set("Content-Type", "application/json")

	response, err := (&http.Client{Timeout: timeout}).Do(message)
	if err != nil {
		return result, err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusPaymentRequired {
		return result, ErrDeclined
	}
	if response.StatusCode >= 300 {
		return result, statusError{response.StatusCode}
	}
	err = json.NewDecoder(response.Body).Decode(&result)
	return result, err
}
