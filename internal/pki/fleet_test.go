package pki

import (
	"bytes"
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// testFleet is three members and their hosts. The first host holds the CA.
type testFleet struct {
	t     *testing.T
	all   []member.Member
	hosts map[string]*Host // by URL
	now   time.Time
	// broken reports whether a request to a member is lost, or, if answered is true, its response.
	broken func(url string, answered bool) bool
	served map[string]*x509.Certificate // the certificates that members are serving
	// how many more times a member keeps serving its old certificate without noticing
	stuck    map[string]int
	removed  []member.ID
	rings    map[string]*Keyring // by URL, for the hosts that have one
	verified map[[3]string]error
	renewals map[*CA]*Renewal
	// uses, if set, replaces a member's report of its clients, which is otherwise empty.
	uses      func(url string) ([]listen.CertificateUse, time.Duration)
	surveying sync.Mutex // serializes the concurrent requests for those reports
	older     string     // the URL of a member that does not report its clients
}

// inMemory returns files in /dev/shm if possible, so that a slow disk does not stall the test.
func inMemory(t *testing.T) Files {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "kvd-test-") //nolint:usetesting // TempDir is on a disk
	if err != nil {
		return filesIn(t, t.TempDir())
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return filesIn(t, dir)
}

func filesIn(t *testing.T, dir string) Files {
	root := testkit.Value(os.OpenRoot(dir))(t)
	t.Cleanup(func() { root.Close() })
	return Files{Dir: datadir.Dir{Root: root}}
}

// newKey returns a private key.
func newKey(t *testing.T) crypto.Signer {
	key, _, err := NewKey()
	testkit.Must(t, err)
	return key
}

// certIn returns the first certificate in a PEM text.
func certIn(t *testing.T, text []byte) *x509.Certificate {
	t.Helper()
	return testkit.Value(parseCertificate(text))(t)
}

// wantError checks that an error contains a text.
func wantError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want an error with %q", err, want)
	}
}

func emptyFleet(t *testing.T, now time.Time) *testFleet {
	return &testFleet{
		t: t, now: now, broken: func(string, bool) bool { return false }, hosts: map[string]*Host{},
		served: map[string]*x509.Certificate{}, stuck: map[string]int{}, rings: map[string]*Keyring{}, verified: map[[3]string]error{},
	}
}

func (f *testFleet) add(m member.Member, files Files) {
	f.all = append(f.all, m)
	f.hosts[m.PeerURLs[0]] = &Host{Files: files, Reload: func(context.Context) error { return f.serve(m.PeerURLs[0]) }, now: func() time.Time { return f.now }}
	f.hosts[m.PeerURLs[0]].ClientPort = func() (presented, trusted []*x509.Certificate) {
		c := f.certificates(m.PeerURLs[0])
		return testkit.Value(parseCertificates(c.Client))(f.t), testkit.Value(parseCertificates(c.Clients))(f.t)
	}
	f.hosts[m.PeerURLs[0]].Uses = func() ([]listen.CertificateUse, time.Duration) {
		if f.uses == nil {
			return nil, maxClientGrace
		}
		return f.uses(m.PeerURLs[0])
	}
}

func noClients() usage { return usage{Observed: maxClientGrace} }

func newFleet(t *testing.T, more ...string) *testFleet {
	t.Helper()
	v := emptyFleet(t, time.Now())
	for i, name := range append([]string{"one", "two", "three"}, more...) {
		v.add(member.Member{ID: member.ID(i + 1), Name: name, PeerURLs: []string{urlOf(name)}}, inMemory(t))
	}
	testkit.Must(t, Create(v.firstHost().Files, v.now))
	a := v.open()
	for _, m := range v.all {
		key, text, err := NewKey()
		testkit.Must(t, err)
		made := testkit.Value(a.SignMember(key.Public(), Identity{Name: m.Name, Hosts: []string{m.Name, "127.0.0.2"}}))(t)
		host := v.hosts[m.PeerURLs[0]]
		testkit.Must(t, host.Files.Write(filepath.Join(TLSDirectory, KeyFile), text))
		testkit.Must(t, host.Write(made))
		testkit.Must(t, v.serve(m.PeerURLs[0]))
	}
	return v
}

func (f *testFleet) serve(url string) error {
	if f.stuck[url] > 0 {
		f.stuck[url]--
		return nil
	}
	cert, err := parseCertificate(f.certificates(url).Peer)
	f.served[url] = cert
	return err
}

func (f *testFleet) servedCertificate(_ context.Context, urls []string) (*x509.Certificate, error) {
	return f.served[urls[0]], nil
}

func (f *testFleet) firstHost() *Host { return f.hosts[f.all[0].PeerURLs[0]] }

// open reads the CA from disk, as after a kill -9.
func (f *testFleet) open() *CA {
	f.t.Helper()
	a := testkit.Value(Open(f.firstHost().Files))(f.t)
	a.now = func() time.Time { return f.now }
	return a
}

func (f *testFleet) Members(context.Context) ([]member.Member, error) { return f.all, nil }

func (f *testFleet) EverMember(id member.ID) bool {
	return slices.Contains(f.removed, id) || slices.ContainsFunc(f.all, func(m member.Member) bool { return m.ID == id })
}

// Certificates implements Remote.
func (f *testFleet) Certificates(_ context.Context, to member.Member, body []byte) ([]byte, error) {
	urls := to.PeerURLs
	if body == nil {
		return f.call(urls[0], f.hosts[urls[0]].Routes, httptest.NewRequest(http.MethodGet, certificatesPath, nil))
	}
	f.checkEveryFile(urls[0], body)
	defer f.check("a delivery")
	return f.call(urls[0], f.hosts[urls[0]].Routes, httptest.NewRequest(http.MethodPut, certificatesPath, bytes.NewReader(body)))
}

// PostCA implements Remote.
func (f *testFleet) PostCA(_ context.Context, to member.Member, endpoint string, body []byte) ([]byte, error) {
	urls := to.PeerURLs
	r := httptest.NewRequest(http.MethodPost, "/kvd/authority/"+endpoint, bytes.NewReader(body))
	r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{}}}
	if endpoint == usageEndpoint && urls[0] != f.older {
		f.surveying.Lock()
		defer f.surveying.Unlock()
		return f.call(urls[0], f.hosts[urls[0]].Routes, r)
	}
	if endpoint == usageEndpoint || f.rings[urls[0]] == nil {
		return nil, errors.ErrUnsupported
	}
	return f.call(urls[0], f.rings[urls[0]].Routes, r)
}

// call serves a request, unless it or its response is lost.
func (f *testFleet) call(url string, routes func(*http.ServeMux), r *http.Request) ([]byte, error) {
	if f.broken(url, false) {
		return nil, errors.New("the request is lost")
	}
	mux, response := http.NewServeMux(), httptest.NewRecorder()
	routes(mux)
	mux.ServeHTTP(response, r)
	if f.broken(url, true) {
		return nil, errors.New("the response is lost")
	}
	if response.Code >= http.StatusBadRequest {
		return nil, errors.New(response.Body.String())
	}
	return response.Body.Bytes(), nil
}

// renewal returns the Renewal that runs on the first host.
func (f *testFleet) renewal(a *CA) *Renewal {
	return &Renewal{
		Fleet: Fleet{Members: f.Members, EverMember: f.EverMember, Self: f.all[0].ID, Host: f.firstHost(), Remote: f, ServedCertificate: f.servedCertificate, Sources: func(context.Context, []string) []string { return nil }},
		CA:    a, Logger: slog.New(slog.DiscardHandler),
	}
}

func (f *testFleet) pass(a *CA) error {
	return f.renewal(a).pass(f.t.Context())
}

// passes runs n renewal passes, one second apart.
func (f *testFleet) passes(a *CA, n int) {
	f.t.Helper()
	for range n {
		f.now = f.now.Add(time.Second)
		testkit.Must(f.t, f.pass(a))
	}
}

// signClient issues a certificate for a user and a new key.
func (f *testFleet) signClient(a *CA, user string, validity time.Duration) *adminclient.ClientCertificate {
	f.t.Helper()
	return testkit.Value(a.SignClient(newKey(f.t).Public(), user, validity))(f.t)
}

// reissueClient requests a certificate for the user and key of an earlier one.
func (f *testFleet) reissueClient(a *CA, earlier *adminclient.ClientCertificate, validity time.Duration) *adminclient.ClientCertificate {
	f.t.Helper()
	cert := certIn(f.t, earlier.Certificate)
	return testkit.Value(a.SignClient(cert.PublicKey, cert.Subject.CommonName, validity))(f.t)
}

// certificates returns what a member has on its disk.
func (f *testFleet) certificates(url string) *Certificates {
	f.t.Helper()
	c := testkit.Value(f.hosts[url].Read())(f.t)
	return c
}

// verify is verifyChain at the fleet's time. Checks repeat most of their verifications, so results are cached.
func (f *testFleet) verify(chain, roots []byte) error {
	key := [3]string{string(chain), string(roots), f.now.String()}
	if _, known := f.verified[key]; !known {
		f.verified[key] = verifyChain(chain, roots, f.now)
	}
	return f.verified[key]
}

// check checks that all members accept each other, based on their files.
func (f *testFleet) check(when string) {
	f.t.Helper()
	for from := range f.hosts {
		f.checkWith(when, from, f.certificates(from))
	}
}

func (f *testFleet) checkWith(when, url string, c *Certificates) {
	f.t.Helper()
	for to := range f.hosts {
		other := f.certificates(to)
		if to == url {
			other = c
		}
		if err := errors.Join(f.verify(c.Peer, other.Members), f.verify(other.Peer, c.Members), f.verify(c.Client, other.Clients)); err != nil {
			f.t.Errorf("after %s: %s and %s: %v", when, url, to, err)
		}
	}
}

// checkEveryFile runs the same check as if the member were killed after each file of a delivery.
func (f *testFleet) checkEveryFile(url string, body []byte) {
	f.t.Helper()
	var d signedMessage
	fresh := &Certificates{}
	testkit.Must(f.t, json.Unmarshal(body, &d))
	testkit.Must(f.t, json.Unmarshal(d.Content, fresh))
	mixed := f.certificates(url)
	for i, place := range mixed.files() {
		*place.data = *fresh.files()[i].data
		f.checkWith(place.name+" alone", url, mixed)
	}
}

// notAfter returns when a member's certificate expires.
func (f *testFleet) notAfter(url string) time.Time {
	f.t.Helper()
	cert := certIn(f.t, f.certificates(url).Peer)
	return cert.NotAfter
}
