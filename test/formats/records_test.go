package formats_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/bootstrap"
	"kvd/internal/client/certdir"
	"kvd/internal/cluster/survey"
	"kvd/internal/pki/clientcert"
	"kvd/internal/proxy"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// checkIssuer checks a certificate against a trust bundle, at a time when the certificate was valid.
func checkIssuer(t *testing.T, cert *x509.Certificate, bundle []byte) {
	t.Helper()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(bundle)
	testkit.Value(cert.Verify(x509.VerifyOptions{
		Roots: roots, CurrentTime: cert.NotAfter, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}))(t)
}

func TestFirstRejoinFileIsRead(t *testing.T) {
	t.Parallel()
	equal(t, *testkit.Value(bootstrap.ReadRejoin(filepath.Join(fixtures, "1.11.3")))(t), bootstrap.Rejoin{
		Member: 0xfb1b28836b3ca76c, Name: "host3", Promote: true, Command: "auto-rejoin",
		Cluster: []bootstrap.Seed{
			{Name: "host2", PeerURLs: []string{"https://10.0.0.2:2380"}},
			{Name: "host1", PeerURLs: []string{"https://10.0.0.1:2380"}},
			{Name: "host3", PeerURLs: []string{"https://10.0.0.3:2380"}},
		},
	})
}

func TestFirstVacancyLeaseAwaitsASpare(t *testing.T) {
	t.Parallel()
	var grant pb.LeaseGrantRequest
	decode(t, filepath.Join(fixtures, "1.11.3/vacancy-lease.json"), &grant)
	equal(t, lease.ID(grant.ID), survey.VacancyLease)
	remaining := survey.MembersOf([]member.Member{{ID: 0x8e9e05c52164694d}, {ID: 0x91bc3c398fb3c146}})
	equal(t, survey.Cluster{Members: remaining, Record: survey.Record(grant.TTL)}.Vacancy(), survey.Vacancy{Phase: survey.Open, ForSpare: true})
}

// The first format has no lease for a host that rejoins. The ID of its learner is the only record.
func TestFirstRejoiningMemberIDMarksAVacancy(t *testing.T) {
	t.Parallel()
	rejoin := testkit.Value(bootstrap.ReadRejoin(filepath.Join(fixtures, "1.11.3")))(t)
	learner := member.Member{ID: rejoin.Member, Name: "host3", PeerURLs: []string{"https://10.0.0.3:2380"}, Learner: true}
	origin, _ := survey.OriginOf(learner)
	equal(t, origin.At.UTC(), time.Date(2027, 1, 5, 8, 18, 52, 0, time.UTC))
	c := survey.Cluster{Members: survey.MembersOf([]member.Member{{ID: 1}, {ID: 2}, learner})}
	if v := c.Vacancy(); !v.Awaits("host3") {
		t.Errorf("the vacancy %#v does not await host3", v)
	}
}

// The record also has the field "seen", which nothing uses.
func TestFirstRecoveryRecordIsRead(t *testing.T) {
	t.Parallel()
	r := testkit.Value(pathsIn(filepath.Join(fixtures, "1.12.0")).ReadRecovery())(t)
	equal(t, r.Members(), []member.Member{
		{ID: 0xafe947e7a19516f, PeerURLs: []string{"https://10.0.0.4:2380"}},
		{ID: 0x2f12d44d3c48a1bb, PeerURLs: []string{"https://10.0.0.2:2380"}},
		{ID: 0xba6e65a0b5dd5e81, PeerURLs: []string{"https://10.0.0.3:2380"}},
	})
	equal(t, r.Time, time.Time{})
	if len(r.Certificate) != 2 {
		t.Fatalf("the chain has %d certificates, want 2", len(r.Certificate))
	}
	cert := testkit.Value(x509.ParseCertificate(r.Certificate[0]))(t)
	equal(t, cert.Subject.CommonName, "member host1")
	checkIssuer(t, cert, r.CAs)
}

func TestFirstProxyStateIsRead(t *testing.T) {
	t.Parallel()
	dialed := make(chan string, 1)
	refuse := func(_ context.Context, _, address string) (net.Conn, error) {
		dialed <- address
		return nil, errors.New("refused")
	}
	p := proxy.Peers{
		StateFile: filepath.Join(fixtures, "1.13.0-dev/proxy/cluster"),
		Client:    &http.Client{Transport: &http.Transport{DialContext: refuse}}, Log: slog.New(slog.DiscardHandler),
	}
	testkit.Must(t, p.Load())
	if urls, err := p.Find(t.Context()); err == nil {
		t.Errorf("the proxy finds %v without a connection", urls)
	}
	equal(t, testkit.Receive(t, "a connection attempt", dialed), "localhost:2380")
}

func TestFirstContextsAreRead(t *testing.T) {
	t.Parallel()
	parent := filepath.Join(fixtures, "1.14.0")
	for name, want := range map[string]struct {
		user      string
		renewable bool
		lifetime  time.Duration
	}{"app": {"app", true, 240 * time.Hour}, "production": {"alice", false, 8760 * time.Hour}} {
		dir := testkit.Value(certdir.Find(name, parent))(t)
		equal(t, *dir, certdir.Dir{
			Path: filepath.Join(parent, name), User: want.user, Endpoints: []string{"https://10.0.0.2:22379", "https://10.0.0.1:12379"},
		})
		cert := testkit.Value(tls.LoadX509KeyPair(dir.Cert(), dir.Key()))(t).Leaf
		checkIssuer(t, cert, []byte(testkit.Read(t, dir.CA())))
		equal(t, cert.Subject.CommonName, want.user)
		equal(t, clientcert.IsRenewable(cert), want.renewable)
		equal(t, clientcert.PeriodOf(cert).Lifetime(), want.lifetime)
	}
}
