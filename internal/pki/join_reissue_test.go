package pki

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// offlineHost is the host of member two, which has been powered off. Its cluster has no quorum.
type offlineHost struct {
	*Recovery
	signer *joinFixture
	client *JoinClient
}

// newOfflineHost returns an offlineHost whose certificates were signed at the given time.
func newOfflineHost(t *testing.T, f *joinFixture, signed time.Time) *offlineHost {
	t.Helper()
	key, text, err := NewKey()
	testkit.Must(t, err)
	g := &JoinClient{Key: key, Name: "two", Member: 2}
	g.PeerURL = "https://" + serveIdentity(t, g)
	f.cluster.all = []member.Member{{ID: 1, Name: "one", PeerURLs: []string{"https://" + f.address}}, {ID: 2, Name: "two", PeerURLs: []string{g.PeerURL}}}
	f.cluster.leaderless = true
	then := testkit.Value(Open(f.files))(t)
	then.now = func() time.Time { return signed }
	made := testkit.Value(then.SignMember(key.Public(), Identity{ID: 2, Name: "two", Hosts: []string{"two.example.com"}}))(t)
	g.Certificate = made.Peer
	host := &Host{Files: inMemory(t), Reload: func(context.Context) error { return nil }}
	testkit.Must(t, host.Files.Write(filepath.Join(TLSDirectory, KeyFile), text))
	testkit.Must(t, host.Write(made))
	log := slog.New(slog.DiscardHandler)
	ring := testkit.Value(OpenKeyring(host.Files, log))(t)
	own := &fakeCluster{all: slices.Clone(f.cluster.all)}
	return &offlineHost{signer: f, client: g, Recovery: &Recovery{
		Fleet: Fleet{Self: 2, Host: host, Members: f.cluster.Members}, Keyring: ring, Known: own.Known,
		URLs: []string{g.PeerURL}, Locator: fixedLocator{}, Logger: log,
	}}
}

type fixedLocator struct{ moved, clone bool }

func (l fixedLocator) Moved() bool                       { return l.moved }
func (l fixedLocator) IsClone() bool                     { return l.clone }
func (fixedLocator) Candidates(context.Context) []string { return nil }

func longAgo() time.Time { return time.Now().Add(-4 * DefaultValidity) }

// verify returns the error with which the other members now reject the host.
func (h *offlineHost) verify(t *testing.T) error {
	t.Helper()
	c := testkit.Value(h.Host.Read())(t)
	return verifyChain(c.Peer, h.signer.ca.current().members.pem(), time.Now())
}

// moveTo moves the host to another loopback address.
func (h *offlineHost) moveTo(t *testing.T, ip string) {
	t.Helper()
	h.client.PeerURL = "https://" + serveIdentityAt(t, h.client, ip)
	h.URLs, h.Locator = []string{h.client.PeerURL}, fixedLocator{moved: true}
}

// running returns the URL of a member that runs with the host's certificate.
func (h *offlineHost) running(t *testing.T) string {
	t.Helper()
	key := testkit.Value(h.Host.Files.Read(filepath.Join(TLSDirectory, KeyFile)))(t)
	pair := testkit.Value(tls.X509KeyPair(h.client.Certificate, key))(t)
	l := testkit.Value(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{pair}}))(t)
	serve(t, NewJoinServer(h.Keyring, nil, &fakeCluster{}, h.Logger), l)
	return "https://" + l.Addr().String()
}

func wantRejection(t *testing.T, err error, want string) {
	t.Helper()
	if asRejection(err) == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("want the rejection %q, got %v", want, err)
	}
}

func TestReissueByKeyNeedsNoQuorum(t *testing.T) {
	for what, signed := range map[string]time.Time{"ended": longAgo(), "from the future": time.Now().Add(DefaultValidity)} {
		s := newOfflineHost(t, newJoinFixture(t), signed)
		if s.verify(t) == nil {
			t.Fatalf("%s: verification succeeded", what)
		}
		testkit.Must(t, s.step(t.Context()))
		testkit.Must(t, s.verify(t))
		c := testkit.Value(s.Host.Read())(t)
		cert := certIn(t, c.Client)
		if MemberOf(cert) != 2 || cert.VerifyHostname("two.example.com") != nil || time.Until(cert.NotAfter) > provisionalValidity {
			t.Errorf("%s: the host has a certificate of %v for %v until %v", what, cert.Subject, cert.DNSNames, cert.NotAfter)
		}
	}
}

func TestRemovedMemberGetsNoCertificates(t *testing.T) {
	for _, slept := range []bool{false, true} {
		f := newJoinFixture(t)
		s := newOfflineHost(t, f, longAgo())
		if slept { // Only a third member, which cannot sign, knows of the removal.
			l := listener(t, f.ca, Protocol)
			serve(t, NewJoinServer(s.Keyring, nil, &fakeCluster{removed: []member.ID{2}}, s.Logger), l)
			f.cluster.all = append(f.cluster.all, member.Member{ID: 3, Name: "three", PeerURLs: []string{"https://" + l.Addr().String()}})
		} else {
			f.cluster.remove()
		}
		wantRejection(t, s.step(t.Context()), "has been removed from the cluster")
		s.client.Token, _ = f.createToken(t, time.Hour, 1)
		_, err := join(t, s.client)
		wantRejection(t, err, "has been removed from the cluster")
	}
}

func TestReissueRequiresTheMembersKeyAndCertificate(t *testing.T) {
	f := newJoinFixture(t)
	foreign, s := newOfflineHost(t, newJoinFixture(t), longAgo()), newOfflineHost(t, f, longAgo())
	for what, change := range map[string]func(*JoinClient){
		"another key":    func(g *JoinClient) { g.Key = foreign.client.Key },
		"another CA":     func(g *JoinClient) { g.Key, g.Certificate = foreign.client.Key, foreign.client.Certificate },
		"another member": func(g *JoinClient) { g.Member = 1 },
		"no certificate": func(g *JoinClient) { g.Certificate = nil },
	} {
		t.Run(what, func(t *testing.T) {
			g := *s.client
			change(&g)
			_, err := g.requestReissue(t.Context(), f.address, time.Now())
			wantRejection(t, err, "certificate was not issued to member")
		})
	}
	connect := func() net.Conn {
		conn := testkit.Value(dial(t.Context(), f.address, []string{Protocol}, nil))(t)
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	overheard, err := s.client.newRequest(connect(), time.Now())
	testkit.Must(t, err)
	_, err = roundTrip(t.Context(), connect(), overheard)
	wantRejection(t, err, "certificate was not issued to member")
	_, err = s.client.requestReissue(t.Context(), f.address, time.Now().Add(time.Hour))
	wantRejection(t, err, "the clocks of the two hosts")
}

func TestMovedMemberGetsCertificatesForNewAddress(t *testing.T) {
	for name, change := range map[string]func(*testing.T, *offlineHost){
		"it has moved alone": func(*testing.T, *offlineHost) {},
		"another member is registered there": func(_ *testing.T, s *offlineHost) {
			s.signer.cluster.all = append(s.signer.cluster.all, member.Member{ID: 3, Name: "three", PeerURLs: s.URLs})
		},
		"only another member knows where the signer is": func(t *testing.T, s *offlineHost) {
			l := listener(t, s.signer.ca, Protocol)
			serve(t, NewJoinServer(s.Keyring, nil, s.signer.cluster, s.Logger), l)
			s.Known = (&fakeCluster{all: []member.Member{s.signer.cluster.all[1], {ID: 3, PeerURLs: []string{"https://" + l.Addr().String()}}}}).Known
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newOfflineHost(t, newJoinFixture(t), time.Now())
			s.moveTo(t, "127.0.0.2")
			change(t, s)
			testkit.Must(t, s.step(t.Context()))
			cert := certIn(t, testkit.Value(s.Host.Read())(t).Peer)
			if cert.VerifyHostname("127.0.0.2") != nil || cert.VerifyHostname("two.example.com") == nil {
				t.Errorf("its certificate is for %v", hostsIn(cert))
			}
		})
	}
}

func TestCloneDoesNotReplaceItsOriginal(t *testing.T) {
	f := newJoinFixture(t)
	s := newOfflineHost(t, f, time.Now())
	f.cluster.all[1].PeerURLs = []string{s.running(t)}
	s.moveTo(t, "127.0.0.2")
	wantRejection(t, s.step(t.Context()), "member 2 is still running at")
	s.client.Token, _ = f.createToken(t, time.Hour, 1)
	_, err := join(t, s.client)
	wantRejection(t, err, "member 2 is still running at")
	f.cluster.all[1].PeerURLs = []string{"https://" + testkit.FreeAddress(t)} // The original has stopped.
	testkit.Must(t, s.step(t.Context()))
	if reason, asClone := s.Denial(); !asClone {
		t.Errorf("the denial is now %q", reason)
	}
	s.denial.Store(nil) // The copy has restarted.
	s.Locator = fixedLocator{moved: true, clone: true}
	testkit.Must(t, s.step(t.Context()))
	if certIn(t, testkit.Value(s.Host.Read())(t).Peer).VerifyHostname("127.0.0.2") == nil {
		t.Error("the copy has a certificate for its address")
	}
}

func TestMemberGetsCertificatesForRegisteredAddress(t *testing.T) {
	s := newOfflineHost(t, newJoinFixture(t), time.Now()) // Its certificate is for another host.
	testkit.Must(t, s.step(t.Context()))
	if cert := certIn(t, testkit.Value(s.Host.Read())(t).Peer); cert.VerifyHostname("127.0.0.1") != nil {
		t.Errorf("its certificate is for %v", hostsIn(cert))
	}
}

func TestTokenReissuesCertificatesOfExistingMember(t *testing.T) {
	f := newJoinFixture(t)
	s := newOfflineHost(t, f, longAgo())
	token, _ := f.createToken(t, time.Hour, 1)
	gets := func(g *JoinClient) {
		t.Helper()
		g.Token, g.Member = token, 2
		testkit.Must(t, g.Check(t.Context()))
		a := testkit.Value(join(t, g))(t)
		if !a.IsVoter || a.Member != 2 || a.Settings["shared"] != "yes" || verifyChain(a.Certificates.Peer, a.Certificates.Members, time.Now().Add(DefaultValidity/2)) != nil {
			t.Errorf("the response is %+v", a)
		}
	}
	gets(s.client) // This does not use up the token.
	lost := newJoinClient(t, token, "one")
	lost.Member = 2
	_, err := join(t, lost)
	wantRejection(t, err, "member 1, named one at")
	lost.Name = "two"
	gets(lost) // a new key at a new address
	gets(lost)
	lost.Member = 1
	_, err = join(t, lost)
	wantRejection(t, err, "has already used the token for a member other than")
	next := newJoinClient(t, token, "two")
	next.Member = 2
	_, err = join(t, next)
	wantRejection(t, err, "the token is used up")
}

func TestDryRunDoesNotConsumeToken(t *testing.T) {
	f := newJoinFixture(t)
	token, _ := f.createToken(t, time.Hour, 1)
	g := newJoinClient(t, token, "one")
	g.PeerURL = "https://" + testkit.FreeAddress(t)
	wantRejection(t, g.Check(t.Context()), "a member named one already exists")
	g.Name = "two"
	testkit.Must(t, g.Check(t.Context()))
	if left, err := f.tokens.List(time.Now()); err != nil || len(left[0].Hosts) > 0 || len(f.cluster.Known().Members()) != 1 || g.Sent {
		t.Errorf("something has changed: %+v, %v", left[0], err)
	}
}

func TestRemovingRequesterInvalidatesToken(t *testing.T) {
	f := newJoinFixture(t)
	f.cluster.removed = []member.ID{7}
	token, _, err := f.tokens.CreateFor(7, []string{f.address}, time.Hour, 1, time.Now())
	testkit.Must(t, err)
	_, err = join(t, newJoinClient(t, token, "two"))
	wantRejection(t, err, "member 7, which has been removed")
}

func TestJoinWorksIfCAWasCreatedWithClockAhead(t *testing.T) {
	for ahead, want := range map[time.Duration]string{400 * 24 * time.Hour: "", backdating + time.Hour: "kvctl cluster rotate"} {
		f := newJoinFixtureWith(t, func(files Files) error { return Create(files, time.Now().Add(ahead)) })
		token, _ := f.createToken(t, time.Hour, 1)
		if _, err := join(t, newJoinClient(t, token, "two")); want == "" {
			testkit.Must(t, err)
		} else {
			wantRejection(t, err, want)
		}
	}
}

func TestCertificatesListSourceAddresses(t *testing.T) {
	i := newJoinFixture(t)
	who := &joiningHost{JoinedHost: JoinedHost{Name: "two"}, host: "10.9.0.102", remoteAddr: &net.TCPAddr{IP: net.IPv4(10, 9, 0, 2)}}
	key := newKey(t)
	who.key = key.Public()
	a := testkit.Value(i.server.issue(i.ca, who, &member.Member{ID: 2}, nil, 0))(t)
	joined := certIn(t, a.Certificates.Peer)
	if joined.VerifyHostname("10.9.0.2") != nil || joined.VerifyHostname("10.9.0.102") != nil {
		t.Errorf("a host that joins has %v", hostsIn(joined))
	}
	f := newFleet(t)
	r := f.renewal(f.open())
	r.Sources = func(context.Context, []string) []string { return []string{"10.9.0.1"} }
	testkit.Must(t, r.pass(t.Context()))
	if first := f.served[urlOf("one")]; first.VerifyHostname("10.9.0.1") != nil {
		t.Errorf("the first host has %v", hostsIn(first))
	}
	if got := SourceAddresses(t.Context(), []string{"https://" + i.address}); !slices.Equal(got, []string{"127.0.0.1"}) {
		t.Errorf("loopback is reached from %v", got)
	}
}
