// A reverse proxy from Go's standard library: `proxy 127.0.0.1:PORT http://127.0.0.1:PORT`.
//
// If a connection is lost, its HTTP client repeats a request that has an `Idempotency-Key` and no
// body. The tests of the gate run this proxy between the gate and an application.
package main

import (
	"log"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
)

func main() {
	target, err := url.Parse(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.ListenAndServe(os.Args[1], httputil.NewSingleHostReverseProxy(target)))
}
