package parentca

import (
	"crypto/fips140"
	"crypto/x509"
	"testing"

	"kvd/internal/testkit"
)

func TestSHA1RootIsRecognizedInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		var root *testkit.CA
		fips140.WithoutEnforcement(func() {
			root = testkit.NewCA(t, func(c *x509.Certificate) { c.SignatureAlgorithm = x509.ECDSAWithSHA1 })
		})
		if !selfSigned(root.X509) {
			t.Error("the root is not recognized as self-signed")
		}
	})
}
