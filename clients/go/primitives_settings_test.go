package tenure

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

type limits struct{ Rate int }

var defaultLimits = limits{Rate: 7}

func publish(t *testing.T, client *Client, key, content string) {
	t.Helper()
	check(t, client.Change(t.Context(), "configs:publish", Fields{"key": key, "content": content}, nil))
}

func followLimits(t *testing.T, client *Client, key string, options ...SettingsOption[limits]) *Settings[limits] {
	t.Helper()
	settings, err := FollowSettings(t.Context(), client, key, defaultLimits, options...)
	check(t, err)
	return settings
}

// awaitLimits waits until the settings have this rate and this staleness.
func awaitLimits(t *testing.T, settings *Settings[limits], rate int, staleness error) {
	t.Helper()
	eventually(t, fmt.Sprint("the rate is ", rate, " with the error ", staleness), func() bool {
		return settings.Get().Rate == rate && errors.Is(settings.Err(), staleness)
	})
}

func TestAMissingFieldHasItsInitialValueAndNotThePreviousOne(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	log := recordLog(client)
	publish(t, client, key, `{"rate": 100}`)
	settings := followLimits(t, client, key)

	publish(t, client, key, `{"burst": 1}`)

	awaitLimits(t, settings, defaultLimits.Rate, nil)
	if settings.Version() != 2 {
		t.Fatal("the version is", settings.Version())
	}
	log.wants(t, "burst", 1)
}

func TestARunningProgramKeepsItsValueUntilAVersionIsAcceptable(t *testing.T) {
	t.Parallel()
	errNegative := errors.New("the rate is negative")
	validate := Validate(func(l limits) error {
		if 100/l.Rate < 0 { // panics for 0
			return errNegative
		}
		return nil
	})

	for content, staleness := range map[string]error{
		`{"rate": "many"}`: ErrInvalid, `{"rate": 0}`: ErrInvalid, `{"rate": -1}`: errNegative,
	} {
		t.Run(content, func(t *testing.T) {
			client, key, file := connect(t), unique(), filepath.Join(t.TempDir(), "limits")
			log := recordLog(client)
			publish(t, client, key, `{"rate": 100}`)
			settings := followLimits(t, client, key, validate, LastKnown(file))

			publish(t, client, key, content)
			awaitLimits(t, settings, 100, staleness)
			if stored, err := loadLastKnown(file, key); stored.number != 1 {
				t.Fatal("the file has", stored, err)
			}
			publish(t, client, key, `{"rate": 50}`)

			awaitLimits(t, settings, 50, nil)
			log.wants(t, "level=ERROR", 1)
			log.wants(t, "Withdraw it with `tenure config rollback "+key+" --if-version 2`", 1)
		})
	}
}

func TestADeletedKeyKeepsItsValueAndAPurgeIsNoticed(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	log := recordLog(client)
	publish(t, client, key, `{"rate": 100}`)
	settings := followLimits(t, client, key)

	check(t, client.Change(t.Context(), "configs:delete", Fields{"key": key}, nil))
	awaitLimits(t, settings, 100, ErrNotFound)
	check(t, client.Change(t.Context(), "configs:delete", Fields{"key": key, "purge_version": 2}, nil))
	publish(t, client, key, `{"rate": 200}`)

	awaitLimits(t, settings, 200, nil)
	log.wants(t, "was deleted", 1)
}

func TestARefusedVersionIsLoggedOnceAndItsWithdrawalIsNoChange(t *testing.T) {
	t.Parallel()
	client := unreachableClient(t)
	client.namespace = "shop"
	log := recordLog(client)
	source := &settingsSource[limits]{client: client, key: "ann's limits"}
	good, bad := configVersion{1, 10, `{}`}, configVersion{2, 11, `[]`}
	source.consider(good, false)

	source.consider(bad, true)
	promoted := source.consider(bad, false)
	withdrawn := source.consider(good, false)

	log.wants(t, "is refused", 1)
	log.wants(t, "tenure config abort", 1)
	command := `tenure config rollback 'ann'\''s limits' --if-version 2 --namespace shop`
	if !strings.Contains(promoted.staleness.Error(), command) || withdrawn.isChange || withdrawn.staleness != nil {
		t.Fatal(promoted, withdrawn)
	}
}

func TestANameThatLooksLikeAFlagComesLastInACommand(t *testing.T) {
	t.Parallel()
	client := &Client{namespace: "shop"}

	command := client.operatorCommand("job reconcile", []string{"-a b"}, shellFlag("--step", "-s"))

	if command != "tenure job reconcile --step=-s --namespace shop -- '-a b'" {
		t.Fatal(command)
	}
}

func TestTheStartDependsOnTheServerAndTheFile(t *testing.T) {
	t.Parallel()
	has := func(content string) func(*testing.T, string) *Client {
		return func(t *testing.T, key string) *Client {
			publish(t, connect(t), key, content)
			return connect(t)
		}
	}
	hasNoVersion := func(t *testing.T, _ string) *Client { return connect(t) }
	hasNoNamespace := func(t *testing.T, _ string) *Client {
		client := connect(t)
		client.namespace = "missing"
		return client
	}
	isDown := func(t *testing.T, _ string) *Client {
		client := connect(t, nowhere)
		client.timeout = 200 * time.Millisecond
		return client
	}

	const fails, fromFile = -1, 100
	for name, c := range map[string]struct {
		server  func(t *testing.T, key string) *Client
		hasFile bool
		rate    int
		err     error  // of the call, or else of the settings
		logs    string // in the only message
	}{
		"acceptable, file":   {has(`{"rate": 1}`), true, 1, nil, ""},
		"refused, file":      {has(`null`), true, fromFile, ErrInvalid, "the program uses version 9"},
		"refused":            {has(`null`), false, fails, ErrInvalid, ""},
		"no namespace, file": {hasNoNamespace, true, fromFile, ErrInvalid, `ERROR msg="tenure: cannot follow`},
		"no namespace":       {hasNoNamespace, false, fails, ErrInvalid, ""},
		"no version, file":   {hasNoVersion, true, fromFile, ErrNotFound, "To use the default, remove the file"},
		"no version":         {hasNoVersion, false, defaultLimits.Rate, nil, ""},
		"outage, file":       {isDown, true, fromFile, ErrUnavailable, `WARN msg="tenure: cannot follow`},
		"outage":             {isDown, false, fails, ErrUnavailable, ""},
	} {
		t.Run(name, func(t *testing.T) {
			key, file := unique(), filepath.Join(t.TempDir(), "limits")
			client := c.server(t, key)
			log := recordLog(client)
			if c.hasFile {
				check(t, storeLastKnown(file, key, configVersion{9, 9, `{"rate": 100}`}))
			}

			settings, err := FollowSettings(t.Context(), client, key, defaultLimits, LastKnown(file))

			rate := fails
			if err == nil {
				rate, err = settings.Get().Rate, settings.Err()
			}
			if rate != c.rate || !errors.Is(err, c.err) {
				t.Fatal("got", rate, err)
			}
			if c.logs == "" {
				log.wants(t, "level=", 0)
			} else {
				log.wants(t, "level=", 1)
				log.wants(t, c.logs, 1)
			}
		})
	}
}

// startInOutage starts a program whose only server is down.
func startInOutage(t *testing.T, key, file string) (*Settings[limits], error) {
	client := connect(t, nowhere)
	client.timeout = 200 * time.Millisecond
	recordLog(client)
	return FollowSettings(t.Context(), client, key, defaultLimits, LastKnown(file))
}

func TestAStartInAnOutageUsesTheDefaultIfTheKeyHadNoVersion(t *testing.T) {
	t.Parallel()
	key, file := unique(), filepath.Join(t.TempDir(), "limits")
	followLimits(t, connect(t), key, LastKnown(file))

	settings, err := startInOutage(t, key, file)

	check(t, err)
	awaitLimits(t, settings, defaultLimits.Rate, ErrUnavailable)
}

func TestEvenARefusedVersionEndsTheRecordOfNoVersion(t *testing.T) {
	t.Parallel()
	client, key, file := connect(t), unique(), filepath.Join(t.TempDir(), "limits")
	recordLog(client)
	running := followLimits(t, client, key, LastKnown(file))

	publish(t, client, key, `null`)
	awaitLimits(t, running, defaultLimits.Rate, ErrInvalid)

	wants(t, errorOf(startInOutage(t, key, file)), ErrUnavailable)
}

func TestTheStartOutlastsARateLimit(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	client := connect(t, startRefusingProxy(t, func(string, string) Code {
		if calls.Add(1)%3 != 0 {
			return ErrRateLimited
		}
		return ""
	}))
	key := unique()
	publish(t, connect(t), key, `{"rate": 100}`)

	settings := followLimits(t, client, key)

	if rate := settings.Get().Rate; rate != 100 {
		t.Fatal("the program starts with", rate)
	}
}

func TestARefusedCertificateIsNotAnOutageAtTheStart(t *testing.T) {
	t.Parallel()
	server := httptest.NewUnstartedServer(nil)
	server.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	t.Cleanup(server.Close)

	for name, config := range map[string]*tls.Config{"the server's": {}, "the client's": {InsecureSkipVerify: true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// The member that is down gets the last try of each round.
			client, err := New(Options{Endpoints: []string{server.URL, nowhere}, TLS: config, Timeout: 3 * time.Second})
			check(t, err)
			defer client.Close()
			log, file := recordLog(client), filepath.Join(t.TempDir(), "limits")

			if _, err := FollowSettings(t.Context(), client, "limits", defaultLimits); !isTLSRefusal(err) {
				t.Fatal("without a file, the start returns", err)
			}

			check(t, storeLastKnown(file, "limits", configVersion{9, 9, `{"rate": 100}`}))
			awaitLimits(t, followLimits(t, client, "limits", LastKnown(file)), 100, ErrUnavailable)
			log.wants(t, `ERROR msg="tenure: cannot follow`, 1)
		})
	}
}

func TestACandidateReachesItsShareAndItsLabels(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	for _, c := range []struct {
		key    string
		labels map[string]string
	}{{key, nil}, {key + "/labelled", map[string]string{"region": "eu"}}} {
		publish(t, client, c.key, `{"rate": 100}`)
		rollout := Fields{"share": 10_000, "labels": c.labels}
		check(t, client.Change(t.Context(), "configs:publish",
			Fields{"key": c.key, "content": `{"rate": 200}`, "rollout": rollout}, nil))
	}

	awaitLimits(t, followLimits(t, client, key), 200, nil)
	awaitLimits(t, followLimits(t, client, key+"/labelled"), 100, nil)
	awaitLimits(t, followLimits(t, client, key+"/labelled", InstanceLabels(map[string]string{"region": "eu"})), 200, nil)
}

func TestTheLastKnownFileHasTheFormatOfAllClients(t *testing.T) {
	t.Parallel()
	file, version := filepath.Join(t.TempDir(), "app"), configVersion{3, 9, "a\nb\n\xff"}
	want := "38ec4b70aee5d4284507dd9bb69af32090ce7db73bb9f987e82ecfdb96fb6d3e\ntenure-config 1\n3\n9\napp\na\nb\n\xff"

	check(t, storeLastKnown(file, "app", version))

	if text, err := os.ReadFile(file); string(text) != want {
		t.Fatalf("the file has %q: %v", text, err)
	}
	if loaded, err := loadLastKnown(file, "app"); loaded != version {
		t.Fatal(loaded, err)
	}

	if text := lastKnownText("app", noVersion); !strings.HasSuffix(text, "\ntenure-no-config 1\n0\n0\napp\n") {
		t.Fatalf("the file without a version has %q", text)
	}
}

func TestAnUnusableLastKnownFileIsIgnoredWithAWarning(t *testing.T) {
	t.Parallel()
	key := unique()
	whole := lastKnownText(key, configVersion{1, 1, `{"rate": 100}`})
	for name, text := range map[string]string{
		"empty":       "",
		"truncated":   whole[:len(whole)-1],
		"changed":     strings.Replace(whole, "100}", "900}", 1),
		"another key": lastKnownText("another", configVersion{1, 1, `{"rate": 100}`}),
		"refused":     lastKnownText(key, configVersion{1, 1, `{"rte": 100}`}),
	} {
		t.Run(name, func(t *testing.T) {
			client, file := connect(t), filepath.Join(t.TempDir(), "limits")
			log := recordLog(client)
			check(t, os.WriteFile(file, []byte(text), 0o600))

			settings := followLimits(t, client, key, LastKnown(file))

			awaitLimits(t, settings, defaultLimits.Rate, nil)
			log.wants(t, "cannot be read", 1)
		})
	}
}

func TestOnlyAnEmptyFileOrTheKeysOwnIsReplaced(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	log := recordLog(client)
	publish(t, client, key, `{"rate": 100}`)
	own := lastKnownText(key, configVersion{9, 9, `{"rate": 1}`})

	for before, isKept := range map[string]bool{
		`{"rate": 10}`:                     true,
		lastKnownText(key+"-2", noVersion): true,
		"":                                 false,
		own[:len(own)-1]:                   false,
	} {
		file := filepath.Join(t.TempDir(), "limits")
		check(t, os.WriteFile(file, []byte(before), 0o600))

		awaitLimits(t, followLimits(t, client, key, LastKnown(file)), 100, nil)

		if after, err := os.ReadFile(file); err != nil || (string(after) == before) != isKept {
			t.Errorf("%q has become %q: %v", before, after, err)
		}
	}
	log.wants(t, "is not overwritten", 2)
}

func TestAByteOrderMarkIsDropped(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	marked := Fields{"key": key, "content": "\uFEFF{\"Rate\": 1}\r\n", "media_type": "text/plain"}
	check(t, client.Change(t.Context(), "configs:publish", marked, nil))

	awaitLimits(t, followLimits(t, client, key), 1, nil)
}
