package pki

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/fips140"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"time"

	"kvd/internal/state/member"
)

// NewKey generates a private key and returns it together with its PEM encoding.
func NewKey() (crypto.Signer, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return key, encode("PRIVATE KEY", der), err
}

// ParseKey parses a private key in the PEM encoding that NewKey returns.
func ParseKey(text []byte) (crypto.Signer, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errors.New("no PEM-encoded key found")
	}
	key, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, err
	}
	signer, ok := key.(crypto.Signer)
	if !ok {
		return nil, fmt.Errorf("a key of type %T cannot sign", key)
	}
	return signer, nil
}

// serial returns a random serial number.
func serial() *big.Int {
	var b [16]byte
	rand.Read(b[:]) // never fails
	b[0] &= 0x7f    // keep the number positive
	return new(big.Int).SetBytes(b[:])
}

func encode(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

func encodeCerts(certs ...*x509.Certificate) (text []byte) {
	for _, cert := range certs {
		text = append(text, encode("CERTIFICATE", cert.Raw)...)
	}
	return text
}

func parseCertificate(text []byte) (*x509.Certificate, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errors.New("no PEM-encoded certificate found")
	}
	return x509.ParseCertificate(block.Bytes)
}

func parseCertificates(text []byte) (all []*x509.Certificate, err error) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		all = append(all, cert)
	}
	if len(all) == 0 {
		return nil, errors.New("no PEM-encoded certificate found")
	}
	return all, nil
}

// nameIn returns the member name in a certificate.
func nameIn(cert *x509.Certificate) string {
	return strings.TrimPrefix(cert.Subject.CommonName, memberPrefix)
}

// hostsIn returns the names and addresses in a certificate.
func hostsIn(cert *x509.Certificate) []string {
	hosts := slices.Clone(cert.DNSNames)
	for _, ip := range cert.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return hosts
}

// MemberIn is like MemberOf for a certificate in PEM. It returns 0 for any other text.
func MemberIn(text []byte) member.ID {
	cert, err := parseCertificate(text)
	if err != nil {
		return 0
	}
	return MemberOf(cert)
}

// MemberOf returns the member ID in a certificate, or 0 if it has none.
func MemberOf(cert *x509.Certificate) member.ID {
	if !strings.HasPrefix(cert.Subject.CommonName, memberPrefix) {
		return 0
	}
	id, err := member.ParseID(cert.Subject.SerialNumber)
	if err != nil {
		return 0
	}
	return id
}

// createCertificate signs a template for a public key.
func createCertificate(template, issuer *x509.Certificate, key crypto.PublicKey, issuerKey crypto.Signer) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(rand.Reader, template, issuer, key, issuerKey)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}

// verifyChain verifies the first certificate in chainPEM against the roots in rootsPEM, for any key
// usage.
func verifyChain(chainPEM, rootsPEM []byte, now time.Time) error {
	cert, err := parseCertificate(chainPEM)
	if err != nil {
		return err
	}
	o := x509.VerifyOptions{
		Roots:         x509.NewCertPool(),
		Intermediates: x509.NewCertPool(),
		CurrentTime:   now,
		KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}
	o.Roots.AppendCertsFromPEM(rootsPEM)
	o.Intermediates.AppendCertsFromPEM(chainPEM)
	_, err = cert.Verify(o)
	return err
}

func validAt(cert *x509.Certificate, now time.Time) bool {
	return !now.Before(cert.NotBefore) && now.Before(cert.NotAfter)
}

func sameKey(a, b *x509.Certificate) bool {
	return bytes.Equal(a.RawSubjectPublicKeyInfo, b.RawSubjectPublicKeyInfo)
}

// CheckRequestSignature verifies the signature of a certificate signing request. In FIPS 140-only
// mode it rejects SHA-1, for which crypto/x509 would panic.
func CheckRequestSignature(request *x509.CertificateRequest) error {
	withSHA1 := []x509.SignatureAlgorithm{x509.SHA1WithRSA, x509.DSAWithSHA1, x509.ECDSAWithSHA1}
	if fips140.Enforced() && slices.Contains(withSHA1, request.SignatureAlgorithm) {
		return errors.New("the request is signed with SHA-1, which GODEBUG=fips140=only does not allow; sign it with SHA-256")
	}
	return request.CheckSignature()
}
