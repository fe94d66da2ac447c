package listen

import (
	"context"
	"crypto/tls"
	"errors"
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
