package parentca

import (
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/base/pemfile"
)

// ReadCertificates returns the certificates in a PEM or DER file.
func ReadCertificates(path string) (certs []*x509.Certificate, err error) {
	text, err := bounded.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for _, block := range pemfile.Blocks(text) {
		if block.Type != "CERTIFICATE" {
			continue
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		certs = append(certs, cert)
	}
	if len(certs) == 0 {
		certs, err = x509.ParseCertificates(text)
	}
	if err != nil || len(certs) == 0 {
		return nil, fmt.Errorf("%s contains no PEM or DER certificate (to convert a .p7b file: "+
			"openssl pkcs7 -print_certs -in FILE)", path)
	}
	return certs, nil
}

// ReadKey returns the private key in a file. It reads the file only once, so the file may be a
// pipe.
func ReadKey(path string) (crypto.Signer, error) {
	text, err := bounded.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for _, block := range pemfile.Blocks(text) {
		if block.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(block.Headers["Proc-Type"], "ENCRYPTED") {
			return nil, fmt.Errorf("the key in %s is encrypted; decrypt it without writing a file by passing "+
				"--ca-key=<(openssl pkey -in %[1]s)", path)
		}
		if strings.HasSuffix(block.Type, "PRIVATE KEY") {
			return parseKey(path, block.Bytes)
		}
	}
	return parseKey(path, text)
}

// parseKey parses a private key in PKCS #8, SEC 1 or PKCS #1 form.
func parseKey(path string, der []byte) (crypto.Signer, error) {
	for _, parse := range []func([]byte) (any, error){
		x509.ParsePKCS8PrivateKey,
		func(der []byte) (any, error) { return x509.ParseECPrivateKey(der) },
		func(der []byte) (any, error) { return x509.ParsePKCS1PrivateKey(der) },
	} {
		if key, err := parse(der); err == nil {
			if signer, ok := key.(crypto.Signer); ok {
				return signer, nil
			}
			return nil, fmt.Errorf("the key in %s (%T) cannot sign", path, key)
		}
	}
	return nil, errors.New(path + " contains no readable PEM or DER private key")
}
