package members

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

// files contains the certificates of one run as PEM files. Keys are PKCS#8, the only format that
// every client accepts.
type files struct {
	directory, authority, serverCert, serverKey, clientCert, clientKey string

	issuer *x509.Certificate
	key    *ecdsa.PrivateKey
}

func makeFiles(directory string) (*files, error) {
	if err := os.MkdirAll(directory, 0o700); err != nil {
		return nil, err
	}
	at := func(name string) string { return filepath.Join(directory, name) }
	f := &files{directory: directory, authority: at("authority.pem"), serverCert: at("server.pem"), serverKey: at("server.key"),
		clientCert: at("client.pem"), clientKey: at("client.key")}
	authority := &x509.Certificate{Subject: pkix.Name{CommonName: "authority of one test"}, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	// Python refuses a certificate that does not name the key of its issuer.
	authority.SubjectKeyId = []byte{1}
	// The certificates have no common names, which would be taken as user names. The real etcd's
	// gateway refuses clients that have one, and it uses the server certificate as its client
	// certificate.
	server := &x509.Certificate{DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	f.issuer, f.key = authority, key
	return f, errors.Join(
		issue(authority, authority, key, key, f.authority, ""),
		issue(server, authority, nil, key, f.serverCert, f.serverKey),
		f.client(pkix.Name{Organization: []string{"clients"}}, f.clientCert, f.clientKey))
}

func (f *files) client(name pkix.Name, cert, key string) error {
	return issue(&x509.Certificate{Subject: name, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}, f.issuer, nil, f.key, cert, key)
}

// issue signs a certificate and writes it. It also writes the key if keyFile is set.
func issue(cert, issuer *x509.Certificate, key, issuerKey *ecdsa.PrivateKey, certFile, keyFile string) error {
	var err error
	if key == nil {
		if key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
			return err
		}
	}
	if cert.SerialNumber, err = rand.Int(rand.Reader, big.NewInt(1<<62)); err != nil {
		return err
	}
	cert.NotBefore, cert.NotAfter = time.Now().Add(-time.Hour), time.Now().Add(24*time.Hour)
	if !cert.IsCA {
		cert.KeyUsage = x509.KeyUsageDigitalSignature
	}
	signed, err := x509.CreateCertificate(rand.Reader, cert, issuer, &key.PublicKey, issuerKey)
	if err != nil {
		return err
	}
	if err := writePEM(certFile, "CERTIFICATE", signed); err != nil || keyFile == "" {
		return err
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	return writePEM(keyFile, "PRIVATE KEY", encoded)
}

func writePEM(file, kind string, bytes []byte) error {
	return os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: bytes}), 0o600)
}

// config returns the settings for clients in this process.
func (f *files) config() (*tls.Config, error) {
	own, err := tls.LoadX509KeyPair(f.clientCert, f.clientKey)
	if err != nil {
		return nil, err
	}
	text, err := os.ReadFile(f.authority)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(text) {
		return nil, errors.New(f.authority + " contains no certificate")
	}
	return &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{own}}, nil
}
