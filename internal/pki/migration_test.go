package pki

import (
	"strings"
	"testing"
	"time"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// The test migrates each host to a new CA, and checks all members after each step.
func TestMigrationFromLostCAKeepsMutualTrust(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	testkit.Must(t, f.pass(a))
	key := newKey(t)
	app := f.signClient(a, "app", DefaultValidity)
	lost := f.certificates(f.all[0].PeerURLs[0])
	// The record of issued certificates remains, as on a host that was once a signer.
	testkit.Must(t, f.firstHost().Files.Remove(KeysFile))
	f.now = f.now.Add(time.Second)
	testkit.Must(t, CreateForMigration(f.firstHost().Files, PreviousTrust{Members: lost.Members, Clients: lost.Clients}, f.now))
	for _, m := range f.all {
		a = f.open()
		testkit.Must(t, f.pass(a))
		if r, err := a.rotation(noClients); err != nil || r.Step != string(Migrating) || !strings.Contains(r.Waiting, "member "+m.Name+": the member has no certificates from the built-in CA") {
			t.Errorf("before %s: %+v, %v", m.Name, r, err)
		}
		wantError(t, a.ForceStep(), "would be cut off")
		now := f.certificates(m.PeerURLs[0])
		made := testkit.Value(a.SignMember(key.Public(), Identity{}))(t)
		now.Members, now.Clients = made.Members, made.Clients
		testkit.Must(t, f.hosts[m.PeerURLs[0]].Write(now))
		f.check(m.Name + " trusts the next authority")
	}
	for range 5 {
		a = f.open() // as after a kill -9
		testkit.Must(t, f.pass(a))
		f.check("a pass")
	}
	url := f.all[1].PeerURLs[0]
	if r, err := a.rotation(noClients); err != nil || r.Step != string(SignNew) || r.MembersTrustOld || len(r.ExternalCAs) != 1 {
		t.Errorf("the rotation is at %+v, %v", r, err)
	}
	if c := f.certificates(url); f.verify(app.Certificate, c.Clients) != nil || f.verify(c.Client, app.Clients) != nil || f.verify(lost.Peer, c.Members) == nil {
		t.Error("clients are cut off, or members still trust the lost CA")
	}
	testkit.Must(t, a.ForceStep())
	for range 3 {
		testkit.Must(t, a.ForceStep()) // This has no effect while members are getting new certificates.
		testkit.Must(t, f.pass(a))
		f.check("the end")
	}
	if c := f.certificates(url); f.verify(app.Certificate, c.Clients) == nil {
		t.Error("the lost CA is still trusted")
	}
}

// The requests come from hosts that are already members.
func TestMembersMigrateOneAtATime(t *testing.T) {
	f := newJoinFixtureWith(t, func(files Files) error { return CreateForMigration(files, PreviousTrust{Plain: true}, time.Now()) })
	token, _ := f.createToken(t, time.Hour, 3)
	f.cluster.all = append(f.cluster.all,
		member.Member{ID: 2, Name: "two", PeerURLs: []string{"http://127.0.0.1:2"}}, member.Member{ID: 3, Name: "three", PeerURLs: []string{"http://127.0.0.1:3"}},
		member.Member{ID: 4, Name: "four", PeerURLs: []string{"http://127.0.0.2:4"}})
	asks := func(g *JoinClient, id member.ID, url string) (*JoinResponse, error) {
		g.Member, g.PeerURL = id, url
		return join(t, g)
	}
	two, three := newJoinClient(t, token, "two"), newJoinClient(t, token, "three")
	if a, err := asks(two, 2, "https://127.0.0.1:2"); err != nil || a.Certificates == nil || !a.IsVoter || a.Member != 2 {
		t.Errorf("the response to two is %+v, %v", a, err)
	}
	if a, err := asks(three, 3, "https://127.0.0.1:3"); err != nil || a.Certificates != nil || !strings.Contains(a.Wait, "only one member may be down at a time") {
		t.Errorf("three does not wait for two: %+v, %v", a, err)
	}
	two.IsServing = true
	testkit.Value(join(t, two))(t)
	if a, err := join(t, three); err != nil || a.Certificates == nil {
		t.Errorf("the response to three is %+v, %v", a, err)
	}
	_, err := asks(newJoinClient(t, token, "four"), 4, "https://127.0.0.2:4")
	wantError(t, err, "run the command on the member's host")
	if a, err := join(t, newJoinClient(t, token, "five")); err != nil || a.Certificates != nil || !strings.Contains(a.Wait, "until every existing member has run this command") {
		t.Errorf("the response to a new host is %+v, %v", a, err)
	}
}
