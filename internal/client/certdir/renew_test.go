package certdir

import (
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"

	"kvd/internal/pki/clientcert"
	"kvd/internal/testkit"
)

func TestRenewalSkipsASignerWhoseCertificateIsNotValidYet(t *testing.T) {
	const day = 24 * time.Hour
	ca := testkit.NewCA(t)
	app := ca.Issue("app")
	leaf := app.X509
	issue := func(in time.Duration) string {
		_, text := ca.Sign(&x509.Certificate{
			SerialNumber: clientcert.NewSerial(clientcert.IdentifyKey(leaf.RawSubjectPublicKeyInfo), true).Number(),
			NotBefore:    time.Now().Add(in - clientcert.Backdating), NotAfter: time.Now().Add(in + 365*day),
		}, leaf.PublicKey)
		return string(text)
	}
	dir := t.TempDir()
	write := func(name, text string) { testkit.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600)) }
	signer := func(cert string) (endpoint string) {
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_ = json.NewEncoder(w).Encode(clientcert.RenewalResponse{Signer: true, Certificate: cert})
		}))
		t.Cleanup(server.Close)
		write(caFile, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
		testkit.SaveAsUTF16(t, filepath.Join(dir, caFile))
		return server.URL + "\n"
	}
	write("app.key", testkit.Read(t, app.KeyFile))
	testkit.SaveAsUTF16(t, filepath.Join(dir, "app.key"))
	old, fresh, ahead := "\ufeff"+issue(-200*day), issue(0), signer(issue(20*day))
	for name, c := range map[string]struct {
		endpoints, want string
		fails           bool
	}{
		"there is no other signer": {ahead, old, true},
		"the next signer renews":   {ahead + signer(fresh), fresh, false},
		"the next sees no need":    {ahead + signer(""), old, false},
	} {
		t.Run(name, func(t *testing.T) {
			write("app.crt", old)
			write(endpointsFile, c.endpoints)
			_, err := Renew(t.Context(), dir, time.Minute)
			if (err != nil) != c.fails {
				t.Errorf("the error is %v", err)
			} else if c.fails {
				testkit.Contains(t, err.Error(), "not valid until", "clock")
			}
			if testkit.Read(t, filepath.Join(dir, "app.crt")) != c.want {
				t.Error("the directory has the wrong certificate")
			}
			if reloads := os.Remove(filepath.Join(dir, reloadMarker)) == nil; reloads != (c.want == fresh) {
				t.Errorf("a reload is pending: %v", reloads)
			}
		})
	}
}
