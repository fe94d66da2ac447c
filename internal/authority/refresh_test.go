package authority

import (
	"bytes"
	"errors"
	"os"
	"testing"
	"time"

	"kvd/internal/datadir"
)

func TestAMemberKeepsItsCertificatesWhileTheyWillDo(t *testing.T) {
	newFiles := func() Files {
		root, err := os.OpenRoot(t.TempDir())
		must(t, err)
		t.Cleanup(func() { root.Close() })
		return Files{Dir: datadir.Dir{Root: root}}
	}
	newAuthority := func() *Authority {
		files := newFiles()
		must(t, Create(files, time.Now()))
		a, err := Open(files)
		must(t, err)
		return a
	}
	key, _, err := NewKey()
	otherKey, _, again := NewKey()
	must(t, errors.Join(err, again))
	sign := func(a *Authority, key any, host string) *Certificates {
		c, err := a.SignMember(key, Identity{ID: 1, Name: "one", Hosts: []string{host}})
		must(t, err)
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
		h := &Host{Files: newFiles()}
		must(t, h.Write(present))
		must(t, h.Refresh(c.made, time.Now().Add(c.later)))
		got, err := h.Read()
		must(t, err)
		want := c.made
		if c.kept {
			want = present
		}
		if !bytes.Equal(got.Peer, want.Peer) || !bytes.Equal(got.Client, want.Client) || !bytes.Equal(got.Members, c.made.Members) {
			t.Errorf("%s: kept is not %v", name, c.kept)
		}
	}
}
