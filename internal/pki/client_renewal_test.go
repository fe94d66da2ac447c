package pki

import (
	"crypto/x509"
	"errors"
	"io/fs"
	"slices"
	"testing"
	"time"

	"kvd/internal/pki/clientcert"
	"kvd/internal/testkit"
)

const renewableLifetime = 10 * time.Hour

func (f *testFleet) signRenewable(a *CA, user string) *x509.Certificate {
	f.t.Helper()
	return certIn(f.t, testkit.Value(a.SignRenewableClient(newKey(f.t).Public(), user, renewableLifetime))(f.t).Certificate)
}

// renew lets the renewal of a certificate become due, and returns its successor.
func (f *testFleet) renew(a *CA, cert *x509.Certificate) *x509.Certificate {
	f.t.Helper()
	f.now = clientcert.PeriodOf(cert).DueAt().Add(time.Second)
	return certIn(f.t, testkit.Value(a.RenewClient(cert))(f.t).Certificate)
}

// otherSigner returns a signer that has a's keys and records, and learns of no later change.
func (f *testFleet) otherSigner(a *CA) *CA {
	other := newCA(inMemory(f.t), a.current(), a.now)
	sendRecords(f.t, a, other)
	return other
}

func sendRecords(t *testing.T, from, to *CA) {
	testkit.Must(t, to.mergeIssued(testkit.Value(from.unexpired())(t)))
}

func TestRenewalKeepsTheKeyUserAndLifetimeAndLeavesFewRecords(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	first := f.signRenewable(a, "app")
	idle := f.otherSigner(a)
	cert := first
	for range 20 {
		if early := testkit.Value(a.RenewClient(cert))(t); early != nil {
			t.Fatal("a new certificate was renewed")
		}
		next := f.renew(a, cert)
		if repeated := f.renew(a, cert); !slices.Equal(next.RawTBSCertificate, repeated.RawTBSCertificate) {
			t.Fatal("a repeated request got another certificate")
		}
		cert = next
		sendRecords(t, a, idle)
	}
	if !sameKey(cert, first) || cert.Subject.CommonName != "app" || clientcert.PeriodOf(cert).Lifetime() != renewableLifetime {
		t.Errorf("the last certificate is for %s, and has the period %v", cert.Subject, clientcert.PeriodOf(cert))
	}
	for _, signer := range []*CA{a, idle} {
		if records := testkit.Value(fs.ReadDir(signer.files.Root.FS(), issuedDirectory))(t); len(records) > 3 {
			t.Errorf("a signer has %d records", len(records))
		}
	}
}

func TestRenewalIsDenied(t *testing.T) {
	for reason, present := range map[string]func(*testFleet, *CA, *x509.Certificate) *x509.Certificate{
		"without --renewable": func(f *testFleet, a *CA, cert *x509.Certificate) *x509.Certificate {
			_, err := a.SignClient(cert.PublicKey, "app", renewableLifetime)
			wantError(t, err, "both ordinary and renewable")
			return certIn(t, f.signClient(a, "app", renewableLifetime).Certificate)
		},
		"has expired": func(f *testFleet, _ *CA, cert *x509.Certificate) *x509.Certificate {
			f.now = cert.NotAfter
			return cert
		},
		"is revoked": func(f *testFleet, a *CA, cert *x509.Certificate) *x509.Certificate {
			next := f.renew(a, cert)
			if revoked := testkit.Value(a.Revoke(string(clientcert.SerialOf(cert))))(t); len(revoked) != 2 {
				t.Errorf("the revoked certificates are %+v", revoked)
			}
			return next
		},
		"no record": func(f *testFleet, a *CA, _ *x509.Certificate) *x509.Certificate {
			return f.signRenewable(f.otherSigner(a), "app")
		},
		"CA has been replaced": func(f *testFleet, a *CA, _ *x509.Certificate) *x509.Certificate {
			stolen := a.current().clients
			testkit.Value(a.Rotate())(t)
			f.passes(a, 3)
			onRecord := f.signRenewable(a, "app") // The old CA signs a copy of it.
			return certIn(t, testkit.Value(stolen.issue(onRecord, onRecord.PublicKey))(t))
		},
	} {
		f := newFleet(t)
		a := f.open()
		cert := present(f, a, f.signRenewable(a, "app"))
		f.now = f.now.Add(renewableLifetime * 3 / 4)
		_, err := a.RenewClient(cert)
		wantError(t, err, reason)
	}
}

func TestRenewalThatRacesARevocationGainsNothing(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	cert := f.signRenewable(a, "app")
	behind := f.otherSigner(a)
	testkit.Value(a.Revoke("app"))(t)
	next := f.renew(behind, cert)
	if !testkit.Value(a.revoked())(t).Has(next) {
		t.Error("members accept a successor that the revoking signer does not know")
	}
	sendRecords(t, behind, a)
	f.now = cert.NotAfter.Add(time.Minute)
	if !testkit.Value(a.revoked())(t).Has(next) {
		t.Error("the successor works once the revoked certificate has expired")
	}
}

func TestRenewalThatRacesARotationStaysWithTheOldCA(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	cert := f.signRenewable(a, "app")
	behind := f.otherSigner(a)
	testkit.Value(a.Rotate())(t)
	f.passes(a, 3)
	testkit.Value(a.SignRenewableClient(cert.PublicKey, "app", renewableLifetime))(t)
	next := f.renew(behind, cert)
	sendRecords(t, behind, a)
	f.passes(a, 3)
	if a.current().clients.issuerOf(next) != nil {
		t.Error("the successor keeps the old CA trusted, or comes from the new one")
	}
}

func TestRevokedKeyIsNeverCertifiedAgain(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	keys := []any{certIn(t, f.signClient(a, "app", time.Hour).Certificate).PublicKey, f.signRenewable(a, "app").PublicKey}
	testkit.Value(a.Revoke("app"))(t)
	for range 2 { // The revoked certificates have expired in the second round.
		for _, key := range keys {
			_, ordinary := a.SignClient(key, "app", time.Hour)
			_, renewable := a.SignRenewableClient(key, "other", time.Hour)
			if !errors.Is(ordinary, clientcert.ErrKeyRevoked) || !errors.Is(renewable, clientcert.ErrKeyRevoked) {
				t.Errorf("at %v: %v, %v", f.now, ordinary, renewable)
			}
		}
		f.now = f.now.Add(2 * renewableLifetime)
		f.signClient(a, "other", time.Hour) // This removes expired records.
		a = f.open()
	}
}

func TestRepeatedRequestIssuesACertificateOnlyIfNeeded(t *testing.T) {
	const lifetime = 30 * time.Hour
	f := newFleet(t)
	a := f.open()
	last := f.signClient(a, "app", lifetime)
	expect := func(what string, validity time.Duration, wantNew bool) {
		t.Helper()
		f.now = f.now.Add(time.Second)
		next := f.reissueClient(a, last, validity)
		if isSame := slices.Equal(certIn(t, next.Certificate).RawTBSCertificate, certIn(t, last.Certificate).RawTBSCertificate); isSame == wantNew {
			t.Errorf("%s: the certificate is the same: %t", what, isSame)
		}
		last = next
	}
	expect("a repetition", lifetime, false)
	f.now = f.now.Add(lifetime / 3)
	expect("after a third", lifetime, true)
	expect("another lifetime", time.Hour, true)
	expect("the first lifetime again", lifetime, true)
	f.rotate()
	a = f.open()
	expect("a new CA", lifetime, true)
}

func TestRotationWaitsForEveryKeyOfAUser(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	ordinary := certIn(t, f.signClient(a, "script", renewableLifetime).Certificate)
	renewable := f.signRenewable(a, "app")
	testkit.Value(a.Rotate())(t)
	f.passes(a, 3)
	f.signClient(a, "script", renewableLifetime)
	f.signRenewable(a, "app")
	f.now = f.now.Add(2 * maxClientGrace)
	for i, cert := range []*x509.Certificate{renewable, ordinary} {
		f.passes(a, 2)
		if r := testkit.Value(a.rotation(noClients))(t); !r.InProgress() || len(r.Keys) != 2-i || len(r.Users) > 0 {
			t.Fatalf("after %d revocations, the rotation is %+v", i, r)
		}
		testkit.Value(a.Revoke(string(clientcert.SerialOf(cert))))(t)
	}
	f.passes(a, 2)
	if a.current().step != Idle {
		t.Error("the rotation waits for a revoked key")
	}
}

func TestCertificateOfAnOlderSignerIsReplacedByAnyKey(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	older := issuedRecord{User: "app", Issued: f.now.Add(-time.Hour), NotAfter: f.now.Add(time.Hour), Issuer: a.current().clients.active().id()}
	testkit.Must(t, a.mergeIssued(map[string]issuedRecord{serial().Text(16): older}))
	f.signRenewable(a, "app")
	if all := testkit.Value(a.Expiries())(t); len(all) != 1 || !all[0].Serial.IsRenewable() {
		t.Errorf("the expiries are %+v", all)
	}
}

func TestClockThatIsBrieflyAheadErasesNoRecord(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	cert := f.signRenewable(a, "app")
	records := testkit.Value(a.unexpired())(t)
	f.now = f.now.Add(2 * renewableLifetime)
	testkit.Must(t, a.mergeIssued(records))
	f.renew(a, cert)
}
