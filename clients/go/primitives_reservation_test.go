package tenure

import (
	"context"
	"log/slog"
	"strings"
	"testing"
)

// logLines passes each line of a log to a channel.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func TestOnlyAnUndecidedHoldIsLoggedWhenItsWorkEnds(t *testing.T) {
	t.Parallel()
	client, pool, log := connect(t), unique(), make(logLines, 10)
	client.log = slog.New(slog.NewTextHandler(log, nil))
	check(t, client.Pool(pool).Create(t.Context(), 4))
	reserve := func(key string, options ...ReserveOption) *Reservation {
		ctx, endWork := context.WithCancel(t.Context())
		defer endWork()
		hold, err := client.Reserve(ctx, pool, 1, append(options, IdempotencyKey(key))...)
		check(t, err)
		return hold
	}

	reserve("cart", Renew(false))
	reserve("forgotten")

	if line := <-log; !strings.Contains(line, "without Confirm or Cancel") || !strings.Contains(line, "key=forgotten") {
		t.Error(line)
	}
}
