package listen

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/pemfile"
)

// SelfSigned describes a self-signed certificate. It enables encryption, but it authenticates the
// server only to clients that already have a copy of it.
type SelfSigned struct {
	CertFile  string
	KeyFile   string
	Generated bool // the certificate was just generated
	NotAfter  time.Time
}

// SelfSign returns the certificate in dir. If there is none, it generates one for the hosts of the
// URLs, valid for the given number of years. An existing certificate is never replaced, even if it
// names other hosts or has expired, because clients may have a copy of it.
func SelfSign(dir string, urls []url.URL, years uint) (SelfSigned, error) {
	s := SelfSigned{CertFile: filepath.Join(dir, "cert.pem"), KeyFile: filepath.Join(dir, "key.pem")}
	pair, err := pemfile.ReadKeyPair(s.CertFile, s.KeyFile)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return s, fmt.Errorf("%w; remove both files in %s to generate new ones", err, dir)
	default:
		s.NotAfter = pair.Leaf.NotAfter
		return s, nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return s, fmt.Errorf("generate a self-signed certificate: %w", err)
	}
	now := time.Now()
	s.Generated = true
	s.NotAfter = now.AddDate(0, 0, 365*int(years))
	cert, key, err := selfSign(urls, now, s.NotAfter)
	if err != nil {
		return s, fmt.Errorf("generate a self-signed certificate: %w", err)
	}
	// Write the key first, because a certificate is useless without it.
	for _, f := range []struct {
		path  string
		block pem.Block
		mode  fs.FileMode
	}{
		{s.KeyFile, pem.Block{Type: "EC PRIVATE KEY", Bytes: key}, 0o600},
		{s.CertFile, pem.Block{Type: "CERTIFICATE", Bytes: cert}, 0o644},
	} {
		if err := atomicfile.Write(f.path, pem.EncodeToMemory(&f.block), atomicfile.Options{Mode: f.mode}); err != nil {
			return s, fmt.Errorf("generate a self-signed certificate: %w", err)
		}
	}
	return s, nil
}

// selfSign generates a certificate and its key, both DER-encoded.
func selfSign(urls []url.URL, from, to time.Time) (cert, key []byte, err error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 128))
	if err != nil {
		return nil, nil, err
	}
	template := x509.Certificate{
		SerialNumber: serial,
		Subject:      pkix.Name{Organization: []string{"kvd"}},
		NotBefore:    from,
		NotAfter:     to,
		KeyUsage:     x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment | x509.KeyUsageCRLSign,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		IsCA:         true, BasicConstraintsValid: true,
	}
	for _, u := range urls {
		host := u.Hostname()
		switch ip := net.ParseIP(host); {
		case ip != nil && !slices.ContainsFunc(template.IPAddresses, ip.Equal):
			template.IPAddresses = append(template.IPAddresses, ip)
		case ip == nil && host != "" && !slices.Contains(template.DNSNames, host):
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	privateKey, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	if cert, err = x509.CreateCertificate(rand.Reader, &template, &template, &privateKey.PublicKey, privateKey); err != nil {
		return nil, nil, err
	}
	key, err = x509.MarshalECPrivateKey(privateKey)
	return cert, key, err
}
