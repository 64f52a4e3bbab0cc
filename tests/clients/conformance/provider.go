package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
)

// provider is a payment provider that charges an order once for each effect key. README.md
// describes its URLs.
type provider struct {
	mutex    sync.Mutex
	orders   map[string]string // by effect key
	charges  map[string]int    // by order
	refusals map[string]int    // by order
}

func newProvider() *provider {
	return &provider{orders: map[string]string{}, charges: map[string]int{}, refusals: map[string]int{}}
}

func (p *provider) charge(key, order string, ignoresKeys bool) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if _, isKnown := p.orders[key]; !isKnown || ignoresKeys {
		p.orders[key] = order
		p.charges[order]++
	}
}

// refuse returns the status for the next request of an order. The last status of the list repeats.
func (p *provider) refuse(order, list string) (status int) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	statuses := strings.Split(list, ",")
	status, _ = strconv.Atoi(statuses[min(p.refusals[order], len(statuses)-1)])
	p.refusals[order]++
	return status
}

// receipt names the order that was charged with an effect key, and how often it has been charged.
func (p *provider) receipt(key string) (_ string, isKnown bool) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	order, isKnown := p.orders[key]
	return fmt.Sprintf("%s: %d charged", order, p.charges[order]), isKnown
}

// ledger returns the number of charges of each order.
func (p *provider) ledger() response {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	return response{http.StatusOK, []byte(show(p.charges))}
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	key, query := r.Header.Get("Effect-Key"), r.URL.Query()
	if query.Has("refuse") {
		w.WriteHeader(p.refuse(r.URL.Path[1:], query.Get("refuse")))
		return
	}
	if r.Method == http.MethodPost {
		p.charge(key, r.URL.Path[1:], query.Get("keys") == "ignored")
	}
	receipt, isKnown := p.receipt(key)
	if !isKnown {
		w.WriteHeader(http.StatusNotFound)
		return
	}
	switch then := query.Get("then"); then {
	case "hang", "close", "reset", "truncate":
		conn, buffer, err := http.NewResponseController(w).Hijack()
		if err != nil {
			panic(err)
		}
		defer conn.Close()
		switch then {
		case "hang":
			buffer.WriteTo(io.Discard) // until the client gives up
		case "reset":
			conn.(*net.TCPConn).SetLinger(0)
		case "truncate":
			fmt.Fprint(conn, "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\npaid")
		}
	default:
		if status, err := strconv.Atoi(then); err == nil {
			w.WriteHeader(status)
		}
		fmt.Fprint(w, receipt)
	}
}
