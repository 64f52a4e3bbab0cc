package main

// These tests start `tenure etcd` with the settings that k3s, kubeadm and OpenShift write.

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"tenure.dev/tests/harness/launch"
)

const clientSecurity, peerSecurity = "client-transport-security", "peer-transport-security"

// settings are a part of etcd's configuration file. {peer} is a member's peer port.
type settings map[string]any

// severalPeerURLs lists the advertised URL last, as k3s does.
func severalPeerURLs(dir string) error {
	own := issue(dir, "own", issue(dir, "ca", nil))
	urls := "https://127.0.0.2:{peer},https://127.0.0.1:{peer}"
	file := settings{clientSecurity: own.security(), peerSecurity: own.security(), "listen-peer-urls": urls}
	return serve(dir, 2, file, own.client(), nil)
}

func autoTLSBesideCertificates(dir string) error {
	own := issue(dir, "own", issue(dir, "ca", nil))
	group := own.security()
	group["auto-tls"] = true
	return serve(dir, 1, settings{clientSecurity: group, peerSecurity: group}, own.client(), nil)
}

func autoTLSForClients(dir string) error {
	return serve(dir, 1, settings{clientSecurity: settings{"auto-tls": true}}, &tls.Config{InsecureSkipVerify: true}, nil)
}

func goCipherSuites(dir string) error {
	own := issue(dir, "own", issue(dir, "ca", nil))
	only := func(suite uint16) *tls.Config {
		client := own.client()
		client.MaxVersion, client.CipherSuites = tls.VersionTLS12, []uint16{suite}
		return client
	}
	suites := []string{"TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"}
	file := settings{clientSecurity: own.security(), "cipher-suites": suites}
	return serve(dir, 1, file, only(tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305), func(m *launch.Member) error {
		if put(m, only(tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384)) == nil {
			return errors.New("a suite that is not listed was accepted")
		}
		return nil
	})
}

func metricsOverTLS(dir string) error {
	own, url := issue(dir, "own", issue(dir, "ca", nil)), fmt.Sprint("https://127.0.0.1:", launch.Reserve())
	file := settings{clientSecurity: own.security(), "listen-metrics-urls": url}
	return serve(dir, 1, file, own.client(), func(*launch.Member) error {
		for _, url := range []string{url, strings.Replace(url, "https", "http", 1)} {
			if expect(&tls.Config{InsecureSkipVerify: true}, "GET", url+"/metrics", "", "") == nil {
				return fmt.Errorf("%s serves a client without a certificate", url)
			}
		}
		return expect(own.client(), "GET", url+"/metrics", "", "etcd_server_has_leader")
	})
}

// selfSigned uses one certificate from `openssl req -x509` for servers, peers and clients.
func selfSigned(dir string) error {
	own, stranger := issue(dir, "own", nil), issue(filepath.Join(dir, "stranger"), "own", nil).client()
	stranger.InsecureSkipVerify = true
	file := settings{clientSecurity: own.security(), peerSecurity: own.security()}
	return serve(dir, 2, file, own.client(), func(m *launch.Member) error {
		if put(m, stranger) == nil {
			return errors.New("another certificate with the same name was accepted")
		}
		return nil
	})
}

// serve starts a cluster, and waits until each member accepts a write. Then it runs check, if any.
func serve(dir string, size int, given settings, client *tls.Config, check func(*launch.Member) error) error {
	cluster := launch.New("", filepath.Join(dir, "data"), size)
	defer cluster.Kill()
	peer := "http://127.0.0.1:"
	if given[peerSecurity] != nil {
		peer = "https://127.0.0.1:"
	}
	var peers []string
	for _, m := range cluster {
		peers = append(peers, fmt.Sprint(m.Name, "=", peer, m.Peer))
	}
	for _, m := range cluster {
		path, url := filepath.Join(dir, m.Name+".yml"), fmt.Sprint("https://127.0.0.1:", m.Port)
		file := settings{
			"name": m.Name, "data-dir": m.Dir, "initial-cluster": strings.Join(peers, ","),
			"listen-client-urls": url, "advertise-client-urls": url,
			"listen-peer-urls": peer + "{peer}", "initial-advertise-peer-urls": peer + "{peer}",
		}
		maps.Copy(file, given)
		text := strings.ReplaceAll(string(must(json.Marshal(file))), "{peer}", fmt.Sprint(m.Peer))
		m.Command = tenure + " etcd --config-file " + path
		if err := errors.Join(os.WriteFile(path, []byte(text), 0o600), m.Spawn()); err != nil {
			return err
		}
	}
	for _, m := range cluster {
		if err := m.Await(func() error { return put(m, client) }); err != nil {
			return err
		}
	}
	if check == nil {
		return nil
	}
	return check(cluster[0])
}

func put(m *launch.Member, client *tls.Config) error {
	return expect(client, "POST", "https://"+m.Addr()+"/v3/kv/put", `{"key": "YQ=="}`, "revision")
}

// expect fails unless a request succeeds and its response contains the wanted text.
func expect(config *tls.Config, method, url, body, wanted string) error {
	client := http.Client{Timeout: launch.Timeout, Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := client.Do(must(http.NewRequest(method, url, strings.NewReader(body))))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK || !strings.Contains(string(text), wanted) {
		return fmt.Errorf("%s: %s %.200s", url, response.Status, text)
	}
	return err
}

type identity struct {
	tls.Certificate
	path   string // without .crt or .key
	issuer *identity
}

// issue writes a certificate for 127.0.0.1. Without an issuer, it is a self-signed authority.
func issue(dir, name string, issuer *identity) *identity {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, IPAddresses: []net.IP{{127, 0, 0, 1}},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(1, 0, 0),
		BasicConstraintsValid: true, IsCA: issuer == nil,
	}
	own := &identity{tls.Certificate{Leaf: template, PrivateKey: key}, filepath.Join(dir, name), issuer}
	if issuer == nil {
		own.issuer = own
	}
	der := must(x509.CreateCertificate(rand.Reader, template, own.issuer.Leaf, key.Public(), own.issuer.PrivateKey))
	write := func(suffix, kind string, der []byte) error {
		return os.WriteFile(own.path+suffix, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
	}
	err := errors.Join(os.MkdirAll(dir, 0o755), write(".crt", "CERTIFICATE", der),
		write(".key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key))))
	own.Certificate.Certificate, own.Leaf = [][]byte{der}, must(x509.ParseCertificate(der))
	return must(own, err)
}

// security returns the settings of a port that requires certificates from the same issuer.
func (i *identity) security() settings {
	return settings{
		"cert-file": i.path + ".crt", "key-file": i.path + ".key",
		"trusted-ca-file": i.issuer.path + ".crt", "client-cert-auth": true,
	}
}

func (i *identity) client() *tls.Config {
	roots := x509.NewCertPool()
	roots.AddCert(i.issuer.Leaf)
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{i.Certificate}}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
