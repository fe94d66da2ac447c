package pki

import (
	"bytes"
	"fmt"
	"log/slog"
	"maps"
	"math/big"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// restart reopens the keyring of each host.
func (v *testFleet) restart() {
	v.t.Helper()
	for url, host := range v.hosts {
		ring := testkit.Value(OpenKeyring(host.Files, slog.New(slog.DiscardHandler)))(v.t)
		ring.now = func() time.Time { return v.now }
		if ring.ca != nil {
			ring.ca.now = ring.now
		}
		v.rings[url] = ring
	}
	v.renewals = map[*CA]*Renewal{}
}

// at returns the CA on a member's host, or nil if that host is not a signer.
func (v *testFleet) at(name string) *CA { return v.rings[urlOf(name)].CA() }

func urlOf(name string) string { return "https://" + name + ":2380" }

// passOn runs a renewal pass on a member if it holds the CA keys.
func (v *testFleet) passOn(m member.Member) error {
	a := v.at(m.Name)
	if a == nil {
		return nil
	}
	if v.renewals[a] == nil {
		v.renewals[a] = v.renewal(a)
		v.renewals[a].Self, v.renewals[a].Host = m.ID, v.hosts[m.PeerURLs[0]]
	}
	v.now = v.now.Add(time.Second)
	return v.renewals[a].pass(v.t.Context())
}

// settle runs several renewal passes on all reachable members, and returns the members that then
// hold the CA keys.
func (v *testFleet) settle() string {
	v.t.Helper()
	const rounds = 6 // A rotation takes four rounds.
	for round := range rounds {
		for _, m := range v.all {
			if v.broken(m.PeerURLs[0], false) {
				continue
			}
			if err := v.passOn(m); round == rounds-1 {
				testkit.Must(v.t, err)
			}
		}
	}
	var names []string
	for _, m := range v.all {
		if Exists(v.hosts[m.PeerURLs[0]].Files) {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, " ")
}

func (v *testFleet) wantHolders(when, want string) {
	v.t.Helper()
	if got := v.settle(); got != want {
		v.t.Fatalf("%s the keys are on %q, want %q", when, got, want)
	}
}

// cutOff makes the named members unreachable, and all others reachable.
func (v *testFleet) cutOff(names ...string) {
	v.broken = func(url string, _ bool) bool {
		return slices.ContainsFunc(names, func(name string) bool { return urlOf(name) == url })
	}
}

// remove removes a member whose host is lost.
func (v *testFleet) remove(name string) {
	v.all = slices.DeleteFunc(v.all, func(m member.Member) bool { return m.Name == name })
	delete(v.hosts, urlOf(name))
}

// newSharingFleet returns a fleet whose CA keys have been distributed to the signers.
func newSharingFleet(t *testing.T, more ...string) *testFleet {
	t.Helper()
	v := newFleet(t, more...)
	v.restart()
	v.settle()
	return v
}

func TestEachMajorityHasAHolder(t *testing.T) {
	v := newFleet(t, "four", "five")
	v.restart()
	all := v.all
	for voters, want := range []string{"one", "one", "one two", "one two", "one two three"} {
		v.all = slices.Clone(all)
		for i := voters + 1; i < len(all); i++ {
			v.all[i].Learner = true
		}
		v.wantHolders(fmt.Sprintf("with %d voters", voters+1), want)
	}
}

func TestAHolderThatIsRemovedIsReplaced(t *testing.T) {
	v := newSharingFleet(t, "four")
	v.remove("one")
	v.wantHolders("after the removal", "two three")
	v.now = v.now.Add(DefaultValidity * 3 / 4)
	v.settle()
	v.now = v.now.Add(DefaultValidity / 2)
	v.check("the first certificates have ended")
}

func TestAHolderThatIsAwayIsReplacedAfterADay(t *testing.T) {
	v := newSharingFleet(t)
	v.cutOff("one")
	v.now = v.now.Add(23 * time.Hour)
	v.wantHolders("after 23 hours", "one two")
	v.now = v.now.Add(2 * time.Hour)
	v.wantHolders("after 25 hours", "one two three")
}

func TestAnOperatorChoosesOneHost(t *testing.T) {
	v := newSharingFleet(t)
	v.signClient(v.at("one"), "app", time.Hour)
	retired := v.at("one")
	testkit.Must(t, v.at("two").SetPolicy(Policy{Signers: One}, 2))
	v.wantHolders("with one signer", "two")
	if ending, err := v.at("two").Expiries(); err != nil || len(ending) != 1 {
		t.Errorf("what the other one has issued is lost: %v, %v", ending, err)
	}
	if err := retired.Rotate(); err == nil || Exists(v.holder().Files) {
		t.Errorf("deleted keys are written again: %v", err)
	}
	testkit.Must(t, v.at("two").SetPolicy(Policy{Signers: Several}, 2))
	v.wantHolders("with several again", "one two")
}

func TestThePolicyIsCheckedAndCertificatesFollowIt(t *testing.T) {
	v := newSharingFleet(t)
	err := v.at("one").SetPolicy(Policy{Signers: "all", Validity: "1s"}, 1)
	if err == nil || !strings.Contains(err.Error(), `"all" for signers: expected one or several`) || !strings.Contains(err.Error(), `"1s": it must be between 30s and`) {
		t.Errorf("it is %v", err)
	}
	testkit.Must(t, v.at("two").SetPolicy(Policy{Validity: "8760h"}, 2))
	v.settle()
	if p, left := v.at("one").Policy(), v.notAfter(urlOf("three")).Sub(v.now); p != (Policy{Several, "8760h0m0s"}) || left < 8759*time.Hour {
		t.Errorf("the policy is %+v, and a certificate has %v left", p, left)
	}
}

func TestKeysWithoutAPolicyStayUntilOneIsSet(t *testing.T) {
	v := newFleet(t)
	text := testkit.Value(v.holder().Files.Read(KeysFile))(t)
	testkit.Must(t, v.holder().Files.Write(KeysFile, regexp.MustCompile(`(?s),\s*"signers".*`).ReplaceAll(text, []byte("}"))))
	v.restart()
	v.wantHolders("after an upgrade", "one")
	testkit.Must(t, v.at("one").SetPolicy(Policy{Signers: Several}, 1))
	v.wantHolders("after the choice", "one two")
}

func TestSealedKeysGoOnlyWhereTheyAreSealedAgain(t *testing.T) {
	v := newFleet(t)
	v.holder().Files.Secret = []byte("the secret of the first host")
	v.restart()
	v.wantHolders("with one secret", "one")
	if !v.renewals[v.at("one")].tooFewSigners {
		t.Error("nobody is warned that the keys are on one host")
	}
	three := &v.hosts[urlOf("three")].Files
	three.Secret = []byte("the secret of the third host")
	v.restart()
	v.wantHolders("with two secrets", "one three")
	if text, err := three.Read(KeysFile); err != nil || bytes.Contains(text, []byte("PRIVATE KEY")) {
		t.Errorf("they are not sealed there: %v", err)
	}
	for want, secret := range map[string][]byte{"the secret is missing": nil, "a different secret": []byte("that of a host from elsewhere")} {
		three.Secret = secret
		v.restart()
		if err := v.rings[urlOf("three")].Locked(); v.at("three") != nil || err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q, got %v", want, err)
		}
	}
	three.Secret = []byte("that of a host from elsewhere")
	v.restart()
	v.settle()
	if v.at("three") == nil {
		t.Error("a host with a new secret does not get the keys again")
	}
}

func TestKeyUpdatesOfAnUntrustedCAAreRefused(t *testing.T) {
	v, other := newSharingFleet(t), newFleet(t)
	k := other.open().current()
	text := testkit.Value(k.text(nil))(t)
	for name, p := range map[string]keyUpdate{"three": {Keys: text}, "two": {Version: version{Generation: 1 << 60}}} {
		d := testkit.Value(k.signMessage(p))(t)
		if _, err := v.rings[urlOf(name)].receive(d); err == nil {
			t.Errorf("%s takes it", name)
		}
	}
	v.wantHolders("after that", "one two")
}

func TestAllHoldersKnowWhatOneHasIssuedAndRevoked(t *testing.T) {
	v := newSharingFleet(t)
	refused := func(when string, want int) {
		t.Helper()
		v.settle()
		for url, host := range v.hosts {
			if list, err := host.Revoked(); err != nil || len(list) != want {
				t.Errorf("%s: %s refuses %v, %v", when, url, list, err)
			}
		}
	}
	v.signClient(v.at("one"), "app", DefaultValidity)
	refused("issued", 0)
	testkit.Value(v.at("two").Revoke("app"))(t)
	refused("revoked on the other holder", 1)

	v.cutOff("two")
	v.signClient(v.at("one"), "thief", DefaultValidity)
	testkit.Value(v.at("one").Revoke("thief"))(t)
	v.settle()
	v.remove("one")
	v.cutOff()
	v.now = v.now.Add(DefaultValidity * 3 / 4) // All members are now due for new certificates.
	refused("the only holder that knew is lost", 2)
}

// One or both signers start a rotation, and then renew the members in random order while requests
// and responses are lost. One signer may be lost permanently at some point.
func TestTwoHoldersRotateTheCAsTogether(t *testing.T) {
	t.Parallel()
	for seed := range uint64(8) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random, v := rand.New(rand.NewPCG(seed, 0)), newSharingFleet(t)
			before := v.certificates(urlOf("three"))
			testkit.Must(t, v.at("one").Rotate())
			if seed%2 == 1 {
				testkit.Must(t, v.at("two").Rotate())
			}
			lines := map[string]*rand.Rand{} // one per host, because hosts are contacted concurrently
			for _, url := range slices.Sorted(maps.Keys(v.hosts)) {
				lines[url] = rand.New(rand.NewPCG(seed, random.Uint64()))
			}
			v.broken = func(url string, _ bool) bool { return lines[url].IntN(12) == 0 }
			for range 1 + 2*seed {
				v.passOn(v.all[random.IntN(2)]) // A signer that is behind returns an error.
				v.check("a pass")
			}
			v.cutOff()
			if seed%3 == 0 {
				v.remove("one")
			}
			v.restart()
			v.settle()
			// The first signer was lost before the other learned of the rotation.
			if v.verify(before.Peer, v.certificates(urlOf("two")).Members) == nil && seed%6 == 0 {
				testkit.Must(t, v.at("two").Rotate())
				v.settle()
			}
			v.check("the end")
			for url := range v.hosts {
				if v.verify(before.Peer, v.certificates(url).Members) == nil {
					t.Errorf("%s still believes the authority before", url)
				}
			}
		})
	}
}

func TestAHolderWhoseClockIsALittleBehindRenewsWhatAnotherHasSigned(t *testing.T) {
	v := newSharingFleet(t)
	v.at("two").now = func() time.Time { return v.now.Add(-clockSkew / 2) }
	before := v.certificates(urlOf("three"))
	v.remove("one")
	testkit.Must(t, v.at("two").Rotate())
	v.settle()
	if v.verify(before.Peer, v.certificates(urlOf("three")).Members) == nil {
		t.Error("the exchange is held up")
	}
}

func TestARotationThatIsLostWithItsHostHoldsNothingUp(t *testing.T) {
	v := newSharingFleet(t)
	v.cutOff("two")
	testkit.Must(t, v.at("one").Rotate())
	v.settle()
	v.remove("one")
	v.cutOff()
	v.now = v.now.Add(DefaultValidity * 3 / 4)
	v.settle()
	v.now = v.now.Add(DefaultValidity / 2)
	v.check("the first certificates have ended")
}

func TestAStaleHolderDoesNotRestoreTheOldCA(t *testing.T) {
	v := newSharingFleet(t)
	app := v.signClient(v.at("one"), "app", DefaultValidity)
	testkit.Must(t, v.at("one").Rotate())
	v.settle()
	v.cutOff("two")
	testkit.Must(t, v.at("one").ForceStep())
	v.settle()
	v.cutOff("one")
	v.settle()
	for url := range v.hosts {
		if v.verify(app.Certificate, v.certificates(url).Clients) == nil {
			t.Errorf("%s believes a program of the authority before", url)
		}
	}
}

func TestExpiriesListsTheNewestCertificateOfEachUser(t *testing.T) {
	v := newFleet(t)
	a := v.open()
	for _, c := range []struct {
		user  string
		hours time.Duration
	}{{"over", 1}, {"renewed", 3}, {"revoked", 4}, {"next", 5}, {"renewed", 6}} {
		v.now = v.now.Add(time.Second)
		v.signClient(a, c.user, c.hours*time.Hour)
	}
	testkit.Value(a.Revoke("revoked"))(t)
	v.now = v.now.Add(2 * time.Hour)
	if all, err := a.Expiries(); err != nil || len(all) != 2 || all[0].User != "next" || all[1].Validity != 6*time.Hour {
		t.Errorf("they are %+v, %v", all, err)
	}
}

func TestKeysReachAHostAfterAClientCertificateWasIssued(t *testing.T) {
	v := newFleet(t)
	v.restart()
	testkit.Must(t, v.at("one").recordIssued(issuedRecord{User: "app", Issued: v.now, NotAfter: v.now.Add(time.Hour)}, big.NewInt(7), v.now))
	v.wantHolders("with a certificate on record", "one two")
	if known, err := v.at("two").unexpired(); err != nil || known["7"].User != "app" {
		t.Errorf("the second holder knows %v, %v", known, err)
	}
}

func TestAHostThatCannotStoreTheKeysIsNamedOnce(t *testing.T) {
	v := newFleet(t)
	v.restart()
	testkit.Must(t, v.hosts[urlOf("two")].Files.Write(Directory, nil)) // a file in place of the directory
	var log testkit.Log
	r := v.renewal(v.at("one"))
	r.Self, r.Host, r.Logger = v.all[0].ID, v.holder(), slog.New(slog.NewTextHandler(&log, nil))
	for range 3 {
		testkit.Must(t, r.pass(t.Context()))
	}
	if n := log.Count("member two did not accept the CA keys"); n != 1 {
		t.Errorf("told %d times:\n%s", n, &log)
	}
}
