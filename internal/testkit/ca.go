package testkit

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// Cert is a certificate with its key, in memory and in files.
type Cert struct {
	X509              *x509.Certificate
	Key               *ecdsa.PrivateKey
	TLS               tls.Certificate
	CertPEM, KeyPEM   []byte
	CertFile, KeyFile string
}

// CA is a certificate authority for tests. It stores its own certificate and those that it issues
// as NAME.crt and NAME.key in a temporary directory.
type CA struct {
	Cert
	t   testing.TB
	dir string
}

// CertOption modifies a certificate before it is signed. By default, the common name is the
// certificate's name, and the certificate is valid from an hour ago to an hour from now.
type CertOption = func(*x509.Certificate)

// Hosts replaces the names and addresses that a certificate is valid for.
func Hosts(hosts ...string) CertOption {
	return func(c *x509.Certificate) {
		c.DNSNames, c.IPAddresses = nil, nil
		for _, host := range hosts {
			if ip := net.ParseIP(host); ip != nil {
				c.IPAddresses = append(c.IPAddresses, ip)
			} else {
				c.DNSNames = append(c.DNSNames, host)
			}
		}
	}
}

// Usage replaces the extended key usages.
func Usage(usages ...x509.ExtKeyUsage) CertOption {
	return func(c *x509.Certificate) { c.ExtKeyUsage = usages }
}

// Valid sets the period of validity, relative to now.
func Valid(from, until time.Duration) CertOption {
	return func(c *x509.Certificate) { c.NotBefore, c.NotAfter = time.Now().Add(from), time.Now().Add(until) }
}

// CommonName replaces the common name.
func CommonName(name string) CertOption {
	return func(c *x509.Certificate) { c.Subject.CommonName = name }
}

// NewCA returns a self-signed CA named "ca".
func NewCA(t testing.TB, options ...CertOption) *CA {
	t.Helper()
	return (&CA{t: t, dir: t.TempDir()}).Intermediate("ca", options...)
}

// Intermediate returns an intermediate CA signed by ca.
func (ca *CA) Intermediate(name string, options ...CertOption) *CA {
	ca.t.Helper()
	template := &x509.Certificate{
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	return &CA{Cert: ca.issue(name, template, options), t: ca.t, dir: ca.dir}
}

// Issue returns a client and server certificate for 127.0.0.1. It overwrites the files of any
// earlier certificate with the same name.
func (ca *CA) Issue(name string, options ...CertOption) Cert {
	ca.t.Helper()
	return ca.issue(name, &x509.Certificate{
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, options)
}

func (ca *CA) issue(name string, template *x509.Certificate, options []CertOption) Cert {
	t := ca.t
	t.Helper()
	template.Subject = pkix.Name{CommonName: name}
	Valid(-time.Hour, time.Hour)(template)
	for _, option := range options {
		option(template)
	}
	key := Value(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	signer := ca
	if ca.X509 == nil { // the root signs itself
		signer = &CA{Cert: Cert{X509: template, Key: key}, t: t}
	}
	c := Cert{Key: key, CertFile: ca.File(name + ".crt"), KeyFile: ca.File(name + ".key")}
	c.X509, c.CertPEM = signer.Sign(template, key.Public())
	c.KeyPEM = pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: Value(x509.MarshalECPrivateKey(key))(t)})
	c.TLS = tls.Certificate{Certificate: [][]byte{c.X509.Raw}, PrivateKey: key, Leaf: c.X509}
	Must(t, os.WriteFile(c.CertFile, c.CertPEM, 0o600))
	Must(t, os.WriteFile(c.KeyFile, c.KeyPEM, 0o600))
	return c
}

// Sign signs the template as it is, without adding defaults. The public key may come from a signing
// request or from another CA, for example. It returns the certificate both parsed and as PEM.
func (ca *CA) Sign(template *x509.Certificate, publicKey any) (*x509.Certificate, []byte) {
	ca.t.Helper()
	der := Value(x509.CreateCertificate(rand.Reader, template, ca.X509, publicKey, ca.Key))(ca.t)
	return Value(x509.ParseCertificate(der))(ca.t), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// Revoke writes a revocation list in DER format, which etcd expects, and returns its path.
func (ca *CA) Revoke(file string, certs ...Cert) string {
	ca.t.Helper()
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour)}
	for _, c := range certs {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: c.X509.SerialNumber, RevocationTime: time.Now()})
	}
	der := Value(x509.CreateRevocationList(rand.Reader, list, ca.X509, ca.Key))(ca.t)
	Must(ca.t, os.WriteFile(ca.File(file), der, 0o600))
	return ca.File(file)
}

// File returns the path of a file in the CA's directory.
func (ca *CA) File(name string) string { return filepath.Join(ca.dir, name) }

// Pool returns a pool that contains the CA certificate.
func (ca *CA) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(ca.X509)
	return pool
}

// ClientConfig returns a client configuration that trusts the CA, expects a server at 127.0.0.1 and
// presents certs.
func (ca *CA) ClientConfig(certs ...Cert) *tls.Config {
	config := &tls.Config{RootCAs: ca.Pool(), ServerName: "127.0.0.1"}
	for _, c := range certs {
		config.Certificates = append(config.Certificates, c.TLS)
	}
	return config
}
