package pki

import (
	"bytes"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestRefreshKeepsSufficientCertificates(t *testing.T) {
	newAuthority := func() *CA {
		files := inMemory(t)
		testkit.Must(t, Create(files, time.Now()))
		a := testkit.Value(Open(files))(t)
		return a
	}
	key, otherKey := newKey(t), newKey(t)
	sign := func(a *CA, key any, host string) *Certificates {
		c := testkit.Value(a.SignMember(key, Identity{ID: 1, Name: "one", Hosts: []string{host}}))(t)
		return c
	}
	ours, next := newAuthority(), newAuthority()
	present := sign(ours, key.Public(), "10.0.0.1")
	beside := sign(next, key.Public(), "10.0.0.1")
	beside.Members = append(beside.Members, present.Members...)
	for name, c := range map[string]struct {
		made  *Certificates
		later time.Duration
		kept  bool
	}{
		"asked again":                      {made: sign(ours, key.Public(), "10.0.0.1"), kept: true},
		"the authority before is trusted":  {made: beside, kept: true},
		"the authority before is given up": {made: sign(next, key.Public(), "10.0.0.1")},
		"another address":                  {made: sign(ours, key.Public(), "10.0.0.2")},
		"another key":                      {made: sign(ours, otherKey.Public(), "10.0.0.1")},
		"ended":                            {made: sign(ours, key.Public(), "10.0.0.1"), later: 100 * 24 * time.Hour},
	} {
		h := &Host{Files: inMemory(t)}
		testkit.Must(t, h.Write(present))
		testkit.Must(t, h.Refresh(c.made, time.Now().Add(c.later)))
		got := testkit.Value(h.Read())(t)
		want := c.made
		if c.kept {
			want = present
		}
		if !bytes.Equal(got.Peer, want.Peer) || !bytes.Equal(got.Client, want.Client) || !bytes.Equal(got.Members, c.made.Members) {
			t.Errorf("%s: kept is not %v", name, c.kept)
		}
	}
}
