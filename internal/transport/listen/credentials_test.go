package listen

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// install replaces a member's certificate and key files with the named ones, by renaming.
func install(t testing.TB, a *testkit.CA, name string, files ...string) {
	t.Helper()
	for i, ending := range []string{".crt", ".key"}[:len(files)] {
		text := testkit.Value(os.ReadFile(a.File(name + ending)))(t)
		testkit.Must(t, os.WriteFile(files[i]+".new", text, 0o600))
		testkit.Must(t, os.Rename(files[i]+".new", files[i]))
	}
}

// presentedName returns the common name of the certificate that a port presents.
func presentedName(t *testing.T, port *Port, config *tls.Config) string {
	t.Helper()
	client, err := handshake(t, port, config)
	if err != nil {
		return err.Error()
	}
	return client.ConnectionState().PeerCertificates[0].Subject.CommonName
}

func TestReloadReplacesAllFilesOrNone(t *testing.T) {
	ca, other := testkit.NewCA(t), testkit.NewCA(t)
	ca.Issue("first")
	ca.Issue("second")
	cert, key, trusted := ca.File("now.crt"), ca.File("now.key"), ca.File("trusted.crt")
	install(t, ca, "first", cert, key)
	install(t, ca, "ca", trusted)
	files := Files{Cert: cert, Key: key, TrustedCA: trusted}
	credentials := credentialsOf(t, ca, files, Policy{})
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentials}))[0]
	serveEcho(t, port)
	alice, bob := ca.ClientConfig(ca.Issue("alice")), ca.ClientConfig(other.Issue("bob"))
	served := func(when, name string, toAlice, toBob bool) {
		t.Helper()
		if got := presentedName(t, port, alice); got != name {
			t.Errorf("%s: the port shows %q, want %q", when, got, name)
		}
		if got := credentials.Client(); clientName(t, got) != name {
			t.Errorf("%s: to others it shows %q, want %q", when, clientName(t, got), name)
		}
		if echoes(t, port, alice) != toAlice || echoes(t, port, bob) != toBob {
			t.Errorf("%s: it is not alice %t, bob %t", when, toAlice, toBob)
		}
	}
	served("at first", "first", true, false)

	install(t, ca, "second", cert)
	install(t, other, "ca", trusted)
	if err := credentials.Replace(files); err == nil || !strings.Contains(err.Error(), cert) {
		t.Errorf("a certificate without its key: %v", err)
	}
	if credentials.LoadError() == nil {
		t.Error("no fault is shown")
	}
	served("with half of the new files", "first", true, false)

	install(t, ca, "second", cert, key)
	if err := credentials.Replace(files); err != nil || credentials.LoadError() != nil {
		t.Errorf("whole: %v, %v", err, credentials.LoadError())
	}
	served("with the new files", "second", false, true)
}

func clientName(t *testing.T, config *tls.Config) string {
	t.Helper()
	shown := testkit.Value(config.GetClientCertificate(nil))(t)
	return shown.Leaf.Subject.CommonName
}

func TestTLSSessionIsNotResumedAfterAReload(t *testing.T) {
	ca, other := testkit.NewCA(t), testkit.NewCA(t)
	trusted := ca.File("trusted.crt")
	install(t, ca, "ca", trusted)
	credentials := credentialsOf(t, ca, Files{TrustedCA: trusted}, Policy{})
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentials}))[0]
	serveEcho(t, port)
	alice := ca.ClientConfig(ca.Issue("alice"))
	alice.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	resumed := func() bool {
		client, err := handshake(t, port, alice)
		return err == nil && client.ConnectionState().DidResume
	}
	if !echoes(t, port, alice) || !resumed() {
		t.Fatal("no session to begin with")
	}
	install(t, other, "ca", trusted)
	testkit.Must(t, credentials.Replace(credentials.files))
	if resumed() || echoes(t, port, alice) {
		t.Error("alice was let in with her old session")
	}
}

func TestFilesAreReloadedOnceTheyAreStable(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("first")
	ca.Issue("second")
	ca.Issue("third")
	cert, key := ca.File("now.crt"), ca.File("now.key")
	install(t, ca, "first", cert, key)
	other, otherKey := ca.File("other.crt"), ca.File("other.key")
	install(t, ca, "first", other, otherKey)
	credentials := credentialsOf(t, ca, Files{Cert: cert, Key: key, AnonymousCert: other, AnonymousKey: otherKey}, Policy{})
	var last string
	look := func(want bool, name string) error {
		t.Helper()
		read, err := credentials.reloadIfChanged(&last)
		if read != want {
			t.Errorf("read: %t, %v", read, err)
		}
		if got := clientName(t, credentials.Client()); got != name {
			t.Errorf("it shows %s, want %s", got, name)
		}
		return err
	}
	look(false, "first") // Nothing is loaded.
	look(false, "first") // The files have not changed.

	install(t, ca, "second", cert)
	look(false, "first") // The files are still changing.
	install(t, ca, "second", cert, key)
	look(false, "first") // The files are still changing.
	if err := look(true, "second"); err != nil {
		t.Error(err)
	}

	testkit.Must(t, os.Remove(key))
	look(false, "second") // The files are still changing.
	if err := look(true, "second"); err == nil || credentials.LoadError() == nil {
		t.Errorf("a key that is gone: %v, %v", err, credentials.LoadError())
	}
	look(false, "second") // The error is reported only once.

	install(t, ca, "third", cert, key)
	look(false, "second") // The files are still changing.
	if err := look(true, "third"); err != nil || credentials.LoadError() != nil {
		t.Errorf("once all is there: %v, %v", err, credentials.LoadError())
	}

	install(t, ca, "second", other, otherKey)
	look(false, "third") // The files are still changing.
	look(true, "third")
}

// If loading fails because the process is out of file descriptors, it must be retried although the
// files do not change again.
func TestReloadIsRetriedAfterATemporaryError(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("first")
	ca.Issue("second")
	cert, key := ca.File("now.crt"), ca.File("now.key")
	install(t, ca, "first", cert, key)
	credentials := credentialsOf(t, ca, Files{Cert: cert, Key: key}, Policy{})
	install(t, ca, "second", cert, key)
	var last string
	credentials.reloadIfChanged(&last) // Nothing is loaded, because the files are still changing.
	var limit unix.Rlimit
	testkit.Must(t, unix.Getrlimit(unix.RLIMIT_NOFILE, &limit))
	testkit.Must(t, unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Max: limit.Max}))
	_, err := credentials.reloadIfChanged(&last)
	if again := unix.Setrlimit(unix.RLIMIT_NOFILE, &limit); again != nil {
		t.Fatal(again)
	}
	if !errors.Is(err, unix.EMFILE) {
		t.Fatalf("without a descriptor: %v", err)
	}
	if read, err := credentials.reloadIfChanged(&last); !read || err != nil || clientName(t, credentials.Client()) != "second" {
		t.Errorf("with one: read %t, %v", read, err)
	}
}

func TestChangedSymbolicLinkTriggersAReload(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("first")
	ca.Issue("second")
	for _, name := range []string{"first", "second"} {
		dir := ca.File("dir-" + name)
		testkit.Must(t, os.Mkdir(dir, 0o700))
		install(t, ca, name, dir+"/tls.crt", dir+"/tls.key")
	}
	data := ca.File("..data")
	point := func(name string) {
		testkit.Must(t, os.Symlink(ca.File("dir-"+name), data+".new"))
		testkit.Must(t, os.Rename(data+".new", data))
	}
	point("first")
	credentials := credentialsOf(t, ca, Files{Cert: data + "/tls.crt", Key: data + "/tls.key"}, Policy{})
	point("second")
	var last string
	for _, want := range []bool{false, true} {
		if read, err := credentials.reloadIfChanged(&last); read != want || err != nil {
			t.Errorf("read: %t, %v", read, err)
		}
	}
	if got := clientName(t, credentials.Client()); got != "second" {
		t.Errorf("it shows %s", got)
	}
}

func TestFollowPollsAtEachIntervalUntilCanceled(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("first")
	ca.Issue("second")
	cert, key := ca.File("now.crt"), ca.File("now.key")
	install(t, ca, "first", cert, key)
	credentials := credentialsOf(t, ca, Files{Cert: cert, Key: key}, Policy{})
	synctest.Test(t, func(t *testing.T) {
		reported := make(chan error, 1)
		done := make(chan error, 1)
		ctx, cancel := context.WithCancel(t.Context())
		go func() { done <- credentials.Follow(ctx, time.Second, func(err error) { reported <- err }) }()
		begun := time.Now()
		install(t, ca, "second", cert, key)
		if err := <-reported; err != nil {
			t.Error(err)
		}
		if took := time.Since(begun); took != 2*time.Second {
			t.Errorf("followed after %s", took)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

func TestExpiryIsTheEarliestInAChainAndTheLatestAmongCAs(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("me")
	ca.Revoke("revoked.crl")
	soon := time.Now().Add(time.Minute).Truncate(time.Second)
	ca.Intermediate("short", testkit.Valid(-time.Hour, time.Minute))
	for name, with := range map[string]string{"me": "short", "ca": "short"} {
		text := testkit.Value(os.ReadFile(ca.File(name + ".crt")))(t)
		more := testkit.Value(os.ReadFile(ca.File(with + ".crt")))(t)
		testkit.Must(t, os.WriteFile(ca.File(name+"-chain.crt"), append(text, more...), 0o600))
	}
	c := credentialsOf(t, ca, Files{
		Cert: ca.File("me-chain.crt"), Key: ca.File("me.key"), ClientCert: ca.File("me.crt"), ClientKey: ca.File("me.key"),
		TrustedCA: ca.File("ca-chain.crt"), CRL: ca.File("revoked.crl"),
	}, Policy{})
	near := map[string]bool{}
	for _, e := range c.Expiries() {
		near[e.What] = e.At.Sub(soon) < time.Minute
	}
	want := map[string]bool{"certificate": true, "client certificate": false, "trusted CA": false, "CRL": false}
	for what := range want {
		if is, known := near[what]; !known || is != want[what] {
			t.Errorf("%s: soon %t, known %t", what, is, known)
		}
	}
}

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

// revoke writes the CA's revocation list to revoked.crl, in PEM if armored is true and otherwise in
// DER.
func revoke(t testing.TB, ca *testkit.CA, armored bool, certs ...testkit.Cert) {
	t.Helper()
	if path := ca.Revoke("revoked.crl", certs...); armored {
		der := testkit.Value(os.ReadFile(path))(t)
		testkit.Must(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der}), 0o600))
	}
}

// echoes reports whether an echoing port accepts a client.
func echoes(t *testing.T, port *Port, config *tls.Config) bool {
	t.Helper()
	client, err := handshake(t, port, config)
	if err != nil {
		return false
	}
	if _, err := client.Write([]byte("x")); err != nil {
		return false
	}
	_, err = io.ReadFull(client, make([]byte, 1)) // TLS 1.3 reports a rejection only now.
	return err == nil
}

func TestCredentialsLoadFromFilesInUTF16(t *testing.T) {
	ca := testkit.NewCA(t)
	own, bob := ca.Issue("own"), ca.Issue("bob")
	revoke(t, ca, true, bob)
	files := Files{Cert: own.CertFile, Key: own.KeyFile, TrustedCA: ca.CertFile, CRL: ca.File("revoked.crl")}
	testkit.SaveAsUTF16(t, files.Cert, files.Key, files.TrustedCA, files.CRL)
	port := openRole(t, secureRole(t, ca, Options{Credentials: testkit.Value(NewCredentials(files, Policy{}))(t)}))[0]
	serveEcho(t, port)
	if !echoes(t, port, ca.ClientConfig(own)) || echoes(t, port, ca.ClientConfig(bob)) {
		t.Error("the port must accept exactly the certificate that is not revoked")
	}
}

func TestRevokedCertificatesAreRejected(t *testing.T) {
	for _, armored := range []bool{false, true} {
		ca := testkit.NewCA(t)
		list := ca.File("revoked.crl")
		alice, bob := ca.Issue("alice"), ca.Issue("bob")
		revoke(t, ca, armored, bob, ca.Issue("carol"))
		var logged bytes.Buffer
		credentials := credentialsOf(t, ca, Files{TrustedCA: ca.CertFile, CRL: list}, Policy{})
		port := openRole(t, secureRole(t, ca, Options{Credentials: credentials, Log: slog.New(slog.NewTextHandler(&logged, nil))}))[0]
		serveEcho(t, port)
		if !echoes(t, port, ca.ClientConfig(alice)) {
			t.Error("alice was rejected")
		}
		if echoes(t, port, ca.ClientConfig(bob)) {
			t.Error("bob was let in, though revoked")
		}
		revoke(t, ca, armored, alice)
		testkit.Must(t, credentials.Replace(credentials.files))
		if echoes(t, port, ca.ClientConfig(alice)) {
			t.Error("alice was let in, though revoked meanwhile")
		}
		if !echoes(t, port, ca.ClientConfig(bob)) {
			t.Error("bob was rejected although no longer revoked")
		}
		port.Close()
		if !strings.Contains(logged.String(), "is revoked by") {
			t.Errorf("logged %s", logged.String())
		}
	}
}

func TestOneFileMayHoldTheCRLsOfSeveralCAs(t *testing.T) {
	ca, other := testkit.NewCA(t), testkit.NewCA(t)
	alice, bob := ca.Issue("alice"), ca.Issue("bob")
	var both []byte
	for issuer, cert := range map[*testkit.CA]testkit.Cert{ca: alice, other: bob} {
		list := issuer.File("revoked.crl")
		revoke(t, issuer, true, cert)
		text := testkit.Value(os.ReadFile(list))(t)
		both = append(both, text...)
	}
	list := ca.File("both.crl")
	testkit.Must(t, os.WriteFile(list, both, 0o600))
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile, CRL: list}, Policy{})}))[0]
	serveEcho(t, port)
	if !echoes(t, port, ca.ClientConfig(ca.Issue("carol"))) {
		t.Error("carol was rejected")
	}
	if echoes(t, port, ca.ClientConfig(alice)) || echoes(t, port, ca.ClientConfig(bob)) {
		t.Error("one was let in, though revoked")
	}
}

func TestCRLDoesNotRejectClientsWithoutCertificates(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Revoke("revoked.crl", ca.Issue("bob"))
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{CRL: ca.File("revoked.crl")}, Policy{})}))[0]
	serveEcho(t, port)
	if !echoes(t, port, ca.ClientConfig()) {
		t.Error("the client was rejected")
	}
}
