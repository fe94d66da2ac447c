package authority

import (
	"bytes"
	"context"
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
	"testing"
	"time"

	"kvd/internal/datadir"
	"kvd/internal/member"
)

// testFleet is three members with their hosts. The first one holds the authority.
type testFleet struct {
	t     *testing.T
	all   []member.Member
	hosts map[string]*Host // by URL
	now   time.Time
	// broken cuts off a member before it is asked or after it has answered.
	broken   func(url string, answered bool) bool
	served   map[string]*x509.Certificate // what members have in service
	stuck    map[string]int               // so many times a member goes on showing what it has shown, and does not notice
	removed  []member.ID                  // removed members
	rings    map[string]*Keyring          // of the hosts that have one, by URL
	renewals map[*Authority]*Renewal
}

// inMemory returns a directory that no slow disk holds up.
func inMemory(t *testing.T) Files {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "kvd-test-") //nolint:usetesting // TempDir is on a disk
	if err != nil {
		return newFiles(t)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	root, err := os.OpenRoot(dir)
	must(t, err)
	t.Cleanup(func() { root.Close() })
	return Files{Dir: datadir.Dir{Root: root}}
}

func newFleet(t *testing.T, more ...string) *testFleet {
	t.Helper()
	v := &testFleet{t: t, hosts: map[string]*Host{}, now: time.Now(), broken: func(string, bool) bool { return false }, served: map[string]*x509.Certificate{}, stuck: map[string]int{}, rings: map[string]*Keyring{}}
	for i, name := range append([]string{"one", "two", "three"}, more...) {
		url := "https://" + name + ":2380"
		v.all = append(v.all, member.Member{ID: member.ID(i + 1), Name: name, PeerURLs: []string{url}})
		v.hosts[url] = &Host{
			Files: inMemory(t), Reload: func(context.Context) error { return v.serve(url) }, now: func() time.Time { return v.now },
		}
	}
	must(t, Create(v.holder().Files, v.now))
	a := v.open()
	for _, m := range v.all {
		key, text, err := NewKey()
		must(t, err)
		made, err := a.SignMember(key.Public(), Identity{Name: m.Name, Hosts: []string{m.Name, "127.0.0.2"}})
		must(t, err)
		host := v.hosts[m.PeerURLs[0]]
		must(t, host.Files.Write(filepath.Join(TLSDirectory, KeyFile), text))
		must(t, host.Write(made))
		must(t, v.serve(m.PeerURLs[0]))
	}
	return v
}

func (v *testFleet) serve(url string) error {
	if v.stuck[url] > 0 {
		v.stuck[url]--
		return nil
	}
	cert, err := parseCertificate(v.certificates(url).Peer)
	v.served[url] = cert
	return err
}

func (v *testFleet) Shown(_ context.Context, urls []string) (*x509.Certificate, error) {
	return v.served[urls[0]], nil
}

func (v *testFleet) holder() *Host { return v.hosts[v.all[0].PeerURLs[0]] }

// open reads the authority from the disk, as after a kill -9.
func (v *testFleet) open() *Authority {
	v.t.Helper()
	a, err := Open(v.holder().Files)
	must(v.t, err)
	a.now = func() time.Time { return v.now }
	return a
}

func (v *testFleet) Members(context.Context) ([]member.Member, error) { return v.all, nil }

func (v *testFleet) Had(id member.ID) bool {
	return slices.Contains(v.removed, id) || slices.ContainsFunc(v.all, func(m member.Member) bool { return m.ID == id })
}

// Certificates implements Remote.
func (v *testFleet) Certificates(_ context.Context, urls []string, body []byte) ([]byte, error) {
	if v.broken(urls[0], false) {
		return nil, errors.New("cut off before")
	}
	method := http.MethodGet
	if body != nil {
		method = http.MethodPut
		v.checkEveryFile(urls[0], body)
	}
	mux, answer := http.NewServeMux(), httptest.NewRecorder()
	v.hosts[urls[0]].Routes(mux)
	mux.ServeHTTP(answer, httptest.NewRequest(method, certificatesPath, bytes.NewReader(body)))
	if body != nil {
		v.check("a delivery")
	}
	if v.broken(urls[0], true) {
		return nil, errors.New("cut off behind")
	}
	if answer.Code >= http.StatusBadRequest {
		return nil, errors.New(answer.Body.String())
	}
	return answer.Body.Bytes(), nil
}

// Authority implements Remote.
func (v *testFleet) Authority(_ context.Context, urls []string, page string, body []byte) ([]byte, error) {
	if v.rings[urls[0]] == nil {
		return nil, errors.ErrUnsupported
	}
	if v.broken(urls[0], false) {
		return nil, errors.New("cut off before")
	}
	mux, answer := http.NewServeMux(), httptest.NewRecorder()
	v.rings[urls[0]].Routes(mux)
	r := httptest.NewRequest(http.MethodPost, "/kvd/authority/"+page, bytes.NewReader(body))
	r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{}}}
	mux.ServeHTTP(answer, r)
	if v.broken(urls[0], true) {
		return nil, errors.New("cut off behind")
	}
	if answer.Code >= http.StatusBadRequest {
		return nil, errors.New(answer.Body.String())
	}
	return answer.Body.Bytes(), nil
}

// renewal returns what runs on the first host.
func (v *testFleet) renewal(a *Authority) *Renewal {
	return &Renewal{
		Fleet:     Fleet{Members: v.Members, EverMember: v.Had, Self: v.all[0].ID, Host: v.holder(), Remote: v, ServedCertificate: v.Shown, Sources: func(context.Context, []string) []string { return nil }},
		Authority: a, Log: slog.New(slog.DiscardHandler),
	}
}

func (v *testFleet) pass(a *Authority) error {
	return v.renewal(a).pass(v.t.Context(), map[member.ID]string{})
}

// certificates returns what a member has on its disk.
func (v *testFleet) certificates(url string) *Certificates {
	v.t.Helper()
	c, err := v.hosts[url].Read()
	must(v.t, err)
	return c
}

// verifyPEM checks that who trusts some authorities believes a certificate.
func verifyPEM(shown, trusted []byte, now time.Time) error {
	chain, err := parseCertificates(shown)
	if err != nil {
		return err
	}
	roots, between := x509.NewCertPool(), x509.NewCertPool()
	roots.AppendCertsFromPEM(trusted)
	for _, cert := range chain[1:] {
		between.AddCert(cert)
	}
	_, err = chain[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: between, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	return err
}

// check wants all members to believe each other, by what is on their disks.
func (v *testFleet) check(when string) {
	v.t.Helper()
	for from := range v.hosts {
		v.checkWith(when, from, v.certificates(from))
	}
}

func (v *testFleet) checkWith(when, url string, c *Certificates) {
	v.t.Helper()
	for to := range v.hosts {
		other := v.certificates(to)
		if to == url {
			other = c
		}
		if err := errors.Join(verifyPEM(c.Peer, other.Members, v.now), verifyPEM(other.Peer, c.Members, v.now), verifyPEM(c.Client, other.Clients, v.now)); err != nil {
			v.t.Errorf("after %s: %s and %s: %v", when, url, to, err)
		}
	}
}

// checkEveryFile wants the same when the member is killed after each file of a delivery.
func (v *testFleet) checkEveryFile(url string, body []byte) {
	v.t.Helper()
	var d signedMessage
	fresh := &Certificates{}
	must(v.t, json.Unmarshal(body, &d))
	must(v.t, json.Unmarshal(d.Content, fresh))
	mixed := v.certificates(url)
	for i, place := range mixed.files() {
		*place.data = *fresh.files()[i].data
		v.checkWith(place.name+" alone", url, mixed)
	}
}

// notAfter returns when a member's certificate ends.
func (v *testFleet) notAfter(url string) time.Time {
	v.t.Helper()
	cert, err := parseCertificate(v.certificates(url).Peer)
	must(v.t, err)
	return cert.NotAfter
}
