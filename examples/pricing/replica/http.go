package main

// The replica's API. The status of a failed edit says what the caller may do next: after 503,
// nothing has changed, so it can try again. After 504, the outcome is unknown.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"time"
)

const (
	forwardedHeader = "Pricing-Forwarded-By"
	costMax         = 100_000_000
)

// priceList is the response to GET /products.
type priceList struct {
	Products      []product `json:"products"`
	Margin        margin    `json:"margin"` // the margin that the prices have
	Replica       string    `json:"replica"`
	ReplicaMargin margin    `json:"replica_margin"` // the newest that this replica has accepted
	Leader        string    `json:"leader"`
}

// editResult is the response to PUT /products/{name}. After a conflict, it has both fields.
type editResult struct {
	Product *product `json:"product,omitempty"`
	Error   string   `json:"error,omitempty"`
}

// serve serves in the background. shutDown stops accepting connections, and finishes the open
// requests.
func (r *replica) serve(listener net.Listener) (shutDown func()) {
	routes := http.NewServeMux()
	routes.HandleFunc("GET /products", r.getProducts)
	routes.HandleFunc("PUT /products/{name}", r.putProduct)
	server := &http.Server{Handler: routes, ReadTimeout: time.Minute}

	go func() {
		if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
			log.Fatal(err)
		}
	}()
	log.Printf("serving at %s", listener.Addr())

	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), r.store.timeout)
		defer cancel()
		if err := server.Shutdown(ctx); err != nil {
			log.Printf("some requests have not finished: %v", err)
		}
	}
}

func (r *replica) getProducts(w http.ResponseWriter, request *http.Request) {
	products, applied, err := r.store.list(request.Context())
	if err != nil {
		respondWithError(w, http.StatusServiceUnavailable, err)
		return
	}

	respond(w, http.StatusOK, priceList{
		Products: products, Margin: applied,
		Replica: r.name, ReplicaMargin: r.currentMargin(), Leader: r.leaderAddress(),
	})
}

// putProduct writes only with the token of this replica's own term. The token that the follower
// shows would let a standby pass the fence.
func (r *replica) putProduct(w http.ResponseWriter, request *http.Request) {
	token, leader := r.token.Load(), r.leaderAddress()
	wasForwarded := request.Header.Get(forwardedHeader) != ""

	switch {
	case token != 0:
		r.edit(w, request, token)
	case leader == "" || wasForwarded:
		respondWithError(w, http.StatusServiceUnavailable, errors.New("the leader is changing"))
	default:
		r.forward(w, request, leader)
	}
}

func (r *replica) edit(w http.ResponseWriter, request *http.Request, token uint64) {
	var change struct{ Cost, Version int64 }
	err := json.NewDecoder(http.MaxBytesReader(w, request.Body, 1024)).Decode(&change)
	if err != nil || change.Cost < 1 || change.Cost > costMax || change.Version < 1 {
		err = fmt.Errorf("send a cost from 1 to %d cents, and the version that you read", costMax)
		respondWithError(w, http.StatusBadRequest, err)
		return
	}

	// A caller that hangs up does not interrupt the transaction, so the log shows how it has ended.
	ctx := context.WithoutCancel(request.Context())
	name := request.PathValue("name")
	current, err := r.store.edit(ctx, token, name, change.Cost, change.Version)
	switch {
	case err == nil:
		respond(w, http.StatusOK, editResult{Product: &current})
	case errors.Is(err, errConflict):
		respond(w, http.StatusConflict, editResult{Product: &current, Error: err.Error()})
	case errors.Is(err, errNoProduct):
		respondWithError(w, http.StatusNotFound, err)
	case errors.Is(err, errUnknownOutcome):
		log.Printf("the edit of %q has an unknown outcome: %v", name, err)
		respondWithError(w, http.StatusGatewayTimeout, err)
	default:
		log.Printf("the edit of %q has failed: %v", name, err)
		respondWithError(w, http.StatusServiceUnavailable, err)
	}
}

func (r *replica) forward(w http.ResponseWriter, request *http.Request, leader string) {
	ctx, cancel := context.WithTimeout(request.Context(), r.forwardTimeout)
	defer cancel()

	proxy := httputil.ReverseProxy{
		Rewrite: func(forwarded *httputil.ProxyRequest) {
			forwarded.SetURL(&url.URL{Scheme: "http", Host: leader})
			forwarded.Out.Header.Set(forwardedHeader, r.name)
		},
		ErrorHandler: reportForwardingError,
	}
	proxy.ServeHTTP(w, request.WithContext(ctx))
}

func reportForwardingError(w http.ResponseWriter, _ *http.Request, err error) {
	var network *net.OpError
	wasNotSent := errors.As(err, &network) && network.Op == "dial"

	if wasNotSent {
		respondWithError(w, http.StatusServiceUnavailable, errors.New("the leader is unreachable"))
	} else {
		err = fmt.Errorf("the leader did not respond, so %w", errUnknownOutcome)
		respondWithError(w, http.StatusGatewayTimeout, err)
	}
}

func respondWithError(w http.ResponseWriter, status int, err error) {
	respond(w, status, map[string]string{"error": err.Error()})
}

func respond(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(body)
}
