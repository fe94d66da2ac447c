package pki

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the files in testdata were made.

// fixtureTime returns a time on the day on which the fixtures were written.
func fixtureTime(hour, minute, second, nanosecond int) time.Time {
	return time.Date(2027, 1, 5, hour, minute, second, nanosecond, time.UTC)
}

// openFixture returns a copy of a data directory in testdata.
func openFixture(t *testing.T, dir string) Files {
	t.Helper()
	files := inMemory(t)
	testkit.Must(t, os.CopyFS(files.Root.Name(), os.DirFS(filepath.Join("testdata", dir))))
	return files
}

func fixtureFile(t *testing.T, files Files, name string) []byte {
	t.Helper()
	return testkit.Value(files.Read(name))(t)
}

// fixtureCA opens a CA whose clock stands shortly after the fixtures were written.
func fixtureCA(t *testing.T, files Files) *CA {
	t.Helper()
	return newCA(files, testkit.Value(readKeys(files))(t), func() time.Time { return fixtureTime(9, 0, 0, 0) })
}

func wantEqual[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

// The directory also has the marker tls/shared-settings.
func TestFirstPolicyAndRotationAreRead(t *testing.T) {
	files := openFixture(t, "1.13.0-dev/rotating")
	k := fixtureCA(t, files).current()
	wantEqual(t, *k, keys{
		validity: 1000 * time.Hour, step: SignNew, members: k.members, clients: k.clients,
		signerPolicy: "one", signers: []member.ID{0x4dd76345c8d310eb}, generation: 1799137222, revision: 1, signerChanges: 1,
	})
	c := testkit.Value((&Host{Files: files}).Read())(t)
	wantEqual(t, string(k.members.pem()), string(c.Members))
	wantEqual(t, string(k.clients.pem()), string(c.Clients))
	wantEqual(t, bytes.Count(c.Clients, []byte("BEGIN CERTIFICATE")), 2)
	testkit.Must(t, verifyChain(c.Peer, c.Members, fixtureTime(9, 0, 0, 0)))
	testkit.Must(t, verifyChain(c.Client, c.Clients, fixtureTime(9, 0, 0, 0)))
}

func TestFirstIssuedAndRevokedCertificatesAreRead(t *testing.T) {
	const app, gone, issuer = "7945f4e4e821c64568c703faffdbdb6b", "5b0a538d032b01bf91db1d899b334697", "e12d4a5eb6f73b59f80e434db8ead16"
	appIssued, goneIssued := fixtureTime(8, 20, 22, 157373269), fixtureTime(8, 20, 22, 404016464)
	files := openFixture(t, "1.13.0-dev/rotating")
	a := fixtureCA(t, files)
	wantEqual(t, testkit.Value(a.unexpired())(t), map[string]issuedRecord{
		app:  {User: "app", Issued: appIssued, NotAfter: appIssued.AddDate(1, 0, 0), Issuer: issuer},
		gone: {User: "gone", Issued: goneIssued, NotAfter: goneIssued.AddDate(1, 0, 0), Issuer: issuer, Revoked: true},
	})
	wantEqual(t, a.current().clients.has(issuer), true)
	revoked := testkit.Value((&Host{Files: files}).Revoked())(t)
	wantEqual(t, revoked, Revoked{gone: goneIssued.AddDate(1, 0, 0)})
	wantEqual(t, revoked.Has(certIn(t, fixtureFile(t, files, "gone.crt"))), true)
	wantEqual(t, revoked.Has(certIn(t, fixtureFile(t, files, "app.crt"))), false)
}

func TestFirstJoinTokensAreRead(t *testing.T) {
	files := openFixture(t, "1.13.0-dev/rotating")
	token := testkit.Value(ParseToken(strings.TrimSpace(string(fixtureFile(t, files, "token")))))(t)
	wantEqual(t, *testkit.Value(NewTokenStore(files).find(token.Secret))(t), TokenRecord{
		Hash: "f9a2c8bcadd61e662f7de69b81f57c3ef5511bdbf48fe9ccb7db3ec60f056759", Expires: fixtureTime(10, 20, 22, 0), Uses: 3,
	})
	store := NewTokenStore(openFixture(t, "1.13.0-dev/joined"))
	for _, want := range []TokenRecord{{
		Hash: "010da89da381be79aed01c639402601f7895e971d95bcd0c59069755e0737619", Expires: fixtureTime(9, 21, 54, 0), Uses: 2,
		Nonce: "BQ5M4VHR3HO7VNWCGVXY32BN2K",
	}, {
		Hash: "80ca540458ac29115b0e4be0fc0367f396fd083b21024b8d043c7eb3221cbae4", Expires: fixtureTime(9, 21, 54, 0), Uses: 1,
		Hosts: []JoinedHost{{
			Key:  "e6375831ab23e68c19cdb031bafecf72d9300fc49d001cb9e93f8f94c38a3b33",
			Name: "host2", URL: "https://10.0.0.2:2380", Member: 0x7dabb235e48fa439,
		}},
	}} {
		wantEqual(t, testkit.Value(store.read(want.ID()))(t), &want)
	}
}

func TestFirstMigrationsAreRead(t *testing.T) {
	plain, secure := openFixture(t, "1.13.0-dev/from-plaintext"), openFixture(t, "1.13.0-dev/from-tls")
	for _, files := range []Files{plain, secure} {
		k := fixtureCA(t, files).current()
		wantEqual(t, k.step, Migrating)
		wantEqual(t, k.migrated, true)
		wantEqual(t, k.plain, files.Root == plain.Root)
		wantEqual(t, k.trustedBy(testkit.Value((&Host{Files: files}).Read())(t)), true)
		testkit.Must(t, verifyChain(fixtureFile(t, files, filepath.Join(TLSDirectory, JoinCertFile)), k.members.pem(), fixtureTime(9, 0, 0, 0)))
	}
	fixtureFile(t, plain, filepath.Join(TLSDirectory, PlaintextFile))

	old, previous := fixtureFile(t, secure, "old.crt"), fixtureFile(t, secure, filepath.Join(TLSDirectory, PreviousCertFile))
	wantEqual(t, testkit.Value(tls.X509KeyPair(previous, previous))(t).Leaf.Raw, certIn(t, old).Raw)
	testkit.Contains(t, string(fixtureCA(t, secure).current().members.pem()), string(old))
}

func TestFirstRenewableCertificatesAreRenewedOrStayRevoked(t *testing.T) {
	files := openFixture(t, "1.14.0")
	a := fixtureCA(t, files)
	var listed []string
	for _, e := range testkit.Value(a.clientEntries())(t) {
		listed = append(listed, e.Of+" "+e.Serial+" "+e.Note)
	}
	wantEqual(t, listed, []string{
		"user alice 512404e237ca4c53dc1525000a0192c53f097c17 ",
		"user app 74423d3cc657e9168194c401b5563ffa5a4f0ae0 renewable",
		"user gone 18907ff6b0f104690d1d0d0154834c331dcae7e8 revoked",
	})

	renewWhenDue := func(cert *x509.Certificate) (*adminclient.ClientCertificate, error) {
		a.now = func() time.Time { return clientcert.PeriodOf(cert).DueAt().Add(time.Second) }
		return a.RenewClient(cert)
	}
	app, gone := certIn(t, fixtureFile(t, files, "app.crt")), certIn(t, fixtureFile(t, files, "gone.crt"))
	renewed := testkit.Value(renewWhenDue(app))(t).Certificate
	testkit.Must(t, verifyChain(renewed, fixtureFile(t, files, "tls/clients.crt"), app.NotAfter.Add(time.Hour)))
	next := certIn(t, renewed)
	wantEqual(t, next.RawSubjectPublicKeyInfo, app.RawSubjectPublicKeyInfo)
	wantEqual(t, next.Subject.CommonName, "app")
	wantEqual(t, clientcert.PeriodOf(next).Lifetime(), 240*time.Hour)
	wantEqual(t, clientcert.IsRenewable(next), true)

	_, err := renewWhenDue(gone)
	wantError(t, err, "revoked")
	wantEqual(t, testkit.Value((&Host{Files: files}).Revoked())(t).hasKey(clientcert.IdentifyKey(gone.RawSubjectPublicKeyInfo)), true)
}

func TestFirstMigrationOfAClientPortIsRead(t *testing.T) {
	previous := testkit.Value((&Host{Files: openFixture(t, "2.0.0-dev")}).PreviousClient())(t)
	wantEqual(t, previous, PreviousClient{CertFile: "/etc/ssl/member.crt", KeyFile: "/etc/ssl/member.key"})
}
