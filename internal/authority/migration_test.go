package authority

import (
	"strings"
	"testing"
	"time"

	"kvd/internal/member"
)

// TestALostAuthorityIsReplacedWhileAllBelieveEachOther has each host take the trust in another authority, and
// looks at all members after each step.
func TestALostAuthorityIsReplacedWhileAllBelieveEachOther(t *testing.T) {
	v := newFleet(t)
	a := v.open()
	must(t, v.pass(a))
	key, _, err := NewKey()
	must(t, err)
	app, err := a.SignClient(key.Public(), "app", DefaultValidity)
	must(t, err)
	lost := v.certificates(v.all[0].PeerURLs[0])
	must(t, v.holder().Files.Remove(KeysFile)) // what it has issued is known still, as on a host that was a holder once
	v.now = v.now.Add(time.Second)
	must(t, CreateForMigration(v.holder().Files, PreviousTrust{Members: lost.Members, Clients: lost.Clients}, v.now))
	for _, m := range v.all {
		a = v.open()
		must(t, v.pass(a))
		if r, err := a.Rotation(); err != nil || r.Step != Migrating || !strings.Contains(r.Waiting, "member "+m.Name+": it has not taken") {
			t.Errorf("before %s: %+v, %v", m.Name, r, err)
		}
		if err := a.ForceStep(); err == nil || !strings.Contains(err.Error(), "would be cut off") {
			t.Errorf("members can be left behind: %v", err)
		}
		now := v.certificates(m.PeerURLs[0])
		made, err := a.SignMember(key.Public(), Identity{})
		must(t, err)
		now.Members, now.Clients = made.Members, made.Clients
		must(t, v.hosts[m.PeerURLs[0]].Write(now))
		v.check(m.Name + " trusts the next authority")
	}
	for range 5 {
		a = v.open() // as after a kill -9
		must(t, v.pass(a))
		v.check("a pass")
	}
	url := v.all[1].PeerURLs[0]
	if r, err := a.Rotation(); err != nil || r.Step != SignNew || r.Members || len(r.ExternalCAs) != 1 {
		t.Errorf("it is at %+v, %v", r, err)
	}
	if c := v.certificates(url); verifyPEM(app.Certificate, c.Clients, v.now) != nil || verifyPEM(c.Client, app.Clients, v.now) != nil || verifyPEM(lost.Peer, c.Members, v.now) == nil {
		t.Error("programs are cut off, or members still trust the lost authority")
	}
	must(t, a.ForceStep())
	for range 3 {
		must(t, a.ForceStep()) // changes nothing while members get other certificates
		must(t, v.pass(a))
		v.check("the end")
	}
	if c := v.certificates(url); verifyPEM(app.Certificate, c.Clients, v.now) == nil {
		t.Error("the lost authority is trusted still")
	}
}

// TestAMembersHostTakesCertificatesOneAtATime has hosts ask that are members already.
func TestAMembersHostTakesCertificatesOneAtATime(t *testing.T) {
	i := newJoinFixtureWith(t, func(files Files) error { return CreateForMigration(files, PreviousTrust{Plain: true}, time.Now()) })
	token, _ := i.invite(t, time.Hour, 3)
	i.cluster.all = append(i.cluster.all,
		member.Member{ID: 2, Name: "two", PeerURLs: []string{"http://127.0.0.1:2"}}, member.Member{ID: 3, Name: "three", PeerURLs: []string{"http://127.0.0.1:3"}},
		member.Member{ID: 4, Name: "four", PeerURLs: []string{"http://127.0.0.2:4"}})
	asks := func(g *JoinClient, id member.ID, url string) (*JoinResponse, error) {
		g.Member, g.PeerURL = id, url
		return join(t, g)
	}
	two, three := newJoinClient(t, token, "two"), newJoinClient(t, token, "three")
	if a, err := asks(two, 2, "https://127.0.0.1:2"); err != nil || a.Certificates == nil || !a.Votes || a.Member != 2 {
		t.Errorf("two is answered %+v, %v", a, err)
	}
	if a, err := asks(three, 3, "https://127.0.0.1:3"); err != nil || a.Certificates != nil || !strings.Contains(a.Wait, "only one is down at a time") {
		t.Errorf("three does not wait for two: %+v, %v", a, err)
	}
	two.Serves = true
	_, err := join(t, two)
	must(t, err)
	if a, err := join(t, three); err != nil || a.Certificates == nil {
		t.Errorf("three is answered %+v, %v", a, err)
	}
	if _, err := asks(newJoinClient(t, token, "four"), 4, "https://127.0.0.2:4"); err == nil || !strings.Contains(err.Error(), "run the command on its host") {
		t.Errorf("somebody else takes the certificates of a member: %v", err)
	}
	if a, err := join(t, newJoinClient(t, token, "five")); err != nil || a.Certificates != nil || !strings.Contains(a.Wait, "take their certificates first") {
		t.Errorf("a new host is answered %+v, %v", a, err)
	}
}
