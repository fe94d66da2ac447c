package listen

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

// admitted is the server's end of a connection.
type admitted struct {
	net.Conn
	dismissal context.Context
}

// admit connects a client to a new port.
func admit(t *testing.T, c *Credentials, as *tls.Config) admitted {
	t.Helper()
	port := openRole(t, Role{URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: Options{Credentials: c}})[0]
	client := testkit.Value(tls.Dial("tcp", port.Addr().String(), as))(t)
	t.Cleanup(func() { client.Close() })
	conn := testkit.Value(port.Accept())(t)
	t.Cleanup(func() { conn.Close() })
	return admitted{conn, Dismissal(conn)}
}

func (a admitted) is(t *testing.T, want string) {
	t.Helper()
	got := "served"
	if a.SetDeadline(time.Time{}) != nil {
		got = "closed"
	} else if a.dismissal.Err() != nil {
		got = "dismissed"
	}
	if got != want {
		t.Errorf("the connection is %s, want %s", got, want)
	}
}

// reloadableCredentials returns credentials with a long grace period, and a function that replaces their trusted
// CA file.
func reloadableCredentials(t *testing.T, a *testkit.CA, files Files, terms Policy) (c *Credentials, trust func(file string)) {
	c = credentialsOf(t, a, files, terms)
	c.grace = time.Hour
	return c, func(file string) {
		t.Helper()
		files := c.Files()
		files.TrustedCA = file
		testkit.Must(t, c.Replace(files))
	}
}

// signedBy returns a certificate for the name and key of CA a that other has signed, and the path
// of its file.
func signedBy(t *testing.T, a, other *testkit.CA) (der []byte, file string) {
	t.Helper()
	cert, text := other.Sign(a.X509, a.X509.PublicKey)
	testkit.Must(t, os.WriteFile(a.File("again.crt"), text, 0o600))
	return cert.Raw, a.File("again.crt")
}

func TestReviewClosesConnectionsOfRejectedClients(t *testing.T) {
	a := testkit.NewCA(t)
	var refusing atomic.Bool
	c, _ := reloadableCredentials(t, a, Files{TrustedCA: a.CertFile}, Policy{CheckOpen: func(cert *x509.Certificate) error {
		if !refusing.Load() {
			return nil
		}
		return map[string]error{"thief": ErrRevoked, "former": errors.New("removed")}[cert.Subject.CommonName]
	}})
	connect := func(name string) admitted { return admit(t, c, a.ClientConfig(a.Issue(name))) }
	thief, former, friend := connect("thief"), connect("former"), connect("friend")
	refusing.Store(true)
	c.Review()
	thief.is(t, "closed")
	former.is(t, "dismissed")
	friend.is(t, "served")
	connect("former").is(t, "dismissed")
	former.Close()
	friend.Close()
	if left := len(c.open.all()); left != 1 {
		t.Errorf("%d connections are remembered, and one is open", left)
	}
}

func TestCRLClosesOpenConnections(t *testing.T) {
	a := testkit.NewCA(t)
	a.Revoke("crl")
	c, trust := reloadableCredentials(t, a, Files{TrustedCA: a.CertFile, CRL: a.File("crl")}, Policy{})
	stolen := a.Issue("thief")
	thief, friend := admit(t, c, a.ClientConfig(stolen)), admit(t, c, a.ClientConfig(a.Issue("friend")))
	a.Revoke("crl", stolen)
	trust(a.CertFile)
	thief.is(t, "closed")
	friend.is(t, "served")
}

func TestOpenConnectionsAreCheckedAgainstNewCAs(t *testing.T) {
	a, next := testkit.NewCA(t), testkit.NewCA(t)
	c, trust := reloadableCredentials(t, a, Files{}, Policy{})
	nameless := admit(t, c, a.ClientConfig())
	trust(a.CertFile)
	nameless.is(t, "dismissed")

	bridge, _ := signedBy(t, a, next)
	withBridge := a.Issue("bridged")
	withBridge.TLS.Certificate = append(withBridge.TLS.Certificate, bridge)
	old, bridged := admit(t, c, a.ClientConfig(a.Issue("old"))), admit(t, c, a.ClientConfig(withBridge))
	_, renewed := signedBy(t, a, a)
	trust(renewed)
	old.is(t, "served")
	trust(next.CertFile)
	old.is(t, "dismissed")
	bridged.is(t, "served")
}

func TestExpiryClosesAConnectionOnlyIfThePolicyRequiresIt(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	a := testkit.NewCA(t)
	lenient, trust := reloadableCredentials(t, a, Files{TrustedCA: a.CertFile}, Policy{})
	strict := credentialsOf(t, a, Files{TrustedCA: a.CertFile}, Policy{EndWithCertificate: true})
	strict.grace = 0
	as := a.ClientConfig(a.Issue("brief", testkit.Valid(-time.Hour, 5*time.Second)))
	stays, goes := admit(t, lenient, as), admit(t, strict, as)
	goes.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := goes.Read(make([]byte, 1)); !errors.Is(err, net.ErrClosed) {
		t.Errorf("the connection has ended by %v", err)
	}
	trust(a.CertFile)
	stays.is(t, "served")
}

func TestConnectionIsDismissedWhenTheServersCAIsNoLongerTrusted(t *testing.T) {
	old, next := testkit.NewCA(t), testkit.NewCA(t)
	both := old.File("both.crt")
	testkit.Must(t, os.WriteFile(both, slices.Concat(old.CertPEM, next.CertPEM), 0o600))
	c, trust := reloadableCredentials(t, old, Files{TrustedCA: both}, Policy{Mutual: true})
	renewed := admit(t, c, old.ClientConfig(next.Issue("renewed")))
	trust(both)
	renewed.is(t, "served")
	trust(next.CertFile)
	renewed.is(t, "dismissed")
}

func TestUsesIncludeOpenClosedAndExpiredCertificatesButNoForeignOnes(t *testing.T) {
	a := testkit.NewCA(t)
	c := credentialsOf(t, a, Files{TrustedCA: a.CertFile}, Policy{EndWithCertificate: true})
	open := a.ClientConfig(a.Issue("open"))
	admit(t, c, open)
	admit(t, c, open)
	admit(t, c, open).Close()
	admit(t, c, a.ClientConfig(a.Issue("closed"))).Close()
	port := openRole(t, Role{URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: Options{Credentials: c}})[0]
	for name, by := range map[string]*testkit.CA{"expired": a, "foreign": testkit.NewCA(t)} {
		as := a.ClientConfig(by.Issue(name, testkit.Valid(-time.Minute, -time.Second)))
		if pairs := as.Certificates; len(pairs) > 0 {
			as.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pairs[0], nil }
		}
		client := testkit.Value(tls.Dial("tcp", port.Addr().String(), as))(t)
		io.Copy(io.Discard, client.NetConn()) // The server closes the connection after it has recorded the use.
		client.Close()
	}
	testkit.Contains(t, fmt.Sprint(c.FailingClients()), "127.0.0.1 the member rejects")
	uses, _ := c.Uses()
	var got []string
	for _, u := range uses {
		got = append(got, fmt.Sprint(u.Cert.Subject.CommonName, " ", u.Client, " ", u.Idle == 0))
	}
	slices.Sort(got)
	if want := []string{"closed 127.0.0.1 false", "expired 127.0.0.1 false", "open 127.0.0.1 true"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestTheLeastRecentUseIsForgottenFirst(t *testing.T) {
	c := testkit.Value(NewCredentials(Files{}, Policy{}))(t)
	use := func(i int) { c.past.add(&x509.Certificate{Signature: fmt.Append(nil, i)}, fmt.Sprint(i), time.Now()) }
	for i := range maxPastUses {
		use(i)
	}
	use(0)
	use(maxPastUses)
	uses, _ := c.Uses()
	for client, want := range map[string]bool{"0": true, "1": false, "2": true} {
		if got := slices.ContainsFunc(uses, func(u CertificateUse) bool { return u.Client == client }); got != want {
			t.Errorf("use %s is remembered: %t, want %t", client, got, want)
		}
	}
}

func TestAForgottenUseShortensTheObservedPeriod(t *testing.T) {
	c := testkit.Value(NewCredentials(Files{}, Policy{}))(t)
	c.past.since = time.Now().Add(-24 * time.Hour)
	for i := range maxPastUses + 1 {
		c.past.add(&x509.Certificate{Signature: fmt.Append(nil, i)}, "client", time.Now())
	}
	if uses, observed := c.Uses(); len(uses) != maxPastUses || observed > time.Hour {
		t.Errorf("%d uses in %v", len(uses), observed)
	}
}

func TestRenewalIsRejectedOnlyIfPeersWouldRejectIt(t *testing.T) {
	a, other := testkit.NewCA(t), testkit.NewCA(t)
	good := a.Issue("good")
	server := a.Issue("server", testkit.Usage(x509.ExtKeyUsageServerAuth))
	client := a.Issue("client", testkit.Usage(x509.ExtKeyUsageClientAuth))
	moved := a.Issue("moved", testkit.Hosts("127.0.0.9"))
	expired := a.Issue("expired", testkit.Valid(-time.Hour, -time.Minute))
	foreign := other.Issue("foreign")
	files := func(ca *testkit.CA, served testkit.Cert, presented ...testkit.Cert) Files {
		f := Files{Cert: served.CertFile, Key: served.KeyFile}
		if ca != nil {
			f.TrustedCA = ca.CertFile
		}
		for _, p := range presented {
			f.ClientCert, f.ClientKey = p.CertFile, p.KeyFile
		}
		return f
	}
	usual := files(a, good)
	for name, c := range map[string]struct {
		from, to Files
		allowed  []string
		want     string
	}{
		"no client usage":      {from: usual, to: files(a, server), want: "clientAuth"},
		"no server usage":      {from: usual, to: files(a, client), want: "serverAuth"},
		"another address":      {from: usual, to: files(a, moved), want: "not 127.0.0.1"},
		"another source":       {from: usual, to: files(a, good, moved), want: "does not match"},
		"another name":         {from: usual, to: files(a, a.Issue("renamed")), allowed: []string{"good"}, want: "allowed names"},
		"another CA":           {from: usual, to: files(a, foreign), want: "unknown authority"},
		"expired":              {from: usual, to: files(a, expired), want: "expired"},
		"a fast clock":         {from: usual, to: files(a, a.Issue("early", testkit.Valid(issuerSkew/2, time.Hour)))},
		"two certificates":     {from: usual, to: files(a, server, client)},
		"a client without SAN": {from: usual, to: files(a, server, a.Issue("bare", testkit.Hosts()))},
		"only the CA":          {from: usual, to: files(other, good), want: "the new trusted CAs"},
		"the CA as well":       {from: usual, to: files(other, foreign)},
		"no client auth":       {from: files(nil, good), to: files(nil, server, moved)},
		"the old one expired":  {from: files(a, expired), to: files(a, moved)},
		"a CA for each member": {from: files(a, foreign), to: files(a, other.Issue("next"))},
	} {
		here := []string{"127.0.0.1"}
		credentials := credentialsOf(t, a, c.from, Policy{
			Mutual: true, AllowedCNs: c.allowed,
			Hosts: func() []string { return here }, Sources: func(context.Context) []string { return here },
		})
		before := credentials.Client()
		err := credentials.Replace(c.to)
		kept := credentials.Client() == before
		if kept != (c.want != "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s: kept %t: %v", name, kept, err)
		}
	}
}

func TestRejectedCertificateIsLoadedOnceTheAddressHasChanged(t *testing.T) {
	a := testkit.NewCA(t)
	host := "127.0.0.1"
	c := credentialsOf(t, a, Files{TrustedCA: a.CertFile}, Policy{Mutual: true, Hosts: func() []string { return []string{host} }})
	a.Issue("server", testkit.Hosts("127.0.0.9"))
	if c.Replace(c.Files()) == nil {
		t.Fatal("a certificate for another address is in service")
	}
	last := fingerprint(c.Files())
	if reported, _ := c.reloadIfChanged(&last); reported {
		t.Error("the rejection is reported again")
	}
	host = "127.0.0.9"
	if reported, _ := c.reloadIfChanged(&last); !reported || c.LoadError() != nil {
		t.Errorf("reported %t: %v", reported, c.LoadError())
	}
}

func TestEveryAddressOfACertificateIsRemembered(t *testing.T) {
	c := testkit.Value(NewCredentials(Files{}, Policy{}))(t)
	c.past.since = time.Now().Add(-24 * time.Hour)
	for i := range maxPastUses + 1 {
		c.past.add(new(x509.Certificate), fmt.Sprint(i), time.Now())
	}
	if uses, observed := c.Uses(); len(uses) != maxPastUses || observed < 24*time.Hour {
		t.Errorf("%d uses in %v", len(uses), observed)
	}
}

func TestFailingClientsAreBoundedAndForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := testkit.Value(NewCredentials(Files{}, Policy{}))(t)
		c.noteFailure("health check", io.EOF)
		for i := range 100 {
			c.noteFailure(fmt.Sprint(i), ErrRevoked)
		}
		if all := c.FailingClients(); len(all) != maxFailingClients+1 || all[0].Client != "0" {
			t.Errorf("got %v", all)
		}
		time.Sleep(RetryTime)
		c.noteFailure("1", ErrRevoked)
		time.Sleep(time.Second)
		if all := c.FailingClients(); len(all) != 1 || all[0].Last.Sub(all[0].First) != RetryTime {
			t.Errorf("got %v", all)
		}
	})
}

func TestDistrustfulClientIsReportedOnlyOnRequest(t *testing.T) {
	for _, want := range []bool{false, true} {
		c := credentialsOf(t, testkit.NewCA(t), Files{}, Policy{ReportDistrust: want})
		port := openRole(t, Role{URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: Options{Credentials: c}})[0]
		conn := testkit.Value(net.Dial("tcp", port.Addr().String()))(t)
		err := tls.Client(conn, testkit.NewCA(t).ClientConfig()).Handshake()
		io.Copy(io.Discard, conn) // The server closes the connection after it has recorded the failure.
		conn.Close()
		if all := c.FailingClients(); (len(all) == 1) != want {
			t.Errorf("after %v: got %v, want a report: %t", err, all, want)
		}
	}
}
