package tenure

import (
	"net/http"
	"slices"
	"sync"
)

const corsEntriesMax = 1024

var corsHeaders = []string{allowOrigin, "Access-Control-Allow-Credentials", "Access-Control-Expose-Headers"}

const allowOrigin = "Access-Control-Allow-Origin"

// corsCache remembers the headers that CORS middleware inside of Idempotent has set for an origin
// and a path. That middleware does not run for replays and refusals, and a browser hides responses
// without these headers. Browsers send a preflight request first, so the cache usually has them.
type corsCache struct {
	mu      sync.Mutex
	headers map[[2]string]http.Header
}

// learn caches the CORS headers of a response from the handler.
func (c *corsCache) learn(r *http.Request, response http.Header) {
	origin := r.Header.Get("Origin")
	if origin == "" || len(origin)+len(r.URL.Path) > scopeMax {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	key := [2]string{origin, r.URL.Path}
	if response.Get(allowOrigin) == "" {
		delete(c.headers, key)
		return
	}
	if c.headers == nil || len(c.headers) >= corsEntriesMax {
		c.headers = map[[2]string]http.Header{}
	}
	c.headers[key] = http.Header{}
	copyCORS(c.headers[key], response)
}

// apply sets the headers for the origin of a request, unless outer middleware has done that. The
// headers of a stored response are used only if they allow this origin.
func (c *corsCache) apply(r *http.Request, response, stored http.Header) {
	if response.Get(allowOrigin) != "" {
		return
	}
	origin := r.Header.Get("Origin")
	if allowed := stored.Get(allowOrigin); allowed == "*" || allowed != "" && allowed == origin {
		copyCORS(response, stored)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	copyCORS(response, c.headers[[2]string{origin, r.URL.Path}])
}

func copyCORS(to, from http.Header) {
	for _, name := range corsHeaders {
		if values, ok := from[name]; ok {
			to[name] = slices.Clone(values)
		}
	}
}
