package pki

import (
	"bytes"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestCertificatesAreRenewedAfterTwoThirdsOfValidity(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	testkit.Must(t, f.pass(a)) // This puts the member IDs into the certificates.
	first := f.notAfter(f.all[1].PeerURLs[0])
	for _, c := range []struct {
		after   time.Duration
		renewed bool
	}{{DefaultValidity / 2, false}, {2*DefaultValidity/3 - 24*time.Hour, false}, {2 * DefaultValidity / 3, true}} {
		f.now = first.Add(-DefaultValidity + c.after)
		testkit.Must(t, f.pass(a))
		for url := range f.hosts {
			if renewed := f.notAfter(url).After(first.Add(time.Minute)); renewed != c.renewed {
				t.Errorf("after %v: %s is renewed: %t", c.after, url, renewed)
			}
		}
	}
	for i, m := range f.all {
		cert := certIn(t, f.certificates(m.PeerURLs[0]).Client)
		if MemberOf(cert) != m.ID || cert.Subject.CommonName != "member "+m.Name || cert.VerifyHostname(m.Name) != nil || cert.VerifyHostname("127.0.0.2") != nil || len(cert.IPAddresses) != 3 {
			t.Errorf("member %d has the certificate of %v", i, cert.Subject)
		}
	}
}

func TestRestoredMembersGetCertificatesForNewIDs(t *testing.T) {
	for _, restored := range []bool{true, false} {
		f := newFleet(t)
		a := f.open()
		testkit.Must(t, f.pass(a)) // This puts the member IDs into the certificates.
		for i := range f.all {
			if !restored { // The members were removed and added again instead.
				f.removed = append(f.removed, f.all[i].ID)
			}
			f.all[i].ID += 10
		}
		testkit.Must(t, f.pass(a))
		for _, m := range f.all {
			cert := certIn(t, f.certificates(m.PeerURLs[0]).Peer)
			if made := MemberOf(cert) == m.ID; made != restored {
				t.Errorf("restored: %t; member %s has the certificate of %s", restored, m.ID, MemberOf(cert))
			}
		}
	}
}

func TestSignerReissuesItsCertificatesAfterLongDowntime(t *testing.T) {
	f := newFleet(t)
	f.now = f.now.Add(2 * DefaultValidity)
	testkit.Must(t, f.firstHost().ReissueExpired(f.open()))
	if end := f.notAfter(f.all[0].PeerURLs[0]); !end.After(f.now) {
		t.Errorf("the host's certificate expired at %v", end)
	}
}

func TestSignerReissuesItsCertificatesAfterClockWasAhead(t *testing.T) {
	f := newFleet(t)
	a, right := f.open(), f.now
	f.now = right.Add(2 * DefaultValidity)
	testkit.Must(t, f.firstHost().ReissueExpired(a))
	f.now = right
	testkit.Must(t, f.firstHost().ReissueExpired(a))
	f.check("the clock was set")
}

func TestRenewalWithClockBehindKeepsCertificatesValid(t *testing.T) {
	f := newFleet(t)
	f.all = f.all[:1] // The other members would be unreachable.
	a, right := f.open(), f.now
	f.now = right.Add(-2 * DefaultValidity) // like a host that boots without a clock battery
	testkit.Must(t, f.pass(a))
	f.now = right
	f.check("the clock was set")
}

func TestSuspendedSignerReissuesItsCertificatesWithoutPeers(t *testing.T) {
	f := newFleet(t)
	f.now = f.now.Add(2 * DefaultValidity)
	f.restart()
	r := &Recovery{Fleet: Fleet{Self: 1, Host: f.firstHost()}, Keyring: f.rings[urlOf("one")], Known: (&fakeCluster{all: f.all}).Known}
	testkit.Must(t, r.step(t.Context()))
	if end := f.served[f.all[0].PeerURLs[0]].NotAfter; !end.After(f.now) {
		t.Errorf("the certificate in use expired at %v", end)
	}
}

func TestRenewalAddsNewAddressOfMovedMember(t *testing.T) {
	f := newFleet(t)
	m := &f.all[1]
	m.PeerURLs = append(m.PeerURLs, "https://10.0.0.9:2380") // kvctl member update
	m.ClientURLs = []string{"https://two.example.com:2379", "https://zwölf:2379"}
	a := f.open()
	testkit.Must(t, f.pass(a))
	for _, host := range []string{"two", "10.0.0.9", "two.example.com"} {
		if err := f.served[m.PeerURLs[0]].VerifyHostname(host); err != nil {
			t.Error(err)
		}
	}
	before := f.served[m.PeerURLs[0]]
	testkit.Must(t, f.pass(a))
	if f.served[m.PeerURLs[0]] != before {
		t.Error("the certificates are renewed again and again")
	}
}

func TestHostAcceptsCertificatesOnlyFromItsCA(t *testing.T) {
	f, other := newFleet(t), newFleet(t)
	a, url := f.open(), f.all[1].PeerURLs[0]
	testkit.Must(t, f.pass(a))
	before := f.certificates(url)
	put := func(k *keys, c *Certificates) error {
		d := testkit.Value(k.signMessage(c))(t)
		body := testkit.Value(json.Marshal(d))(t)
		r := httptest.NewRequest(http.MethodPut, certificatesPath, bytes.NewReader(body))
		return f.hosts[url].accept(r)
	}
	f.now = f.now.Add(time.Hour)
	fresh := testkit.Value(a.reissue(before, f.all[1]))(t)
	of3 := testkit.Value(a.reissue(f.certificates(f.all[2].PeerURLs[0]), f.all[2]))(t)
	strange := *fresh
	strange.Members = other.certificates(url).Members
	for want, try := range map[string]func() error{
		"do not come from a CA":                    func() error { return put(other.open().current(), fresh) },
		"does not match this member's private key": func() error { return put(a.current(), of3) },
		"the new certificate: x509":                func() error { return put(a.current(), &strange) },
	} {
		wantError(t, try(), want)
	}
	testkit.Must(t, put(a.current(), fresh))
	wantError(t, put(a.current(), before), "compare the clocks")
}
