package credential

import (
	"crypto/fips140"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestShortJWTKeysAreRejectedInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		rsaKey := func(bits int) []byte {
			var key *rsa.PrivateKey
			fips140.WithoutEnforcement(func() { key = testkit.Value(rsa.GenerateKey(rand.Reader, bits))(t) })
			return pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})
		}
		load := func(method string, key []byte) (*JWT, error) {
			file := filepath.Join(t.TempDir(), "key")
			testkit.Must(t, os.WriteFile(file, key, 0o600))
			return NewJWT(JWTSpec{Method: method, PrivateKey: file}, nil)
		}
		for method, keys := range map[string]struct{ short, long []byte }{
			"HS256": {make([]byte, minHMACBytes-1), make([]byte, minHMACBytes)},
			"RS256": {rsaKey(1024), rsaKey(minRSABits)},
		} {
			_, err := load(method, keys.short)
			testkit.Contains(t, fmt.Sprint(err), "fips140=only", "want at least")
			j := testkit.Value(load(method, keys.long))(t)
			_, _, err = j.Verify(testkit.Value(j.Sign("ann", 1, time.Now()))(t))
			testkit.Must(t, err)
		}
	})
}
