package tenure

import (
	"encoding/hex"
	"encoding/json"
	"net/http/httptest"
	"net/url"
	"os"
	"testing"
)

// readExamples reads the examples with which all clients and the gate are tested.
func readExamples(t *testing.T, sections any) {
	t.Helper()
	text, err := os.ReadFile("../../tests/clients/conformance/idempotency.json")
	check(t, err)
	check(t, json.Unmarshal(text, sections))
}

func TestKeysScopesAndFingerprintsAreThoseOfAllClients(t *testing.T) {
	var shared struct {
		Fingerprints []struct {
			Description string `json:"description"`
			Digest      string
			Requests    []struct{ Method, Target, Type, Body, Bytes string }
		}
		Keys []struct {
			Header string
			Key    *string
			Guest  bool
		}
		Callers []struct{ Caller, Is string }
		Scopes  []struct{ Service, Caller, Method, Path, Scope string }
		Events  []struct{ Path, Query, Address string }
	}
	readExamples(t, &shared)
	or := func(given, other string) string {
		if given == "" {
			return other
		}
		return given
	}
	for _, group := range shared.Fingerprints {
		for _, one := range group.Requests {
			body := []byte(one.Body)
			for _, c := range one.Bytes { // each character stands for one byte
				body = append(body, byte(c))
			}
			r := httptest.NewRequest(or(one.Method, "POST"), or(one.Target, "/orders"), nil)
			r.Header.Set("Content-Type", or(one.Type, "application/json"))
			if digest := hex.EncodeToString(fingerprint(r, body)); digest != group.Digest {
				t.Errorf("%s: %q", group.Description, body)
			}
		}
	}
	for _, one := range shared.Keys {
		key, err := keyIn(one.Header)
		if (one.Key == nil) != (err != nil) || one.Key != nil && key != *one.Key {
			t.Errorf("the header %q has the key %q, %v", one.Header, key, err)
		}
		if isGuest := err == nil && checkGuestKey(key) == nil; isGuest != one.Guest {
			t.Errorf("the key %q of a guest: %v", key, isGuest)
		}
	}
	for _, one := range shared.Callers {
		is := "known"
		if isPlaceholder(one.Caller) {
			is = "unknown"
		} else if isGuest(one.Caller) {
			is = "guest"
		}
		if is != one.Is {
			t.Errorf("the caller %q is %s", one.Caller, is)
		}
	}
	for _, one := range shared.Scopes {
		path, err := url.PathUnescape(one.Path)
		check(t, err)
		if scope := scopeOf(one.Service, one.Caller, one.Method, path); scope != one.Scope {
			t.Errorf("%q is not %q", scope, one.Scope)
		}
	}
	for _, one := range shared.Events {
		if address := eventAddress(one.Path, one.Query); address != one.Address {
			t.Errorf("%q is not %q", address, one.Address)
		}
	}
}

func TestRandomKeysAndOwnersAreThoseOfAllClients(t *testing.T) {
	var shared struct {
		RandomKeys []struct {
			Key    string
			Random bool
		} `json:"random_keys"`
		Hosts []struct {
			Host, Owner   string
			ForwardedHost string `json:"forwarded_host"`
		}
	}
	readExamples(t, &shared)

	for _, one := range shared.RandomKeys {
		if (webOptions{}).isRandom(one.Key) != one.Random {
			t.Errorf("%+v", one)
		}
	}
	for _, one := range shared.Hosts {
		r := httptest.NewRequest("POST", "/", nil)
		r.Host = one.Host
		r.Header.Set("X-Forwarded-Host", one.ForwardedHost)
		if owner := ownerOf(r); owner != one.Owner {
			t.Errorf("%+v has the owner %q", one, owner)
		}
	}
}

func TestTheURLOfARequestIsTheOneThatTheFirstProxyHasReceived(t *testing.T) {
	r := httptest.NewRequest("POST", "http://web-1/pay?a=1", nil)
	r.Header.Set("X-Forwarded-Host", "shop.example, edge")
	r.Header.Set("X-Forwarded-Proto", "https, http")

	if got := publicURL(r).String(); got != "https://shop.example/pay?a=1" {
		t.Fatal(got)
	}
}
