package tenure

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"tenure/internal/member"
)

// certificates writes the certificates of a CA, a server and a client, each in one file with its
// key.
func certificates(t *testing.T) (authority, server, client string) {
	t.Helper()
	directory := t.TempDir()
	var (
		issuer    *x509.Certificate
		issuerKey *ecdsa.PrivateKey
	)
	write := func(name string) string {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		check(t, err)
		form := &x509.Certificate{
			SerialNumber: big.NewInt(int64(len(name))), Subject: pkix.Name{CommonName: name},
			NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
			IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, BasicConstraintsValid: true,
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		}
		if issuer == nil {
			form.IsCA, form.KeyUsage, issuer, issuerKey = true, x509.KeyUsageCertSign, form, key
		}
		made, err := x509.CreateCertificate(rand.Reader, form, issuer, key.Public(), issuerKey)
		check(t, err)
		secret, err := x509.MarshalPKCS8PrivateKey(key)
		check(t, err)
		text := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: made}),
			pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: secret})...)
		file := filepath.Join(directory, name+".pem")
		check(t, os.WriteFile(file, text, 0o600))
		return file
	}
	return write("authority"), write("server"), write("client")
}

func TestCertificatesPasswordsAndTokens(t *testing.T) {
	authority, server, own := certificates(t)
	address, stop, err := member.Start("--cert-file", server, "--key-file", server, "--trusted-ca-file", authority)
	check(t, err)
	defer stop()
	t.Setenv("TENURE_ENDPOINTS", address)
	put := func(options Options) error {
		options.Timeout = member.Timeout
		client, err := New(options)
		if err == nil {
			defer client.Close()
			_, err = client.Put(t.Context(), "access", "1")
		}
		return err
	}

	t.Setenv("TENURE_CACERT", authority)
	wants(t, put(Options{}), ErrUnauthenticated) // the server requires a client certificate
	t.Setenv("TENURE_CERT", own)
	t.Setenv("TENURE_TOKEN", "812") // a fencing token, not a login token
	check(t, put(Options{}))

	client, err := New(Options{User: "root", Password: "a secret", Timeout: member.Timeout})
	check(t, err)
	add := Fields{"name": "root", "password": "a secret", "roles": []string{"root"}}
	check(t, client.Change(t.Context(), "users:add", add, nil))
	check(t, client.Change(t.Context(), "access:enable", nil, nil))
	wants(t, put(Options{}), ErrUnauthenticated)
	wants(t, put(Options{User: "root", Password: "wrong"}), ErrUnauthenticated)
	var login struct{ Token string }
	check(t, client.once(t.Context(), member.Timeout, client.calls, "access:login",
		Fields{"user": "root", "password": "a secret"}, &login))
	check(t, put(Options{Token: login.Token}))
	t.Setenv("TENURE_USER", "root")
	wants(t, put(Options{}), ErrInvalid) // no password
	file := filepath.Join(t.TempDir(), "password")
	t.Setenv("TENURE_PASSWORD_FILE", file)
	wants(t, put(Options{}), os.ErrNotExist)
	check(t, os.WriteFile(file, []byte("a secret\n"), 0o600))
	check(t, put(Options{}))
	t.Setenv("TENURE_PASSWORD", "wrong")
	wants(t, put(Options{}), ErrUnauthenticated)
	lock, err := client.Lock(t.Context(), "access", TTL(renewedTTL))
	check(t, err)
	awaitRenewal(t, lock) // renewals are authenticated too
	check(t, lock.Release(t.Context()))
}

// connectWithPasswordFile starts a server with access control. It returns a client of the user
// root, and the file from which that client reads its password.
func connectWithPasswordFile(t *testing.T, password string) (_ *Client, file string) {
	address, stop, err := member.Start()
	check(t, err)
	t.Cleanup(stop)

	file = filepath.Join(t.TempDir(), "password")
	check(t, os.WriteFile(file, []byte(password+"\n"), 0o600))
	t.Setenv("TENURE_PASSWORD_FILE", file)
	client, err := New(Options{Endpoints: []string{address}, User: "root", Timeout: member.Timeout})
	check(t, err)
	t.Cleanup(client.Close)

	add := Fields{"name": "root", "password": password, "roles": []string{"root"}}
	check(t, client.Change(t.Context(), "users:add", add, nil))
	check(t, client.Change(t.Context(), "access:enable", nil, nil))
	return client, file
}

func TestARefusedPasswordIsReadAgainFromItsFile(t *testing.T) {
	client, file := connectWithPasswordFile(t, "old secret")
	put := func() error {
		_, err := client.Put(t.Context(), "access", "1")
		return err
	}

	check(t, client.Change(t.Context(), "users:set-password", Fields{"name": "root", "password": "new secret"}, nil))
	wants(t, put(), ErrUnauthenticated)
	check(t, os.Remove(file))
	wants(t, put(), ErrUnauthenticated)

	check(t, os.WriteFile(file, []byte("new secret\n"), 0o600))
	check(t, put())
}

// saveOnWindows gives an ASCII file a byte order mark and CRLF, and returns its copy in UTF-16.
func saveOnWindows(t *testing.T, file string) (utf16File string) {
	text, err := os.ReadFile(file)
	check(t, err)
	lines := strings.ReplaceAll(string(text), "\n", "\r\n")

	check(t, os.WriteFile(file, []byte("\uFEFF"+lines), 0o600))
	wide := "\xff\xfe" + strings.Join(strings.Split(lines, ""), "\x00") + "\x00"
	check(t, os.WriteFile(file+".utf16", []byte(wide), 0o600))
	return file + ".utf16"
}

func TestFilesFromWindowsWorkOrTheErrorNamesTheirEncoding(t *testing.T) {
	authority, _, own := certificates(t)
	plain, password := connectWithPasswordFile(t, "a secret")
	options := Options{Endpoints: plain.endpoints, User: "root", Timeout: member.Timeout}

	for name, file := range map[string]string{"TENURE_CACERT": authority, "TENURE_CERT": own, "TENURE_PASSWORD_FILE": password} {
		t.Setenv(name, saveOnWindows(t, file))
		if _, err := New(options); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "UTF-8") {
			t.Errorf("%s in UTF-16: %v", name, err)
		}
		t.Setenv(name, file)
	}

	client, err := New(options)
	check(t, err)
	defer client.Close()
	_, err = client.Put(t.Context(), "access", "1")
	check(t, err)
}

func TestEveryReadInAnUnknownNamespaceFailsAndNotAsIfItsObjectWereAbsent(t *testing.T) {
	t.Parallel()
	client, err := New(Options{Endpoints: []string{address}, Namespace: "misspelt", Timeout: member.Timeout})
	check(t, err)
	defer client.Close()
	ctx, job := t.Context(), client.JobByKey("a", "b")
	unchanged := func(Record) (string, error) { return "", errors.New("the key was taken for absent") }
	_, _, leaderErr := client.GetLeader(ctx, "a")

	for index, err := range []error{
		leaderErr,
		errorOf(client.Get(ctx, "a")),
		errorOf(client.List(ctx, "a")),
		errorOf(client.Update(ctx, "a", unchanged)),
		errorOf(client.Watch(ctx, "a")),
		errorOf(client.Watch(ctx, "a", Existing())),
		errorOf(client.FollowLeader(ctx, "a")),
		errorOf(FollowSettings(ctx, client, "a", defaultLimits)),
		errorOf(client.Counter("a").Get(ctx)),
		errorOf(client.Pool("a").Available(ctx)),
		errorOf(client.Pool("a").Take(ctx, "b", 1)),
		errorOf(client.Schedule("a").Get(ctx)),
		errorOf(client.Job("1-0").Status(ctx)),
		errorOf(job.Status(ctx)),
		job.Result(ctx, nil, Forever),
		errorOf(client.Registry().Find(ctx, "a")),
		errorOf(client.Registry().Follow(ctx, "a")),
		client.Read(ctx, "queues", nil, nil),
		client.Worker("a", nil).Run(ctx),
	} {
		if !errors.Is(err, ErrInvalid) || errors.Is(err, ErrNotFound) || !strings.Contains(err.Error(), "misspelt") {
			t.Errorf("read %d: %v", index, err)
		}
	}
}
