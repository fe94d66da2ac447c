package autorejoin

import (
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/pki"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the files in testdata were made.

func fixtureSeed(number string) bootstrap.Seed {
	return bootstrap.Seed{Name: "host" + number, PeerURLs: []string{"https://10.0.0." + number + ":2380"}}
}

// Both records also have the field "shared-settings", which need not be read.
func TestFirstMemberRecordsAreRead(t *testing.T) {
	for dir, c := range map[string]struct {
		member bootstrap.Options
		want   record
	}{
		"testdata/1.11.3": {bootstrap.Options{Name: "host3", Existing: true}, record{
			Name: "host3", Token: 16084044928300723723, Cluster: 8963705255398592961,
			PeerURLs: fixtureSeed("3").PeerURLs, Peers: []bootstrap.Seed{fixtureSeed("2"), fixtureSeed("1")},
		}},
		"testdata/1.12.0": {bootstrap.Options{Name: "host1", Token: "kvd-2H7CTRRKXMZKHJG4VBTBOZZ7HA"}, record{
			Name: "host1", Token: 4884158674487554670, Cluster: 9266366201250825393,
			PeerURLs: fixtureSeed("1").PeerURLs, Peers: []bootstrap.Seed{fixtureSeed("4"), fixtureSeed("2"), fixtureSeed("3")},
			Member: 0x9dd3563c047252fb, Since: time.Date(2027, 1, 5, 8, 22, 25, 0, time.UTC),
		}},
	} {
		r := testkit.Value((&Host{Member: c.member, Dir: dir}).readRecord())(t)
		got := record{Name: r.Name, Token: r.Token, Cluster: r.Cluster, PeerURLs: r.PeerURLs, Peers: r.Peers, Member: r.Member, Since: r.Since}
		if !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s:\ngot  %+v\nwant %+v", dir, got, c.want)
		}
	}
}

func TestFirstCredentialIsRead(t *testing.T) {
	h := &Host{Member: bootstrap.Options{Name: "host3", Existing: true}, Dir: "testdata/1.11.3"}
	got := testkit.Value(h.readRecord())(t).Credential
	want := &pki.RejoinCredential{
		Certificate: testkit.Read(t, "testdata/1.11.3/tls/peer.crt"), Trusted: testkit.Read(t, "testdata/1.11.3/tls/members.crt"),
		Secret: fromBase64(t, "MEUCIEyAoFpnBXXF+8LJeLh/jguWs06NyZL+f4E16s/UbXHlAiEAif7wcPbZF+HR7t1n14m+kSwxGbFsk+unre/q4k5XFDw="),
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func TestFirstProgressOfAReplacementIsRead(t *testing.T) {
	got := testkit.Value((&Host{Member: bootstrap.Options{DataDir: "testdata/1.11.3"}}).readProgress())(t)
	want := progress{
		Intent: &Intent{
			Cluster: 8963705255398592961, Old: 0x2ac8495bfc0569b4, New: 0xfb1b28836b3ca76c, PeerURLs: fixtureSeed("3").PeerURLs,
			Promote: true, Voters: []member.ID{0x2ac8495bfc0569b4, 0x514561e0517accf4, 0x76561cfaa2022caa},
		},
		Ticket: fromBase64(t, "MEUCIBFQCmk2dVm5TyfR7P/xFgmaVrpWtF7qITwRyPQlbcYrAiEAg1kbqXxQ7gDROmMn2csSoSWlf931k09Vimb99KZs/wk="),
	}
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got  %+v, %+v\nwant %+v, %+v", got, got.Intent, want, want.Intent)
	}

	// A signer checks the ticket against its own encoding of the intent.
	ca := testkit.Value(clientcert.Parse([]byte(testkit.Read(t, "testdata/1.11.3/tls/members.crt"))))(t)
	signed := append([]byte("kvd auto-rejoin ticket\x00"), testkit.Value(json.Marshal(got.Intent))(t)...)
	testkit.Must(t, ca.CheckSignature(x509.ECDSAWithSHA256, signed, got.Ticket))
}

func fromBase64(t *testing.T, text string) []byte {
	t.Helper()
	return testkit.Value(base64.StdEncoding.DecodeString(text))(t)
}
