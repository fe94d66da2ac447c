package pki

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// rotate rotates the CAs. The signer is restarted after each pass.
func (v *testFleet) rotate() (passes int) {
	v.t.Helper()
	testkit.Must(v.t, v.open().Rotate())
	for passes = 1; passes < 50; passes++ {
		a := v.open()
		v.now = v.now.Add(time.Second)
		testkit.Must(v.t, v.pass(a))
		v.check(fmt.Sprintf("pass %d", passes))
		if r, err := a.rotation(noClients); err != nil || !r.MembersTrustOld && (r.Step == Idle || len(r.Users) > 0) {
			testkit.Must(v.t, err)
			return passes
		}
	}
	v.t.Fatal("it does not end")
	return 0
}

func TestARotationKeepsMutualTrust(t *testing.T) {
	v := newFleet(t)
	testkit.Must(t, v.pass(v.open()))
	before := v.certificates(v.all[2].PeerURLs[0])
	v.rotate()
	v.rotate() // A second rotation works too.
	for url := range v.hosts {
		if c := v.certificates(url); v.verify(before.Peer, c.Members) == nil || v.verify(before.Client, c.Clients) == nil {
			t.Errorf("%s still believes the authority before", url)
		}
	}
}

// TestARotationGoesOnAfterEachCut disconnects the signer from a member at each of its requests in
// turn, both before and after the member handles it, and kills the signer at that point.
func TestARotationGoesOnAfterEachCut(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	for cut := range 40 {
		v := newFleet(t)
		testkit.Must(t, v.pass(v.open()))
		asked := 0
		v.broken = func(string, bool) bool {
			asked++
			return asked == cut+1
		}
		v.rotate()
		if asked <= cut {
			return // All requests have been covered.
		}
	}
	t.Error("an exchange takes more questions than were cut")
}

func TestARotationWaitsUntilMembersPresentNewCertificates(t *testing.T) {
	v := newFleet(t)
	testkit.Must(t, v.pass(v.open()))
	late := v.all[2].PeerURLs[0]
	a := v.open()
	testkit.Must(t, a.Rotate())
	for a.current().step == TrustNew {
		testkit.Must(t, v.pass(a))
	}
	const times = 3
	v.stuck[late] = times
	for range times {
		v.now = v.now.Add(time.Second)
		testkit.Must(t, v.pass(a))
		for _, m := range v.all {
			if v.verify(encodeCerts(v.served[late]), v.certificates(m.PeerURLs[0]).Members) != nil {
				t.Fatalf("%s does not believe what %s shows", m.Name, late)
			}
		}
	}
	v.passes(a, 3)
	if r, err := a.rotation(noClients); err != nil || r.MembersTrustOld {
		t.Errorf("it is at %+v, %v", r, err)
	}
}

// Certificates that a member failed to load do not count as its own, and are delivered again.
func TestAMemberReportsOnlyWhatItHasLoaded(t *testing.T) {
	v := newFleet(t)
	a, m := v.open(), v.all[2]
	host, serves := v.hosts[m.PeerURLs[0]], 0
	host.Reload = func(context.Context) error {
		if serves++; serves < 3 {
			return errors.New("busy")
		}
		return nil
	}
	for try, want := range []string{"busy", "busy", "", ""} {
		got := ""
		if err := v.renewal(a).checkMember(t.Context(), m); err != nil {
			got = strings.TrimSpace(err.Error())
		}
		if got != want {
			t.Errorf("try %d: %q, want %q", try, got, want)
		}
	}
	if serves != 3 {
		t.Errorf("they were taken into service %d times", serves)
	}
}

func TestARotationWaitsForAnUnreachableMember(t *testing.T) {
	v := newFleet(t)
	testkit.Must(t, v.pass(v.open()))
	away := v.all[2].PeerURLs[0]
	v.broken = func(url string, _ bool) bool { return url == away }
	a := v.open()
	testkit.Must(t, a.Rotate())
	for range 5 {
		testkit.Must(t, v.pass(a))
	}
	if r, err := a.rotation(noClients); err != nil || r.Step != TrustNew || !strings.Contains(r.Waiting, "member three") {
		t.Errorf("it is at %+v, %v", r, err)
	}
	testkit.Must(t, a.ForceStep())
	for range 5 {
		testkit.Must(t, v.pass(a))
		v.check("a member was away")
	}
	if r, err := a.rotation(noClients); err != nil || r.Step != SignNew || !r.MembersTrustOld {
		t.Errorf("it is at %+v, %v", r, err)
	}
	v.broken = func(string, bool) bool { return false }
	v.rotate()
}

func TestClientsAreNotCutOffByARotation(t *testing.T) {
	v := newFleet(t)
	a := v.open()
	app := v.signClient(a, "app", DefaultValidity)
	v.rotate()
	url := v.all[1].PeerURLs[0]
	works := func(program *ClientCertificate) error {
		c := v.certificates(url)
		return errors.Join(v.verify(program.Certificate, c.Clients), v.verify(c.Client, program.Clients))
	}
	if err := works(app); err != nil {
		t.Errorf("a program is cut off: %v", err)
	}
	a = v.open()
	if r, err := a.rotation(noClients); err != nil || len(r.Users) != 1 || r.Users[0] != "app" {
		t.Errorf("it is at %+v, %v", r, err)
	}
	v.now = v.now.Add(time.Second)
	fresh := v.signClient(a, "app", DefaultValidity)
	for range 3 {
		testkit.Must(t, v.pass(a))
	}
	if r, err := a.rotation(noClients); err != nil || len(r.Users) > 0 || !r.Until.Equal(v.now.Add(time.Hour)) || works(app) != nil {
		t.Errorf("the program has no time to take its new certificate into service: %+v, %v, %v", r, err, works(app))
	}
	v.now = v.now.Add(time.Hour)
	for range 3 {
		testkit.Must(t, v.pass(a))
	}
	if r, err := a.rotation(noClients); err != nil || r.Step != Idle {
		t.Errorf("it does not end when the program has a new certificate: %+v, %v", r, err)
	}
	if err := works(fresh); err != nil {
		t.Error(err)
	}
	if works(app) == nil {
		t.Error("the certificate before is still of use")
	}
}

// reissued returns a fleet in which the user app has had a certificate from the new CA for longer
// than the grace period. old is the previous certificate.
func reissued(t *testing.T) (v *testFleet, a *CA, old *ClientCertificate) {
	v = newFleet(t)
	old = v.signClient(v.open(), "app", DefaultValidity)
	v.rotate()
	a = v.open()
	v.now = v.now.Add(time.Second)
	v.signClient(a, "app", DefaultValidity)
	v.now = v.now.Add(2 * maxClientGrace)
	return v, a, old
}

func TestARotationWaitsWhileAClientMayUseTheOldCA(t *testing.T) {
	for _, c := range []struct {
		name           string
		idle, observed time.Duration
		older, ends    bool
	}{
		{name: "connected", observed: maxClientGrace},
		{name: "between two connections", idle: time.Second, observed: maxClientGrace},
		{name: "the member has restarted", idle: maxClientGrace, observed: time.Second},
		{name: "the member does not report", idle: maxClientGrace, observed: maxClientGrace, older: true},
		{name: "gone", idle: maxClientGrace, observed: maxClientGrace, ends: true},
	} {
		v, a, old := reissued(t)
		third, cert := v.all[2].PeerURLs[0], certIn(t, old.Certificate)
		if c.older {
			v.older = third
		}
		v.uses = func(url string) ([]listen.CertificateUse, time.Duration) {
			if url != third {
				return nil, maxClientGrace
			}
			return []listen.CertificateUse{{Cert: cert, Client: "10.0.0.9", Idle: c.idle}}, c.observed
		}
		v.passes(a, 3)
		fleet := v.renewal(a).Fleet
		r := testkit.Value(fleet.Rotation(t.Context(), a, v.all))(t)
		named := len(r.Clients) == 1 && r.Clients[0].User == "app" && r.Clients[0].Address == "10.0.0.9"
		if (r.Step == Idle) != c.ends || named != (c.idle < maxClientGrace) || (len(r.Unknown) == 1) != c.older {
			t.Errorf("%s: %+v", c.name, r)
		}
		list := fmt.Sprint(testkit.Value(fleet.List(t.Context(), a))(t))
		if strings.Contains(list, "in use from 10.0.0.9") != named || strings.Contains(list, "does not report") != c.older {
			t.Errorf("%s: the list is %s", c.name, list)
		}
	}
}

func TestAnOldTrustBundleOutlivesARotationUnlessItIsForced(t *testing.T) {
	for _, forced := range []bool{false, true} {
		v, a, old := reissued(t)
		if forced {
			testkit.Must(t, a.ForceStep())
		}
		v.passes(a, 3)
		c := v.certificates(v.all[1].PeerURLs[0])
		if err := v.verify(c.Client, old.Clients); (err != nil) != forced {
			t.Errorf("forced %v: a client with the old ca.crt: %v", forced, err)
		}
		if v.verify(old.Certificate, c.Clients) == nil {
			t.Errorf("forced %v: the old certificate is still accepted", forced)
		}
		v.now = v.now.Add(caValidity - MaxExpiryWarningPeriod)
		testkit.Must(t, a.advance(a.current(), "", noClients, slog.New(slog.DiscardHandler)))
		if a.current().clients[0].crossSigned != nil {
			t.Error("the cross-signed certificate is kept although it expires soon")
		}
	}
}

func TestAFullReportKeepsTheUsesOfTheOldCA(t *testing.T) {
	v, a, old := reissued(t)
	fresh := certIn(t, v.signClient(a, "busy", time.Hour).Certificate)
	uses := slices.Repeat([]listen.CertificateUse{{Cert: fresh}}, 2*maxReportedUses)
	uses = append(uses, listen.CertificateUse{Cert: certIn(t, old.Certificate), Idle: time.Minute})
	v.uses = func(string) ([]listen.CertificateUse, time.Duration) { return uses, time.Hour }
	if u := v.holder().report(fresh.AuthorityKeyId); len(u.Uses) != maxReportedUses || u.Uses[0].User != "app" || u.Observed != time.Hour {
		t.Errorf("%d uses in %v, beginning with %+v", len(u.Uses), u.Observed, u.Uses[0])
	}
}
