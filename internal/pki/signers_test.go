package pki

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"log/slog"
	"maps"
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
func (f *testFleet) restart() {
	f.t.Helper()
	for url, host := range f.hosts {
		ring := testkit.Value(OpenKeyring(host.Files, slog.New(slog.DiscardHandler)))(f.t)
		ring.now = func() time.Time { return f.now }
		if ring.ca != nil {
			ring.ca.now = ring.now
		}
		f.rings[url] = ring
	}
	f.renewals = map[*CA]*Renewal{}
}

// caOf returns the CA on a member's host, or nil if that host is not a signer.
func (f *testFleet) caOf(name string) *CA { return f.rings[urlOf(name)].CA() }

func urlOf(name string) string { return "https://" + name + ":2380" }

// passOn runs a renewal pass on a member if it holds the CA keys.
func (f *testFleet) passOn(m member.Member) error {
	a := f.caOf(m.Name)
	if a == nil {
		return nil
	}
	if f.renewals[a] == nil {
		f.renewals[a] = f.renewal(a)
		f.renewals[a].Self, f.renewals[a].Host = m.ID, f.hosts[m.PeerURLs[0]]
	}
	f.now = f.now.Add(time.Second)
	return f.renewals[a].pass(f.t.Context())
}

// settle runs several renewal passes on all reachable members, and returns the members that then
// hold the CA keys.
func (f *testFleet) settle() string {
	f.t.Helper()
	const rounds = 6 // A rotation takes four rounds.
	for round := range rounds {
		for _, m := range f.all {
			if f.broken(m.PeerURLs[0], false) {
				continue
			}
			if err := f.passOn(m); round == rounds-1 {
				testkit.Must(f.t, err)
			}
		}
	}
	var names []string
	for _, m := range f.all {
		if Exists(f.hosts[m.PeerURLs[0]].Files) {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, " ")
}

func (f *testFleet) wantSigners(when, want string) {
	f.t.Helper()
	if got := f.settle(); got != want {
		f.t.Fatalf("%s the keys are on %q, want %q", when, got, want)
	}
}

// cutOff makes the named members unreachable, and all others reachable.
func (f *testFleet) cutOff(names ...string) {
	f.broken = func(url string, _ bool) bool {
		return slices.ContainsFunc(names, func(name string) bool { return urlOf(name) == url })
	}
}

// remove removes a member whose host is lost.
func (f *testFleet) remove(name string) {
	f.all = slices.DeleteFunc(f.all, func(m member.Member) bool { return m.Name == name })
	delete(f.hosts, urlOf(name))
}

// newSharingFleet returns a fleet whose CA keys have been distributed to the signers.
func newSharingFleet(t *testing.T, more ...string) *testFleet {
	t.Helper()
	f := newFleet(t, more...)
	f.restart()
	f.settle()
	return f
}

func TestEveryVoterIsASigner(t *testing.T) {
	f := newFleet(t, "four", "five")
	f.restart()
	all := f.all
	for voters, want := range []string{"one", "one two", "one two three", "one two three four", "one two three four five"} {
		f.all = slices.Clone(all)
		for i := voters + 1; i < len(all); i++ {
			f.all[i].Learner = true
		}
		f.wantSigners(fmt.Sprintf("with %d voters", voters+1), want)
	}
}

func TestOtherSignersRenewAfterTheFirstIsRemoved(t *testing.T) {
	f := newSharingFleet(t, "four")
	f.remove("one")
	f.wantSigners("after the removal", "two three four")
	f.now = f.now.Add(DefaultValidity * 3 / 4)
	f.settle()
	f.now = f.now.Add(DefaultValidity / 2)
	f.check("the first certificates have ended")
}

// The stored list of signers names two of three voters, as with earlier releases.
func TestVoterThatIsNotListedGetsTheKeysOnceItIsReachable(t *testing.T) {
	f := newFleet(t)
	f.restart()
	f.cutOff("three")
	f.wantSigners("while a voter is down", "one two")
	f.cutOff()
	f.restart()
	f.wantSigners("after its return", "one two three")
}

func TestRemovedSignerNeverDeletesTheLastCopyOfTheKeys(t *testing.T) {
	for name, change := range map[string]func(f *testFleet, other *member.Member){
		"the other member has the keys":  nil,
		"it has none":                    func(f *testFleet, _ *member.Member) { f.rings[urlOf("two")].setCA(nil) },
		"it has older ones":              func(f *testFleet, _ *member.Member) { testkit.Value(f.caOf("one").Rotate())(f.t) },
		"it is down":                     func(_ *testFleet, other *member.Member) { other.PeerURLs = nil },
		"another member has its address": func(_ *testFleet, other *member.Member) { other.ID = 3 },
	} {
		t.Run(name, func(t *testing.T) {
			f := newSharingFleet(t)
			key := newKey(t)
			made := testkit.Value(f.caOf("two").SignMember(key.Public(), Identity{ID: 2, Name: "two"}))(t)
			cert := tls.Certificate{Certificate: [][]byte{certIn(t, made.Peer).Raw}, PrivateKey: key}
			l := testkit.Value(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{cert}, NextProtos: []string{Protocol}}))(t)
			serve(t, NewJoinServer(f.rings[urlOf("two")], nil, &fakeCluster{}, slog.New(slog.DiscardHandler)), l)
			other := member.Member{ID: 2, PeerURLs: []string{"https://" + l.Addr().String()}}
			if change != nil {
				change(f, &other)
			}
			testkit.Must(t, f.rings[urlOf("one")].Retire(t.Context(), 1, []member.Member{other}))
			if isKept := Exists(f.firstHost().Files); isKept != (change != nil) {
				t.Errorf("the removed member keeps the keys: %v", isKept)
			}
		})
	}
}

func TestPolicyOneKeepsKeysOnChosenHost(t *testing.T) {
	f := newSharingFleet(t)
	f.signClient(f.caOf("one"), "app", time.Hour)
	retired := f.caOf("one")
	testkit.Must(t, f.caOf("two").SetPolicy(Policy{Signers: One}, 2))
	f.wantSigners("with one signer", "two")
	if ending, err := f.caOf("two").Expiries(); err != nil || len(ending) != 1 {
		t.Errorf("what the other one has issued is lost: %v, %v", ending, err)
	}
	if _, err := retired.Rotate(); err == nil || Exists(f.firstHost().Files) {
		t.Errorf("deleted keys are written again: %v", err)
	}
	testkit.Must(t, f.caOf("two").SetPolicy(Policy{Signers: Several}, 2))
	f.wantSigners("with several again", "one two three")
}

func TestPolicyIsValidatedAndAppliedToCertificates(t *testing.T) {
	f := newSharingFleet(t)
	err := f.caOf("one").SetPolicy(Policy{Signers: "all", Validity: "1s"}, 1)
	if err == nil || !strings.Contains(err.Error(), `"all" for signers: expected one or several`) || !strings.Contains(err.Error(), `"1s": it must be between 30s and`) {
		t.Errorf("got the error %v", err)
	}
	testkit.Must(t, f.caOf("two").SetPolicy(Policy{Validity: "8760h"}, 2))
	f.settle()
	if p, left := f.caOf("one").Policy(), f.notAfter(urlOf("three")).Sub(f.now); p != (Policy{Several, "8760h0m0s"}) || left < 8759*time.Hour {
		t.Errorf("the policy is %+v, and a certificate has %v left", p, left)
	}
}

func TestKeysAreNotReplicatedWithoutPolicy(t *testing.T) {
	f := newFleet(t)
	text := testkit.Value(f.firstHost().Files.Read(KeysFile))(t)
	testkit.Must(t, f.firstHost().Files.Write(KeysFile, regexp.MustCompile(`(?s),\s*"signers".*`).ReplaceAll(text, []byte("}"))))
	f.restart()
	f.wantSigners("after an upgrade", "one")
	testkit.Must(t, f.caOf("one").SetPolicy(Policy{Signers: Several}, 1))
	f.wantSigners("after the choice", "one two three")
}

func TestSealedKeysAreSentOnlyToHostsThatSeal(t *testing.T) {
	f := newFleet(t)
	f.firstHost().Files.Secret = []byte("the secret of the first host")
	f.restart()
	f.wantSigners("with one secret", "one")
	if !f.renewals[f.caOf("one")].tooFewSigners {
		t.Error("there is no warning that only one host has the keys")
	}
	three := &f.hosts[urlOf("three")].Files
	three.Secret = []byte("the secret of the third host")
	f.restart()
	f.wantSigners("with two secrets", "one three")
	if text, err := three.Read(KeysFile); err != nil || bytes.Contains(text, []byte("PRIVATE KEY")) {
		t.Errorf("the receiver has not sealed the keys: %v", err)
	}
	for want, secret := range map[string][]byte{"the secret is missing": nil, "a different secret": []byte("that of a host from elsewhere")} {
		three.Secret = secret
		f.restart()
		if err := f.rings[urlOf("three")].Locked(); f.caOf("three") != nil || err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q, got %v", want, err)
		}
	}
	three.Secret = []byte("that of a host from elsewhere")
	f.restart()
	f.settle()
	if f.caOf("three") == nil {
		t.Error("a host with a new secret does not get the keys again")
	}
}

func TestKeyUpdatesFromUntrustedCAAreRejected(t *testing.T) {
	f, other := newSharingFleet(t), newFleet(t)
	k := other.open().current()
	text := testkit.Value(k.text(nil))(t)
	for name, p := range map[string]keyUpdate{"three": {Keys: text}, "two": {Version: version{Generation: 1 << 60}}} {
		d := testkit.Value(k.signMessage(p))(t)
		if _, err := f.rings[urlOf(name)].receive(d); err == nil {
			t.Errorf("%s accepts the update", name)
		}
	}
	f.wantSigners("after that", "one two three")
}

func TestIssuedAndRevokedRecordsReachAllSigners(t *testing.T) {
	f := newSharingFleet(t)
	refused := func(when string, want int) {
		t.Helper()
		f.settle()
		for url, host := range f.hosts {
			if list, err := host.Revoked(); err != nil || len(list) != want {
				t.Errorf("%s: %s has the revocation list %v, %v", when, url, list, err)
			}
		}
	}
	f.signClient(f.caOf("one"), "app", DefaultValidity)
	refused("issued", 0)
	testkit.Value(f.caOf("two").Revoke("app"))(t)
	refused("revoked on the other holder", 1)

	f.cutOff("two")
	f.signClient(f.caOf("one"), "thief", DefaultValidity)
	testkit.Value(f.caOf("one").Revoke("thief"))(t)
	f.settle()
	f.remove("one")
	f.cutOff()
	f.now = f.now.Add(DefaultValidity * 3 / 4) // All members are now due for new certificates.
	refused("the only holder that knew is lost", 2)
}

// One or both signers start a rotation, and then renew the members in random order while requests
// and responses are lost. One signer may be lost permanently at some point.
func TestTwoSignersRotateConcurrently(t *testing.T) {
	t.Parallel()
	for seed := range uint64(8) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random, v := rand.New(rand.NewPCG(seed, 0)), newSharingFleet(t)
			before := v.certificates(urlOf("three"))
			testkit.Value(v.caOf("one").Rotate())(t)
			if seed%2 == 1 {
				testkit.Value(v.caOf("two").Rotate())(t)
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
				testkit.Value(v.caOf("two").Rotate())(t)
				v.settle()
			}
			v.check("the end")
			for url := range v.hosts {
				if v.verify(before.Peer, v.certificates(url).Members) == nil {
					t.Errorf("%s still trusts the old CA", url)
				}
			}
		})
	}
}

func TestSignerWithClockSkewRenewsCertificatesOfAnother(t *testing.T) {
	f := newSharingFleet(t)
	f.caOf("two").now = func() time.Time { return f.now.Add(-clockSkew / 2) }
	before := f.certificates(urlOf("three"))
	f.remove("one")
	testkit.Value(f.caOf("two").Rotate())(t)
	f.settle()
	if f.verify(before.Peer, f.certificates(urlOf("three")).Members) == nil {
		t.Error("the rotation is blocked")
	}
}

func TestRotationLostWithItsSignerBlocksNothing(t *testing.T) {
	f := newSharingFleet(t)
	f.cutOff("two")
	testkit.Value(f.caOf("one").Rotate())(t)
	f.settle()
	f.remove("one")
	f.cutOff()
	f.now = f.now.Add(DefaultValidity * 3 / 4)
	f.settle()
	f.now = f.now.Add(DefaultValidity / 2)
	f.check("the first certificates have ended")
}

func TestStaleSignerDoesNotRestoreOldCA(t *testing.T) {
	f := newSharingFleet(t)
	app := f.signClient(f.caOf("one"), "app", DefaultValidity)
	testkit.Value(f.caOf("one").Rotate())(t)
	f.settle()
	f.cutOff("two")
	testkit.Must(t, f.caOf("one").ForceStep())
	f.settle()
	f.cutOff("one")
	f.settle()
	for url := range f.hosts {
		if f.verify(app.Certificate, f.certificates(url).Clients) == nil {
			t.Errorf("%s accepts a client of the old CA", url)
		}
	}
}

func TestExpiriesListsTheNewestCertificateOfEachKey(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	key := newKey(t).Public()
	f.signClient(a, "next", 7*time.Hour)
	for _, c := range []struct {
		user  string
		hours time.Duration
	}{{"over", 1}, {"renewed", 3}, {"revoked", 4}, {"next", 5}, {"renewed", 6}} {
		f.now = f.now.Add(time.Second)
		testkit.Value(a.SignClient(key, c.user, c.hours*time.Hour))(t)
	}
	testkit.Value(a.Revoke("revoked"))(t)
	f.now = f.now.Add(2 * time.Hour)
	if all, err := a.Expiries(); err != nil || len(all) != 3 || all[0].User != "next" || all[1].Lifetime() != 6*time.Hour || !all[2].HasNewerKey {
		t.Errorf("the expiries are %+v, %v", all, err)
	}
}

func TestKeysAreReplicatedAfterClientCertificateWasIssued(t *testing.T) {
	f := newFleet(t)
	f.restart()
	testkit.Must(t, f.caOf("one").mergeIssued(map[string]issuedRecord{"7": {User: "app", Issued: f.now, NotAfter: f.now.Add(time.Hour)}}))
	f.wantSigners("with a certificate on record", "one two three")
	if known, err := f.caOf("two").unexpired(); err != nil || known["7"].User != "app" {
		t.Errorf("the second signer knows %v, %v", known, err)
	}
}

func TestFailureToStoreKeysIsLoggedOnce(t *testing.T) {
	f := newFleet(t)
	f.restart()
	testkit.Must(t, f.hosts[urlOf("two")].Files.Write(Directory, nil)) // a file in place of the directory
	var log testkit.Log
	r := f.renewal(f.caOf("one"))
	r.Self, r.Host, r.Logger = f.all[0].ID, f.firstHost(), slog.New(slog.NewTextHandler(&log, nil))
	for range 3 {
		testkit.Must(t, r.pass(t.Context()))
	}
	if n := log.Count("member two did not accept the CA keys"); n != 1 {
		t.Errorf("logged %d times:\n%s", n, &log)
	}
}
