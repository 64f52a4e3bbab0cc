package tenure

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// byName returns a client that finds the server through lookUp, which gets the number of the lookup.
func byName(t *testing.T, lookUp func(name string, number int32) ([]string, error), names ...string) *Client {
	_, port, _ := net.SplitHostPort(address)
	var endpoints []string
	for _, name := range names {
		endpoints = append(endpoints, net.JoinHostPort(name, port))
	}

	client := connect(t, endpoints...)
	var count atomic.Int32
	client.resolver.lookUp = func(_ context.Context, name string) ([]string, error) { return lookUp(name, count.Add(1)) }
	return client
}

func TestARenewalDoesNotDependOnALookup(t *testing.T) {
	t.Parallel()
	hanging := make(chan struct{})
	client := byName(t, func(_ string, number int32) ([]string, error) {
		if number == 1 {
			return []string{"::1", "127.0.0.1"}, nil // only the second one works
		}
		if number == 3 {
			close(hanging)
			<-t.Context().Done()
		}
		return nil, io.EOF
	}, "localhost")
	check(t, client.Read(t.Context(), "status", nil, nil))

	eventually(t, "one lookup has failed, and the next one hangs", func() bool {
		client.resolver.refresh("localhost", 0)
		select {
		case <-hanging:
			return true
		default:
			return false
		}
	})
	check(t, client.once(t.Context(), time.Minute, client.renewals, "status", nil, nil))
}

func TestAServerIsFoundEvenIfItsOldAddressResponds(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", strings.Replace(address, "127.0.0.1", "127.0.0.2", 1))
	if err != nil {
		t.Skip("needs a second loopback address: ", err)
	}
	stranger := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.NotFoundHandler()}}
	stranger.Start()
	defer stranger.Close()

	client := byName(t, func(_ string, number int32) ([]string, error) {
		if number == 1 {
			return []string{"127.0.0.2"}, nil
		}
		return []string{"127.0.0.1"}, nil
	}, "localhost")
	check(t, client.Read(t.Context(), "status", nil, nil))
}

func TestADeadNameIsReportedAndDoesNotHoldUpOthers(t *testing.T) {
	t.Parallel()
	client := byName(t, func(name string, _ int32) ([]string, error) {
		if name == "dead.internal" {
			<-t.Context().Done()
		}
		return []string{"127.0.0.1"}, nil
	}, "dead.internal", "localhost")
	check(t, client.Read(t.Context(), "status", nil, nil))

	_, err := client.resolver.dial(t.Context(), "tcp", "dead.internal:1")
	wants(t, err, errLookupPending)
	if !strings.Contains(err.Error(), "DNS lookup of dead.internal") {
		t.Fatal(err)
	}
}

func TestTheTimeoutOfACallCountsFromTheEndOfTheFirstLookup(t *testing.T) {
	t.Parallel()
	r := retrierIn(t, nil, 0)
	r.tryFailed(4*time.Second, false, errLookupPending)
	if end := failTries(r, false, io.EOF); end != 9*time.Second+pauseMax {
		t.Fatal(end)
	}
}
