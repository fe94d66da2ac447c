// Package pemfile loads certificates, keys and CA bundles from PEM files as people save them.
// The functions that read a file limit its size, and name it in their errors.
package pemfile

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
)

// ErrNoCertificate means that a file has no PEM block with a certificate.
var ErrNoCertificate = errors.New("no PEM certificate found (to convert a DER file: openssl x509 -inform DER -in FILE)")

// Normalize returns a file's content in the form that encoding/pem reads: not in UTF-16, not indented, and
// without byte order marks, of which a concatenated file has several. The result is never nil.
func Normalize(data []byte) []byte {
	text := make([]byte, 0, len(data))
	for line := range bytes.FieldsFuncSeq(textfile.Transcode(data), func(r rune) bool { return r == '\r' || r == '\n' }) {
		text = append(text, bytes.Trim(line, " \t\u00a0\ufeff")...)
		text = append(text, '\n')
	}
	return text
}

// Read returns the normalized content of a file.
func Read(path string) ([]byte, error) {
	data, err := bounded.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return Normalize(data), nil
}

// Blocks returns the PEM blocks in a file's content, and ignores the text around them.
func Blocks(data []byte) (all []*pem.Block) {
	for block, rest := pem.Decode(Normalize(data)); block != nil; block, rest = pem.Decode(rest) {
		all = append(all, block)
	}
	return all
}

// ReadKeyPair loads a certificate chain and its private key, which may be in the same file.
func ReadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	if certFile == "" || keyFile == "" { // The message is etcd's.
		return tls.Certificate{}, fmt.Errorf("KeyFile and CertFile must both be present[key: %v, cert: %v]", keyFile, certFile)
	}
	cert, certErr := Read(certFile)
	key, keyErr := Read(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	pair, err := tls.X509KeyPair(cert, key)
	switch {
	case err == nil:
		return pair, nil
	case encryptedKey.Match(key):
		return pair, fmt.Errorf("key %s is encrypted with a password, which is not supported; "+
			"decrypt it with: openssl pkey -in %[1]s -out FILE", keyFile)
	}
	return pair, fmt.Errorf("certificate %s, key %s: %w", certFile, keyFile, err)
}

// encryptedKey matches both PEM formats of a password-protected key.
var encryptedKey = regexp.MustCompile(`-----BEGIN ENCRYPTED PRIVATE KEY-----|Proc-Type: 4,ENCRYPTED`)

// ReadCertificates loads a CA bundle as etcd does: every block must be a certificate, whatever its label.
func ReadCertificates(path string) (certs []*x509.Certificate, err error) {
	data, err := bounded.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for i, block := range Blocks(data) {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: block %d (%.40q): %w", path, i+1, block.Type, err)
		}
		certs = append(certs, cert)
	}
	if len(certs) == 0 {
		return nil, fmt.Errorf("%s: %w", path, ErrNoCertificate)
	}
	return certs, nil
}

// Pool returns a pool with the certificates.
func Pool(certs []*x509.Certificate) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, cert := range certs {
		pool.AddCert(cert)
	}
	return pool
}

// ReadRoots loads a CA bundle as Go loads the system's: it skips the blocks that it cannot use.
func ReadRoots(path string) (*x509.CertPool, error) {
	text, err := Read(path)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("%s: %w", path, ErrNoCertificate)
	}
	return pool, nil
}
