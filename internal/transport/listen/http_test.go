package listen

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"testing"

	"kvd/internal/testkit"
)

func TestRequestsBehindASplitCarryTheirTLSState(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile}, Policy{})}))[0]
	split := NewSplit(port)
	ran, served := make(chan error, 1), make(chan error, 1)
	go func() { ran <- split.Run(t.Context()) }()
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS == nil {
			http.Error(w, "plain", http.StatusTeapot)
			return
		}
		fmt.Fprint(w, r.TLS.PeerCertificates[0].Subject.CommonName)
	})}
	PrepareHTTP(server)
	go func() { served <- server.Serve(split.HTTP) }()

	transport := &http.Transport{TLSClientConfig: ca.ClientConfig(ca.Issue("alice"))}
	defer transport.CloseIdleConnections()
	response := testkit.Value((&http.Client{Transport: transport}).Get("https://" + port.Addr().String() + "/"))(t)
	defer response.Body.Close()
	if body, err := io.ReadAll(response.Body); string(body) != "alice" || err != nil {
		t.Errorf("%q, %v", body, err)
	}
	if err := server.Close(); err != nil {
		t.Error(err)
	}
	if err := <-served; !errors.Is(err, http.ErrServerClosed) {
		t.Error(err)
	}
	if err := <-ran; err != nil {
		t.Error(err)
	}
}
