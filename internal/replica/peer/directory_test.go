package peer

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
)

func TestRedirectInTLSClusterRequiresMembersCertificate(t *testing.T) {
	o := address.Observations{Cluster: 0xc1, Members: []member.Member{{ID: 0xa, PeerURLs: []string{"https://127.0.0.1:1"}}}}
	d := newDirectory(&identity{}, dialOptions{}, func(c *x509.Certificate) member.ID { return member.ID(c.Version) })
	certified := func(id int) *tls.ConnectionState {
		return &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{Version: id}}}
	}
	for name, c := range map[string]struct {
		from, cluster string
		state         *tls.ConnectionState
		want          bool
	}{
		"the member":                   {"a", "c1", certified(0xa), true},
		"plaintext":                    {"a", "c1", nil, false},
		"no certificate":               {"a", "c1", &tls.ConnectionState{}, false},
		"another member's certificate": {"a", "c1", certified(0xb), false},
		"not a member":                 {"b", "c1", certified(0xb), false},
		"another cluster":              {"a", "c2", certified(0xa), false},
	} {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, addressPath, nil)
		r.TLS = c.state
		r.Header.Set(headerFrom, c.from)
		r.Header.Set(headerCluster, c.cluster)
		if got := d.mayRedirect(r, o); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestCandidateURLsAreBounded(t *testing.T) {
	d := newDirectory(&identity{}, dialOptions{}, nil)
	for port := range 2 * maxCandidates {
		d.addCandidates([]string{fmt.Sprintf("http://127.0.0.1:%d", port+1)})
	}
	if got := len(d.candidateURLs()); got != maxCandidates {
		t.Errorf("it keeps %d URLs", got)
	}
}
