package listen

import (
	"context"
	"crypto/tls"
	"net"
	"net/url"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// greet connects a client to a port, and returns the common name that the server saw.
func greet(t *testing.T, port *Port, config *tls.Config, host string) (name string, err error) {
	t.Helper()
	config = config.Clone()
	if config.ServerName == "" {
		config.ServerName = host
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	raw, err := (&net.Dialer{}).DialContext(ctx, "tcp", port.Addr().String())
	testkit.Must(t, err)
	conn := tls.Client(raw, config)
	defer conn.Close()
	if err := conn.HandshakeContext(ctx); err != nil {
		return "", err
	}
	served, err := port.Accept()
	testkit.Must(t, err)
	defer served.Close()
	state, _ := ConnectionState(served)
	if state.NegotiatedProtocol != "" {
		t.Errorf("the protocol is %q", state.NegotiatedProtocol)
	}
	if len(state.PeerCertificates) > 0 {
		name = state.PeerCertificates[0].Subject.CommonName
	}
	return name, nil
}

// mutualPort opens a port that requires client certificates from the CA.
func mutualPort(t *testing.T, ca *testkit.CA) *Port {
	t.Helper()
	return openRole(t, Role{Name: "peer", Option: "listen-peer-urls", URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: Options{
		Protocol: HTTP, Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile}, Policy{}),
	}})[0]
}

func TestClientVerifiesTheServerCertificate(t *testing.T) {
	ca, otherCA := testkit.NewCA(t), testkit.NewCA(t)
	port := mutualPort(t, ca)
	pair := testkit.Value(tls.LoadX509KeyPair(ca.File("server.crt"), ca.File("server.key")))(t)
	ca.Revoke("revoked.crl", testkit.Cert{X509: pair.Leaf})
	ca.Issue("me")
	for name, c := range map[string]struct {
		f    Files
		o    Policy
		host string
		want string // part of the error
	}{
		"trusted":               {Files{TrustedCA: ca.CertFile}, Policy{}, "127.0.0.1", ""},
		"another host":          {Files{TrustedCA: ca.CertFile}, Policy{}, "127.0.0.2", "127.0.0.2"},
		"a name that it has":    {Files{TrustedCA: ca.CertFile}, Policy{ServerName: "127.0.0.1"}, "127.0.0.2", ""},
		"another CA":            {Files{TrustedCA: otherCA.CertFile}, Policy{}, "127.0.0.1", "unknown authority"},
		"the system's roots":    {Files{}, Policy{}, "127.0.0.1", "unknown authority"},
		"anybody":               {Files{}, Policy{SkipVerify: true, AllowedCNs: []string{"x"}}, "127.0.0.2", ""},
		"a common name":         {Files{TrustedCA: ca.CertFile}, Policy{AllowedCNs: []string{"server"}}, "127.0.0.1", ""},
		"another common name":   {Files{TrustedCA: ca.CertFile}, Policy{AllowedCNs: []string{"other"}}, "127.0.0.1", "authentication failed"},
		"another host name":     {Files{TrustedCA: ca.CertFile}, Policy{AllowedHostnames: []string{"other"}}, "127.0.0.1", "authentication failed"},
		"a version that is new": {Files{TrustedCA: ca.CertFile}, Policy{MinVersion: tls.VersionTLS13}, "127.0.0.1", ""},
		"one that is revoked":   {Files{TrustedCA: ca.CertFile, CRL: ca.File("revoked.crl")}, Policy{}, "127.0.0.1", "revoked"},
	} {
		c.f.Cert, c.f.Key = ca.File("me.crt"), ca.File("me.key")
		_, err := greet(t, port, credentialsOf(t, ca, c.f, c.o).Client(), c.host)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %q", name, err, c.want)
		}
	}
}

func TestClientPresentsTheConfiguredCertificate(t *testing.T) {
	ca := testkit.NewCA(t)
	port := mutualPort(t, ca)
	ca.Issue("first")
	ca.Issue("second")
	first, second := ca.File("first"), ca.File("second")
	trusted := ca.CertFile
	for want, files := range map[string]Files{
		"first":  {Cert: first + ".crt", Key: first + ".key", TrustedCA: trusted},
		"second": {Cert: first + ".crt", Key: first + ".key", ClientCert: second + ".crt", ClientKey: second + ".key", TrustedCA: trusted},
	} {
		if got, err := greet(t, port, credentialsOf(t, ca, files, Policy{}).Client(), "127.0.0.1"); err != nil || got != want {
			t.Errorf("the server saw %q (%v), want %q", got, err, want)
		}
	}
}
