package pki

import (
	"crypto/x509"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

func TestVerdictsFollowWhatAClientPortHasLoaded(t *testing.T) {
	f, other := newFleet(t), newFleet(t)
	a := f.open()
	before := a.current().clients.pem()
	old := certIn(t, f.signClient(a, "app", DefaultValidity).Certificate)
	f.rotate()
	a = f.open()
	own, foreign := f.certificates(urlOf("two")), other.certificates(urlOf("two"))
	foreignCA := []string{certIn(t, foreign.Clients).Subject.String()}
	f.uses = func(url string) ([]listen.CertificateUse, time.Duration) {
		if url != urlOf("two") {
			return nil, maxClientGrace
		}
		return []listen.CertificateUse{{Cert: old}}, maxClientGrace
	}
	for name, c := range map[string]struct {
		presented, trusted []byte
		want               []adminclient.ClientPort
		clients            int
	}{
		"the built-in files": {own.Client, own.Clients, nil, 1},
		"the old CA only":    {own.Client, before, nil, 1}, // It has cross-signed the new one.
		"both":               {own.Client, slices.Concat(own.Clients, foreign.Clients), []adminclient.ClientPort{{Member: "two", OtherCAs: foreignCA}}, 1},
		"no CA":              {own.Client, nil, []adminclient.ClientPort{{Member: "two", TrustsNoCA: true}}, 0},
		"other files": {
			foreign.Client, foreign.Clients, []adminclient.ClientPort{{Member: "two", OtherCAs: foreignCA, RejectsIssued: true, Unverifiable: true}}, 0,
		},
	} {
		f.hosts[urlOf("two")].ClientPort = func() (presented, trusted []*x509.Certificate) {
			trusted, _ = parseCertificates(c.trusted)
			return testkit.Value(parseCertificates(c.presented))(t), trusted
		}
		fleet := f.renewal(a).Fleet
		if r := testkit.Value(fleet.Rotation(t.Context(), a, f.all))(t); fmt.Sprint(r.Ports) != fmt.Sprint(c.want) || len(r.Clients) != c.clients {
			t.Errorf("%s: the ports are %+v, and the clients %+v", name, r.Ports, r.Clients)
		}
	}
}
