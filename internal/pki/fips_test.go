package pki

import (
	"crypto/fips140"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"testing"

	"kvd/internal/testkit"
)

func TestSHA1RequestIsRejectedInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		var der []byte
		fips140.WithoutEnforcement(func() {
			der = testkit.Value(x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{SignatureAlgorithm: x509.ECDSAWithSHA1}, newKey(t)))(t)
		})
		request := testkit.Value(x509.ParseCertificateRequest(der))(t)
		testkit.Contains(t, fmt.Sprint(CheckRequestSignature(request)), "SHA-1", "fips140=only")
		if _, err := (&joinRequest{Request: der}).parse(nil); err == nil {
			t.Error("the join request was accepted")
		}
	})
}
