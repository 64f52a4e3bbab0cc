package tenure

import (
	"cmp"
	"log/slog"
	"net/http"
	"sync"
)

// hintedRoutesMax limits memory and log lines, because without a pattern each path is a route.
const hintedRoutesMax = 256

const randomKeysHint = "have callers send a UUID of version 4 or 7, " +
	"or describe their random keys with tenure.RandomKeys"

// hints logs what a program can do about requests that are safe, but may surprise its users.
type hints struct {
	guestKey sync.Once

	mu     sync.Mutex
	routes map[string]bool
}

// noteGuestKey logs the first guest whose key is not random.
func (h *hints) noteGuestKey(log *slog.Logger, r *http.Request) {
	h.guestKey.Do(func() {
		log.Warn("tenure: a guest's key is not random, so its retry will get no replay: "+randomKeysHint,
			"request", note(r))
	})
}

// noteReplay logs the first replay of a redirect or a 4xx on each route.
func (h *hints) noteReplay(log *slog.Logger, r *http.Request, status int) {
	if status >= 300 && status < 500 && h.isNewRoute(cmp.Or(r.Pattern, note(r))) {
		log.Warn("tenure: replayed a stored redirect or 4xx. If such a response means that nothing was done, "+
			"send it with the header `Idempotency-Outcome: retryable`, which frees the key",
			"request", note(r), "status", status)
	}
}

func (h *hints) isNewRoute(route string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.routes[route] || len(h.routes) >= hintedRoutesMax {
		return false
	}
	h.routes[route] = true
	return true
}
