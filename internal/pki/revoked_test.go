package pki

import (
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestARevokedCertificateIsKnownToAllMembersUntilItExpires(t *testing.T) {
	v := newFleet(t)
	testkit.Must(t, v.pass(v.open()))
	a := v.open()
	for _, user := range []string{"app", "app", "other"} {
		v.signClient(a, user, time.Hour)
	}
	for _, name := range []string{"nobody", "", "0123456789", "app "} {
		if _, err := a.Revoke(name); err == nil || !strings.Contains(err.Error(), "no unexpired certificate has the user or serial number "+name) {
			t.Errorf("%q: %v", name, err)
		}
	}
	all := testkit.Value(a.clientEntries())(t)
	other := all[2]
	away := v.all[2].PeerURLs[0]
	v.broken = func(url string, _ bool) bool { return url == away }
	knows := func(when string, want map[string]int) {
		t.Helper()
		v.now = v.now.Add(time.Second)
		renewal := v.renewal(a)
		testkit.Must(t, renewal.pass(t.Context()))
		for url, count := range want {
			list := testkit.Value(v.hosts[url].Revoked())(t)
			if len(list) != count {
				t.Errorf("%s: %s knows of %v", when, url, list)
			}
		}
		if renewal.revocationPending != (v.broken(away, false) && want[away] < want[v.all[1].PeerURLs[0]]) {
			t.Errorf("%s: it looks again soon: %t", when, renewal.revocationPending)
		}
	}
	one, two := v.all[0].PeerURLs[0], v.all[1].PeerURLs[0]
	revoked := testkit.Value(a.Revoke("app"))(t)
	if len(revoked) != 2 || revoked[0].Note != "revoked" || revoked[0].Of != "user app" {
		t.Errorf("it has revoked %+v", revoked)
	}
	knows("by name", map[string]int{one: 2, two: 2, away: 0})
	testkit.Value(a.Revoke(strings.ToUpper(other.Serial[:2] + ":" + other.Serial[2:12])))(t)
	knows("by number", map[string]int{one: 3, two: 3, away: 0})
	v.broken = func(string, bool) bool { return false }
	a = v.open()
	knows("all are back", map[string]int{one: 3, two: 3, away: 3})

	testkit.Must(t, a.Rotate())
	v.passes(a, 3)
	if r, err := a.rotation(noClients); err != nil || r.Step != Idle {
		t.Errorf("the exchange waits for a program that is refused: %+v, %v", r, err)
	}
	v.now = v.now.Add(2 * time.Hour)
	v.signClient(a, "app", time.Hour)
	testkit.Value(a.Revoke("app"))(t)
	knows("the first have ended", map[string]int{one: 1, two: 1, away: 1})
}

func TestAnUnreadableIssuedRecordIsNamed(t *testing.T) {
	v := newFleet(t)
	testkit.Must(t, v.holder().Files.Write(issuedDirectory+"/0123abcd", []byte("{")))
	_, err := v.open().revoked()
	wantError(t, err, "restore authority/issued/0123abcd from a copy, or remove it")
}
