package pki

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

func TestAllMembersListRevokedCertificateUntilItExpires(t *testing.T) {
	f := newFleet(t)
	testkit.Must(t, f.pass(f.open()))
	a := f.open()
	for _, user := range []string{"app", "app", "other"} {
		f.signClient(a, user, time.Hour)
	}
	for _, name := range []string{"nobody", "", "0123456789", "app "} {
		if _, err := a.Revoke(name); err == nil || !strings.Contains(err.Error(), "no unexpired certificate has the user or serial number "+name) {
			t.Errorf("%q: %v", name, err)
		}
	}
	all := testkit.Value(a.clientEntries())(t)
	other := all[2]
	away := f.all[2].PeerURLs[0]
	f.broken = func(url string, _ bool) bool { return url == away }
	knows := func(when string, want map[string]int) {
		t.Helper()
		f.now = f.now.Add(time.Second)
		renewal := f.renewal(a)
		testkit.Must(t, renewal.pass(t.Context()))
		for url, count := range want {
			list := testkit.Value(f.hosts[url].Revoked())(t)
			if len(list) != count {
				t.Errorf("%s: %s knows of %v", when, url, list)
			}
		}
		if renewal.revocationPending != (f.broken(away, false) && want[away] < want[f.all[1].PeerURLs[0]]) {
			t.Errorf("%s: revocationPending is %t", when, renewal.revocationPending)
		}
	}
	one, two := f.all[0].PeerURLs[0], f.all[1].PeerURLs[0]
	revoked := testkit.Value(a.Revoke("app"))(t)
	if len(revoked) != 2 || revoked[0].Note != "revoked" || revoked[0].Of != "user app" {
		t.Errorf("the revoked certificates are %+v", revoked)
	}
	knows("by name", map[string]int{one: 2, two: 2, away: 0})
	testkit.Value(a.Revoke(strings.ToUpper(other.Serial[:2] + ":" + other.Serial[2:12])))(t)
	knows("by number", map[string]int{one: 3, two: 3, away: 0})
	f.broken = func(string, bool) bool { return false }
	a = f.open()
	knows("all are back", map[string]int{one: 3, two: 3, away: 3})

	testkit.Value(a.Rotate())(t)
	f.passes(a, 3)
	if r, err := a.rotation(noClients); err != nil || r.Step != string(Idle) {
		t.Errorf("the rotation waits for a revoked client: %+v, %v", r, err)
	}
	f.now = f.now.Add(2 * time.Hour)
	f.signClient(a, "app", time.Hour)
	testkit.Value(a.Revoke("app"))(t)
	knows("the first have ended", map[string]int{one: 1, two: 1, away: 1})
}

func TestAnyMemberRevokesAUserThroughTheReachableSigners(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.restart()
		f.wantSigners("at first", "one two three")
		kept := certIn(t, f.signClient(f.caOf("one"), "other", time.Hour).Certificate)
		unreplicated := certIn(t, f.signClient(f.caOf("two"), "app", time.Hour).Certificate)
		fleet := Fleet{Self: 9, Remote: f} // This member has no keys.
		f.cutOff("three")
		testkit.Value(fleet.RevokeUser(t.Context(), nil, f.all, "app"))(t)
		for _, name := range []string{"one", "two"} {
			if list := testkit.Value(f.caOf(name).revoked())(t); !list.Has(unreplicated) || list.Has(kept) {
				t.Errorf("%s has revoked %v", name, list)
			}
		}
		f.cutOff("one", "two", "three")
		_, err := fleet.RevokeUser(t.Context(), nil, f.all, "other")
		wantError(t, err, "no member that has the CA keys")
	})
}
