package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"sync"
)

// provider is a payment provider that charges an order once for each effect key. A request to
// /ORDER is charged first, and then fails as its parameter `then` says.
type provider struct {
	mutex   sync.Mutex
	orders  map[string]string // by effect key
	charges map[string]int    // by order
}

func newProvider() *provider {
	return &provider{orders: map[string]string{}, charges: map[string]int{}}
}

// charge returns the receipt for an effect key: the order that was first sent with the key, and how
// often that order has been charged.
func (p *provider) charge(key, order string) string {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if _, isKnown := p.orders[key]; !isKnown {
		p.orders[key] = order
		p.charges[order]++
	}
	return fmt.Sprintf("%s: %d charged", p.orders[key], p.charges[p.orders[key]])
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	receipt := p.charge(r.Header.Get("Effect-Key"), r.URL.Path[1:])
	switch then := r.URL.Query().Get("then"); then {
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
