package pki

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/cluster/procedure"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// rotate rotates the CAs. The signer is restarted after each pass.
func (f *testFleet) rotate() (passes int) {
	f.t.Helper()
	testkit.Value(f.open().Rotate())(f.t)
	for passes = 1; passes < 50; passes++ {
		a := f.open()
		f.now = f.now.Add(time.Second)
		testkit.Must(f.t, f.pass(a))
		f.check(fmt.Sprintf("pass %d", passes))
		if r, err := a.rotation(noClients); err != nil || !r.MembersTrustOld && (r.Step == string(Idle) || len(r.Users) > 0) {
			testkit.Must(f.t, err)
			return passes
		}
	}
	f.t.Fatal("the rotation does not complete")
	return 0
}

func TestRotationKeepsMutualTrust(t *testing.T) {
	f := newFleet(t)
	testkit.Must(t, f.pass(f.open()))
	before := f.certificates(f.all[2].PeerURLs[0])
	f.rotate()
	f.rotate() // A second rotation works too.
	for url := range f.hosts {
		if c := f.certificates(url); f.verify(before.Peer, c.Members) == nil || f.verify(before.Client, c.Clients) == nil {
			t.Errorf("%s still trusts the old CA", url)
		}
	}
}

// TestRotationResumesAfterEachInterruption disconnects the signer from a member at each of its requests in
// turn, both before and after the member handles it, and kills the signer at that point.
func TestRotationResumesAfterEachInterruption(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	for cut := range 40 {
		f := newFleet(t)
		testkit.Must(t, f.pass(f.open()))
		asked := 0
		f.broken = func(string, bool) bool {
			asked++
			return asked == cut+1
		}
		f.rotate()
		if asked <= cut {
			return // All requests have been covered.
		}
	}
	t.Error("a rotation sends more requests than the test has interrupted")
}

func TestRotationWaitsUntilMembersPresentNewCertificates(t *testing.T) {
	f := newFleet(t)
	testkit.Must(t, f.pass(f.open()))
	late := f.all[2].PeerURLs[0]
	a := f.open()
	testkit.Value(a.Rotate())(t)
	for a.current().step == TrustNew {
		testkit.Must(t, f.pass(a))
	}
	const times = 3
	f.stuck[late] = times
	for range times {
		f.now = f.now.Add(time.Second)
		testkit.Must(t, f.pass(a))
		for _, m := range f.all {
			if f.verify(encodeCerts(f.served[late]), f.certificates(m.PeerURLs[0]).Members) != nil {
				t.Fatalf("%s rejects the certificate that %s presents", m.Name, late)
			}
		}
	}
	f.passes(a, 3)
	if r, err := a.rotation(noClients); err != nil || r.MembersTrustOld {
		t.Errorf("the rotation is at %+v, %v", r, err)
	}
}

// Certificates that a member failed to load do not count as its own, and are delivered again.
func TestMemberReportsOnlyLoadedCertificates(t *testing.T) {
	f := newFleet(t)
	a, m := f.open(), f.all[2]
	host, serves := f.hosts[m.PeerURLs[0]], 0
	host.Reload = func(context.Context) error {
		if serves++; serves < 3 {
			return errors.New("busy")
		}
		return nil
	}
	for try, want := range []string{"busy", "busy", "", ""} {
		got := ""
		if err := f.renewal(a).checkMember(t.Context(), m); err != nil {
			got = strings.TrimSpace(err.Error())
		}
		if got != want {
			t.Errorf("try %d: %q, want %q", try, got, want)
		}
	}
	if serves != 3 {
		t.Errorf("the certificates were loaded %d times", serves)
	}
}

func TestRotationWaitsForUnreachableMember(t *testing.T) {
	f := newFleet(t)
	testkit.Must(t, f.pass(f.open()))
	away := f.all[2].PeerURLs[0]
	f.broken = func(url string, _ bool) bool { return url == away }
	a := f.open()
	testkit.Value(a.Rotate())(t)
	for range 5 {
		testkit.Must(t, f.pass(a))
	}
	if r, err := a.rotation(noClients); err != nil || r.Step != string(TrustNew) || !strings.Contains(r.Waiting, "member three") {
		t.Errorf("the rotation is at %+v, %v", r, err)
	}
	testkit.Must(t, a.ForceStep())
	for range 5 {
		testkit.Must(t, f.pass(a))
		f.check("a member was away")
	}
	if r, err := a.rotation(noClients); err != nil || r.Step != string(SignNew) || !r.MembersTrustOld {
		t.Errorf("the rotation is at %+v, %v", r, err)
	}
	f.broken = func(string, bool) bool { return false }
	f.rotate()
}

func TestRotationDoesNotCutOffClients(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	app := f.signClient(a, "app", DefaultValidity)
	f.rotate()
	url := f.all[1].PeerURLs[0]
	works := func(program *adminclient.ClientCertificate) error {
		c := f.certificates(url)
		return errors.Join(f.verify(program.Certificate, c.Clients), f.verify(c.Client, program.Clients))
	}
	if err := works(app); err != nil {
		t.Errorf("a client is cut off: %v", err)
	}
	a = f.open()
	if r, err := a.rotation(noClients); err != nil || len(r.Users) != 1 || r.Users[0] != "app" {
		t.Errorf("the rotation is at %+v, %v", r, err)
	}
	f.now = f.now.Add(time.Second)
	fresh := f.reissueClient(a, app, DefaultValidity)
	for range 3 {
		testkit.Must(t, f.pass(a))
	}
	if r, err := a.rotation(noClients); err != nil || len(r.Users) > 0 || !r.Until.Equal(f.now.Add(time.Hour)) || works(app) != nil {
		t.Errorf("the client has no time to load its new certificate: %+v, %v, %v", r, err, works(app))
	}
	f.now = f.now.Add(time.Hour)
	for range 3 {
		testkit.Must(t, f.pass(a))
	}
	if r, err := a.rotation(noClients); err != nil || r.Step != string(Idle) {
		t.Errorf("the rotation does not complete once the client has a new certificate: %+v, %v", r, err)
	}
	if err := works(fresh); err != nil {
		t.Error(err)
	}
	if works(app) == nil {
		t.Error("the old certificate is still accepted")
	}
}

// newReissuedFleet returns a fleet in which the user app has had a certificate from the new CA for longer
// than the grace period. old is the previous certificate.
func newReissuedFleet(t *testing.T) (f *testFleet, a *CA, old *adminclient.ClientCertificate) {
	f = newFleet(t)
	old = f.signClient(f.open(), "app", DefaultValidity)
	f.rotate()
	a = f.open()
	f.now = f.now.Add(time.Second)
	f.reissueClient(a, old, DefaultValidity)
	f.now = f.now.Add(2 * maxClientGrace)
	return f, a, old
}

func TestRotationWaitsWhileClientMayUseOldCA(t *testing.T) {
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
		f, a, old := newReissuedFleet(t)
		third, cert := f.all[2].PeerURLs[0], certIn(t, old.Certificate)
		if c.older {
			f.older = third
		}
		f.uses = func(url string) ([]listen.CertificateUse, time.Duration) {
			if url != third {
				return nil, maxClientGrace
			}
			return []listen.CertificateUse{{Cert: cert, Client: "10.0.0.9", Idle: c.idle}}, c.observed
		}
		f.passes(a, 3)
		fleet := f.renewal(a).Fleet
		r := testkit.Value(fleet.Rotation(t.Context(), a, f.all))(t)
		named := len(r.Clients) == 1 && r.Clients[0].User == "app" && r.Clients[0].Address == "10.0.0.9"
		if (r.Step == string(Idle)) != c.ends || named != (c.idle < maxClientGrace) || (len(r.Unknown) == 1) != c.older {
			t.Errorf("%s: %+v", c.name, r)
		}
		list := fmt.Sprint(testkit.Value(fleet.List(t.Context(), a))(t))
		if strings.Contains(list, "in use from 10.0.0.9") != named || strings.Contains(list, "does not report") != c.older {
			t.Errorf("%s: the list is %s", c.name, list)
		}
	}
}

func TestOldTrustBundleWorksAfterRotationUnlessForced(t *testing.T) {
	for _, forced := range []bool{false, true} {
		f, a, old := newReissuedFleet(t)
		if forced {
			testkit.Must(t, a.ForceStep())
		}
		f.passes(a, 3)
		c := f.certificates(f.all[1].PeerURLs[0])
		if err := f.verify(c.Client, old.Clients); (err != nil) != forced {
			t.Errorf("forced %v: a client with the old ca.crt: %v", forced, err)
		}
		if f.verify(old.Certificate, c.Clients) == nil {
			t.Errorf("forced %v: the old certificate is still accepted", forced)
		}
		f.now = f.now.Add(caValidity - clientcert.MaxExpiryWarningPeriod)
		testkit.Must(t, a.advance(a.current(), delay{}, noClients, slog.New(slog.DiscardHandler)))
		if a.current().clients[0].crossSigned != nil {
			t.Error("the cross-signed certificate is kept although it expires soon")
		}
	}
}

func TestTruncatedUsageReportKeepsUsesOfOldCA(t *testing.T) {
	f, a, old := newReissuedFleet(t)
	fresh := certIn(t, f.signClient(a, "busy", time.Hour).Certificate)
	uses := slices.Repeat([]listen.CertificateUse{{Cert: fresh}}, 2*maxReportedUses)
	uses = append(uses, listen.CertificateUse{Cert: certIn(t, old.Certificate), Idle: time.Minute})
	f.uses = func(string) ([]listen.CertificateUse, time.Duration) { return uses, time.Hour }
	if u := f.firstHost().report(fresh.AuthorityKeyId); len(u.Uses) != maxReportedUses || u.Uses[0].User != "app" || u.Observed != time.Hour {
		t.Errorf("%d uses in %v, beginning with %+v", len(u.Uses), u.Observed, u.Uses[0])
	}
}

func TestShortLivedClientCountsUntilItPresentsANewerCertificate(t *testing.T) {
	f, a, issued := newReissuedFleet(t)
	old, fresh := certIn(t, issued.Certificate), certIn(t, f.signClient(a, "app", DefaultValidity).Certificate)
	const ago = 4 * time.Minute
	job := listen.CertificateUse{Cert: old, Client: "nat", Idle: ago, LastHandshake: ago, FirstHandshake: time.Hour}
	fleet := f.renewal(a).Fleet
	for freshSince, want := range map[time.Duration]int{2 * ago: 2, ago / 2: 1} {
		uses := []listen.CertificateUse{job, {Cert: fresh, Client: "nat", FirstHandshake: freshSince}}
		f.uses = func(string) ([]listen.CertificateUse, time.Duration) { return uses, time.Hour }
		if got := f.firstHost().InUse(); len(got) != want {
			t.Errorf("the new certificate is in use for %v: %+v", freshSince, got)
		}
		testkit.Contains(t, fmt.Sprint(testkit.Value(fleet.List(t.Context(), a))(t)), "last used 4m0s ago from nat")
	}
}

func TestListNamesOldCAExpiredUsesAndOmissions(t *testing.T) {
	f, a, _ := newReissuedFleet(t)
	expired := certIn(t, f.signClient(a, "late", time.Second).Certificate)
	f.now = f.now.Add(time.Minute)
	uses := slices.Repeat([]listen.CertificateUse{{Cert: expired, Idle: time.Second}}, maxReportedUses+1)
	f.uses = func(string) ([]listen.CertificateUse, time.Duration) { return uses, time.Hour }
	fleet := f.renewal(a).Fleet
	list := fmt.Sprint(testkit.Value(fleet.List(t.Context(), a))(t))
	for want, n := range map[string]int{"user late": 1, "3 more uses": 1, "old CA; see": 2} {
		if strings.Count(list, want) != n {
			t.Errorf("want %q %d times in %s", want, n, list)
		}
	}
	testkit.Contains(t, fmt.Sprint(testkit.Value(fleet.List(t.Context(), nil))(t)), "only a signer lists")
}

// rotateCommand runs "kvctl cluster rotate" against a fleet in which the user app is connected.
type rotateCommand struct {
	*testFleet
	ca      *CA
	app     *adminclient.ClientCertificate // the newest certificate of app
	lost    int                            // the number of the request whose response is lost, counted down
	started int                            // how many rotations the commands have started
	forced  int                            // how many steps they have forced
}

func newRotateCommand(t *testing.T) *rotateCommand {
	c := &rotateCommand{testFleet: newFleet(t)}
	c.all = c.all[:1] // More members would only slow the test.
	c.hosts = map[string]*Host{c.all[0].PeerURLs[0]: c.firstHost()}
	c.ca = c.open()
	c.reissue()
	c.restartApp()
	return c
}

func (c *rotateCommand) reissue() {
	c.now = c.now.Add(time.Second)
	if c.app == nil {
		c.app = c.signClient(c.ca, "app", DefaultValidity)
	}
	c.app = c.reissueClient(c.ca, c.app, DefaultValidity)
}

func (c *rotateCommand) restartApp() {
	uses := []listen.CertificateUse{{Cert: certIn(c.t, c.app.Certificate), Client: "10.0.0.9"}}
	c.uses = func(string) ([]listen.CertificateUse, time.Duration) { return uses, maxClientGrace }
}

// begin and end are the actions of another operator.
func (c *rotateCommand) begin() {
	testkit.Value(c.ca.Rotate())(c.t)
	for len(c.ca.current().members) > 1 {
		c.passes(c.ca, 1)
	}
}

func (c *rotateCommand) end() {
	if c.ca.current().step != Idle {
		c.begin()
		c.reissue()
		c.restartApp()
		testkit.Must(c.t, c.ca.ForceStep())
		c.passes(c.ca, 1)
	}
}

func (c *rotateCommand) appHasCertificate() bool {
	return c.ca.current().clients.issuerOf(certIn(c.t, c.app.Certificate)) != nil
}

// serve stands in for package admin, which imports this package. The rotation advances after each request.
func (c *rotateCommand) serve(_, path string, request, response any) error {
	t, fleet := c.t, c.renewal(c.ca).Fleet
	wanted, _ := request.(map[string]bool)
	started := wanted["begin"] && testkit.Value(c.ca.Rotate())(t)
	if started {
		c.started++
	}
	if wanted["now"] {
		c.forced++
		testkit.Must(t, c.ca.ForceStep())
	}
	r := testkit.Value(fleet.Rotation(t.Context(), c.ca, c.all))(t)
	r.Started = started
	var result any = r
	switch {
	case path == "/rotation/dependents":
		result = testkit.Value(fleet.Dependents(t.Context(), c.ca, c.all))(t)
	case path != "/rotation":
		t.Fatalf("the member does not serve %s", path)
	}
	if r.MembersTrustOld || r.Finishing || wanted["now"] {
		c.passes(c.ca, 1)
	}
	if c.lost--; c.lost == 0 {
		return adminclient.ErrInterrupted
	}
	return json.Unmarshal(testkit.Value(json.Marshal(result))(t), response)
}

var errDeclined = errors.New("declined")

// run runs the command, and calls meanwhile after the plan is shown. It checks what must hold for every run.
func (c *rotateCommand) run(finish, yes bool, meanwhile func()) error {
	var shown adminclient.RotationPlan
	c.started, c.forced = 0, 0
	hadCertificate := c.appHasCertificate()
	o := adminclient.RotateOptions{OnWait: func(string) {}}
	o.Confirm = func(p adminclient.RotationPlan) error {
		shown = p
		if finish && p.State.InProgress() && !yes {
			return errDeclined
		}
		meanwhile()
		return nil
	}
	command := adminclient.Client{Call: c.serve}.StartRotation
	if finish {
		command = adminclient.Client{Call: c.serve}.FinishRotation
	}
	r, err := command(c.t.Context(), o)
	wasWarned := slices.Contains(shown.CutOff.Users, "app")
	for fault, found := range map[string]bool{
		"started a rotation instead of continuing one": c.started > 0 && shown.State.InProgress(),
		"started a rotation with --finish":             c.started > 0 && finish,
		"misreported whether it made a key":            err == nil && r.Started != (c.started > 0),
		"locked out a client without naming it":        hadCertificate && !c.appHasCertificate() && !wasWarned,
		"forced a step without approval":               c.forced > 0 && (!finish || !shown.State.InProgress()),
		"did not end the rotation":                     err == nil && finish && c.ca.current().step != Idle,
		"changed something although it was rejected":   err != nil && !errors.Is(err, adminclient.ErrInterrupted) && c.started+c.forced > 0,
	} {
		if found {
			c.t.Fatalf("the command %s: finish %t, plan %+v, error %v", fault, finish, shown, err)
		}
	}
	return err
}

func TestStartingAndFinishingARotationAreSafeToRepeat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRotateCommand(t)
		const start, finish = false, true
		nothing := func() {}
		expect := func(what string, got, want error) {
			t.Helper()
			if !errors.Is(got, want) || !c.appHasCertificate() {
				t.Fatalf("%s: got %v, want %v; the client has a certificate: %t", what, got, want, c.appHasCertificate())
			}
		}
		expect("nothing to finish", c.run(finish, true, nothing), nil)
		expect("a start", c.run(start, false, nothing), nil)
		expect("a repeated start", c.run(start, false, nothing), nil)
		expect("too early", c.run(finish, false, nothing), errDeclined)
		c.reissue()
		expect("the end", c.run(finish, true, nothing), nil)
		expect("a repeated end", c.run(finish, true, nothing), nil)
		expect("one begins meanwhile", c.run(finish, true, c.begin), procedure.ErrChanged)
		expect("it ends during the prompt", c.run(finish, true, c.end), nil)
		c.begin()
		c.reissue()
		expect("the next one begins during the prompt", c.run(finish, true, func() { c.end(); c.begin() }), procedure.ErrChanged)
	})
}

// Two of every three passes find no quorum.
func TestForcedRotationSucceedsOnlyOnceMembersHaveDroppedTheOldCA(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRotateCommand(t)
		testkit.Value(c.ca.Rotate())(t)
		polls := 0
		call := func(_, _ string, request, response any) error {
			renewal := c.renewal(c.ca)
			switch wanted, _ := request.(map[string]bool); {
			case wanted["now"]:
				testkit.Must(t, c.ca.ForceStep())
			case c.ca.current().step != Idle || polls > 0:
				if polls++; polls%3 != 0 {
					renewal.Members = func(context.Context) ([]member.Member, error) { return nil, context.DeadlineExceeded }
				}
				testkit.Must(t, renewal.pass(t.Context()))
			}
			r := testkit.Value(c.ca.rotation(noClients))(t)
			return json.Unmarshal(testkit.Value(json.Marshal(r))(t), response)
		}
		o := adminclient.RotateOptions{Confirm: func(adminclient.RotationPlan) error { return nil }, OnWait: func(string) {}, AnyClient: true}
		testkit.Value(adminclient.Client{Call: call}.FinishRotation(t.Context(), o))(t)
		if c.verify(c.app.Certificate, c.certificates(c.all[0].PeerURLs[0]).Clients) == nil {
			t.Error("the member still trusts the old CA")
		}
	})
}

// Listing the dependents can take seconds, in which the rotation may reach a step that no member has completed.
func TestRotateForcesNoStepOnAnOldObservation(t *testing.T) {
	state, listings := `{"ca":"1","step":"introducing","members":true,"waiting":"member two"}`, 0
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	call := func(_, path string, request, response any) error {
		if wanted, _ := request.(map[string]bool); wanted["now"] {
			t.Error("the old CA is dropped before the members have new certificates")
		}
		if listings == 2 {
			state = `{"ca":"1","step":"replacing","members":true}`
			cancel()
		}
		if path == "/rotation/dependents" {
			listings++
		}
		return json.Unmarshal([]byte(state), response)
	}
	o := adminclient.RotateOptions{Confirm: func(adminclient.RotationPlan) error { return nil }, OnWait: func(string) {}}
	if _, err := (adminclient.Client{Call: call}).FinishRotation(ctx, o); !errors.Is(err, adminclient.ErrInterrupted) {
		t.Error(err)
	}
}

// The command is interrupted at each of its requests in turn and then run twice, while the cluster changes at random.
func TestRotateDoesOnlyWhatItHasShown(t *testing.T) {
	testkit.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		c := newRotateCommand(t)
		random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
		events := []func(){func() {}, c.reissue, c.restartApp, c.begin, c.end, func() { c.end(); c.begin() }}
		event := func() { events[random.IntN(len(events))]() }
		const maxRequests = 12
		for round := range 2 * maxRequests {
			finish := round%2 == 0
			c.reissue()
			c.restartApp()
			if finish {
				testkit.Value(c.ca.Rotate())(t)
			}
			c.lost = 1 + round/2
			c.run(finish, true, func() {})
			c.lost = 0
			for range 2 {
				if !c.appHasCertificate() {
					c.reissue()
				}
				c.restartApp()
				c.run(finish, random.IntN(3) > 0, event)
			}
			c.end()
		}
	})
}

func TestStepIsNotForcedUntilAQuorumHasThePreviousOne(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	f.passes(a, 1)
	testkit.Value(a.Rotate())(t)
	for _, c := range []struct {
		away []string
		want Step
	}{{[]string{"two", "three"}, TrustNew}, {[]string{"two"}, SignNew}, {[]string{"two", "three"}, SignNew}, {[]string{"two"}, Idle}} {
		f.cutOff(c.away...)
		f.passes(a, 1)
		testkit.Must(t, a.ForceStep())
		if got := a.current().step; got != c.want {
			t.Fatalf("without %q, the step is %q, want %q", c.away, got, c.want)
		}
	}
}
