package pki

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// These constants describe the directory that version 1.4.0 wrote: its member, and the secret of
// its sealed keys.
const (
	released       = "testdata/1.4.0"
	releasedMember = member.ID(0x1a228acbd56696a1)
	releasedURL    = "https://127.0.0.1:35533"
	releasedSecret = "the secret of this test, and of nothing else"
)

func releasedFile(t *testing.T, name string) []byte {
	t.Helper()
	text := testkit.Value(os.ReadFile(filepath.Join(released, name)))(t)
	return text
}

func releasedCertificate(t *testing.T, name string) *x509.Certificate {
	t.Helper()
	cert := certIn(t, releasedFile(t, name))
	return cert
}

// withReleasedCA runs a test on a copy of that directory, once with plain keys and once with sealed keys.
// The clock is fixed at one minute after the directory was written.
func withReleasedCA(t *testing.T, test func(*testing.T, *testFleet)) {
	t.Helper()
	for name, secret := range map[string][]byte{"plain": nil, "sealed": []byte(releasedSecret)} {
		t.Run(name, func(t *testing.T) {
			files := inMemory(t)
			testkit.Must(t, os.CopyFS(files.Root.Name(), os.DirFS(released)))
			if files.Secret = secret; secret != nil {
				testkit.Must(t, files.Root.Rename("keys.sealed", KeysFile))
			}
			f := emptyFleet(t, releasedCertificate(t, "app.crt").NotBefore.Add(clockSkew+time.Minute))
			f.add(member.Member{ID: releasedMember, Name: "one", PeerURLs: []string{releasedURL}}, files)
			testkit.Must(t, f.serve(releasedURL))
			test(t, f)
		})
	}
}

// checkRenewed checks that a host has new certificates for its old key, and that they verify
// against the old trust bundles.
func checkRenewed(t *testing.T, h *Host, now time.Time) {
	t.Helper()
	c := testkit.Value(h.Read())(t)
	for trusted, shown := range map[string][]byte{"tls/members.crt": c.Peer, "tls/clients.crt": c.Client} {
		testkit.Must(t, verifyChain(shown, releasedFile(t, trusted), now))
		pair := testkit.Value(tls.X509KeyPair(shown, releasedFile(t, "tls/member.key")))(t)
		if cert := pair.Leaf; MemberOf(cert) != releasedMember || nameIn(cert) != "one" || !cert.NotAfter.After(releasedCertificate(t, "tls/peer.crt").NotAfter) {
			t.Errorf("below %s the host has a certificate of %v until %v", trusted, cert.Subject, cert.NotAfter)
		}
	}
}

func TestCAOfVersion140KeepsItsClientCertificates(t *testing.T) {
	withReleasedCA(t, func(t *testing.T, f *testFleet) {
		t.Helper()
		app, gone := releasedCertificate(t, "app.crt"), releasedCertificate(t, "gone.crt")
		checkRefused := func(wantApp bool) {
			t.Helper()
			if list, err := f.firstHost().Revoked(); err != nil || !list.Has(gone) || list.Has(app) != wantApp {
				t.Errorf("the member's revocation list is %v: %v", list, err)
			}
		}
		checkRefused(false)
		a := f.open()
		list := testkit.Value(a.clientEntries())(t)
		want := []adminclient.Entry{
			{Of: "user app", NotAfter: app.NotAfter, Serial: app.SerialNumber.Text(16)},
			{Of: "user gone", NotAfter: gone.NotAfter, Serial: gone.SerialNumber.Text(16), Note: "revoked"},
		}
		if !slices.EqualFunc(list, want, func(e, w adminclient.Entry) bool {
			return e.Of == w.Of && e.Serial == w.Serial && e.Note == w.Note && e.NotAfter.Unix() == w.NotAfter.Unix()
		}) {
			t.Errorf("the list is %+v, want %+v", list, want)
		}
		testkit.Value(a.Revoke("app"))(t)
		testkit.Must(t, f.pass(a))
		checkRefused(true)
	})
}

func TestCAOfVersion140KeepsItsJoinToken(t *testing.T) {
	withReleasedCA(t, func(t *testing.T, f *testFleet) {
		t.Helper()
		token := testkit.Value(ParseToken(strings.TrimSpace(string(releasedFile(t, "token")))))(t)
		if !token.MatchesCA(f.open().current().members.pem()) {
			t.Error("the token pins another CA")
		}
		i := testkit.Value(NewTokenStore(f.firstHost().Files).find(token.Secret))(t)
		testkit.Must(t, i.checkUsable(f.now, fakeMembership{}))
		wantRejection(t, i.checkUsable(f.now.Add(time.Hour), fakeMembership{}), "the token expired")
		if i.Uses != 2 {
			t.Errorf("the token is for %d hosts", i.Uses)
		}
	})
}

func TestCAOfVersion140SignsAndRenews(t *testing.T) {
	withReleasedCA(t, func(t *testing.T, f *testFleet) {
		t.Helper()
		f.open() // This may rewrite the keys.
		a := f.open()
		if k := a.current(); k.validity != DefaultValidity || k.signerPolicy != "" {
			t.Errorf("certificates live for %v, and the signers are %q", k.validity, k.signerPolicy)
		}
		made := f.signClient(a, "new", time.Hour)
		testkit.Must(t, f.verify(made.Certificate, releasedFile(t, "tls/clients.crt")))
		f.now = f.now.Add(DefaultValidity * 3 / 4)
		testkit.Must(t, f.pass(a))
		checkRenewed(t, f.firstHost(), f.now)
		if list, err := f.firstHost().Revoked(); err != nil || !list.Has(releasedCertificate(t, "gone.crt")) {
			t.Errorf("the member's revocation list is %v: %v", list, err)
		}
		text := testkit.Value(f.firstHost().Files.Read(KeysFile))(t)
		if plain := bytes.Contains(text, []byte("PRIVATE KEY")); plain != (f.firstHost().Files.Secret == nil) {
			t.Errorf("the keys are plain: %t", plain)
		}
	})
}

func TestCAOfVersion140ReissuesExpiredCertificates(t *testing.T) {
	withReleasedCA(t, func(t *testing.T, f *testFleet) {
		t.Helper()
		f.now = f.now.Add(8 * DefaultValidity)
		if f.verify(f.certificates(releasedURL).Peer, releasedFile(t, "tls/members.crt")) == nil {
			t.Fatal("the certificate has not expired")
		}
		log := slog.New(slog.DiscardHandler)
		ring := testkit.Value(OpenKeyring(f.firstHost().Files, log))(t)
		a := ring.CA()
		a.now = func() time.Time { return f.now }

		// A host without the CA keys asks a signer.
		host := &Host{Files: inMemory(t), Reload: func(context.Context) error { return nil }, now: a.now}
		testkit.Must(t, os.CopyFS(filepath.Join(host.Files.Root.Name(), TLSDirectory), os.DirFS(filepath.Join(released, TLSDirectory))))
		empty := testkit.Value(OpenKeyring(host.Files, log))(t)
		l := listener(t, a, Protocol)
		cluster := &fakeCluster{all: append(slices.Clone(f.all), member.Member{ID: 2, Name: "two", PeerURLs: []string{"https://" + l.Addr().String()}}), leaderless: true}
		serve(t, NewJoinServer(ring, NewTokenStore(f.firstHost().Files), cluster, log), l)
		r := &Recovery{
			Fleet: Fleet{Self: releasedMember, Host: host, Members: cluster.Members}, Keyring: empty, Known: cluster.Known,
			URLs: []string{releasedURL}, Locator: fixedLocator{}, Logger: log,
		}
		testkit.Must(t, r.step(t.Context()))
		checkRenewed(t, host, f.now)

		// A signer reissues its own certificates.
		testkit.Must(t, f.firstHost().ReissueExpired(a))
		checkRenewed(t, f.firstHost(), f.now)
	})
}
