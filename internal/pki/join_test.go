package pki

import (
	"context"
	"crypto"
	"crypto/fips140"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/cluster/survey"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// fakeCluster is a cluster that accepts every change.
type fakeCluster struct {
	mu         sync.Mutex
	all        []member.Member
	removed    []member.ID
	leaderless bool
	down       []member.ID
	corrupt    []member.ID
}

// fakeMembership is a snapshot of a fakeCluster.
type fakeMembership struct {
	all     []member.Member
	removed []member.ID
}

func (m fakeMembership) Members() []member.Member  { return m.all }
func (m fakeMembership) Removed(id member.ID) bool { return slices.Contains(m.removed, id) }

func (c *fakeCluster) Known() Membership {
	c.mu.Lock()
	defer c.mu.Unlock()
	return fakeMembership{slices.Clone(c.all), slices.Clone(c.removed)}
}

func (c *fakeCluster) ID() member.ClusterID { return 0xc1 }

func (c *fakeCluster) Settings() map[string]string { return map[string]string{"shared": "yes"} }

func (c *fakeCluster) Members(context.Context) ([]member.Member, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.leaderless {
		return nil, errors.New("no leader")
	}
	return append([]member.Member(nil), c.all...), nil
}

func (c *fakeCluster) View() survey.Cluster {
	c.mu.Lock()
	defer c.mu.Unlock()
	view := survey.Cluster{Self: 1, Members: survey.MembersOf(c.all), Removed: c.removed, Corrupt: c.corrupt}
	for i, m := range c.all {
		view.Members[i].Presence = survey.Up
		if slices.Contains(c.down, m.ID) {
			view.Members[i].Presence = survey.Down
		}
	}
	return view
}

func (c *fakeCluster) Confirm(ctx context.Context) survey.Cluster {
	view := c.View()
	_, err := c.Members(ctx)
	view.Confirmed = err == nil
	return view
}

func (c *fakeCluster) LearnerLimit(context.Context, member.ID) (int, string) { return 1, "" }

func (c *fakeCluster) Propose(context.Context, *state.Request) error { return nil }

func (c *fakeCluster) Change(_ context.Context, change member.Change) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if change.Type == raftpb.ConfChangeRemoveNode {
		c.all, c.removed = slices.DeleteFunc(c.all, func(m member.Member) bool { return m.ID == change.ID }), append(c.removed, change.ID)
		return nil
	}
	change.Member.ID = member.ID(len(c.all) + len(c.removed) + 1)
	c.all = append(c.all, change.Member)
	return nil
}

// startLast starts the last member, and promotes it if promote is true.
func (c *fakeCluster) startLast(name string, promote bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	last := &c.all[len(c.all)-1]
	last.Name, last.Learner = name, !promote
}

// remove removes the last member.
func (c *fakeCluster) remove() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.all, c.removed = c.all[:len(c.all)-1], append(c.removed, c.all[len(c.all)-1].ID)
}

// joinFixture is a host with a JoinServer.
type joinFixture struct {
	files   Files
	tokens  *TokenStore
	cluster *fakeCluster
	ca      *CA
	server  *JoinServer
	address string
}

// listener returns a TLS listener with a member certificate that the CA has signed.
func listener(t *testing.T, a *CA, protocol string) net.Listener {
	t.Helper()
	key, text, err := NewKey()
	testkit.Must(t, err)
	certs := testkit.Value(a.SignMember(key.Public(), Identity{Name: "one"}))(t)
	pair := testkit.Value(tls.X509KeyPair(certs.Peer, text))(t)
	l := testkit.Value(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{pair}, NextProtos: []string{protocol}, MinVersion: tls.VersionTLS13}))(t)
	t.Cleanup(func() { l.Close() })
	return l
}

func newJoinFixture(t *testing.T) *joinFixture {
	t.Helper()
	return newJoinFixtureWith(t, func(files Files) error { return Create(files, time.Now()) })
}

// newJoinFixtureWith returns a fixture whose CA is created by the given function.
func newJoinFixtureWith(t *testing.T, createCA func(Files) error) *joinFixture {
	t.Helper()
	f := &joinFixture{files: inMemory(t), cluster: &fakeCluster{all: []member.Member{{ID: 1, Name: "one", PeerURLs: []string{"https://127.0.0.1:1"}}}}}
	testkit.Must(t, createCA(f.files))
	log := slog.New(slog.DiscardHandler)
	ring := testkit.Value(OpenKeyring(f.files, log))(t)
	f.ca, f.tokens = ring.CA(), NewTokenStore(f.files)
	f.server = NewJoinServer(ring, f.tokens, f.cluster, log)
	l := listener(t, f.ca, Protocol)
	f.address = l.Addr().String()
	serve(t, f.server, l)
	return f
}

// serve runs a server until the test ends.
func serve(t *testing.T, server *JoinServer, l net.Listener) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- server.Serve(ctx, l) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

func (f *joinFixture) createToken(t *testing.T, life time.Duration, uses int) (Token, *TokenRecord) {
	t.Helper()
	token, made, err := f.tokens.Create([]string{f.address}, life, uses, time.Now())
	testkit.Must(t, err)
	return token, made
}

// expire makes a join token expire.
func (f *joinFixture) expire(t *testing.T, made *TokenRecord) {
	t.Helper()
	now := testkit.Value(f.tokens.read(made.ID()))(t)
	now.Expires = time.Now().Add(-time.Second)
	testkit.Must(t, f.tokens.write(now))
}

// newJoinClient returns a joining host that members can connect to.
func newJoinClient(t *testing.T, token Token, name string) *JoinClient {
	t.Helper()
	key := newKey(t)
	g := &JoinClient{Token: token, Key: key, Name: name}
	g.PeerURL = "https://" + serveIdentity(t, g)
	return g
}

// join asks the cluster to admit a host. If the request took so long that either side may have
// timed out, join repeats it, which is safe because the request is idempotent.
func join(t *testing.T, g *JoinClient) (a *JoinResponse, err error) {
	t.Helper()
	for range 20 {
		began := time.Now()
		if a, err = g.Join(t.Context()); time.Since(began) < min(requestTimeout, dialTimeout) {
			break
		}
	}
	return a, err
}

// serveIdentity serves a host's identity until the test ends, and returns the address.
func serveIdentity(t *testing.T, g *JoinClient) string {
	t.Helper()
	return serveIdentityAt(t, g, "127.0.0.1")
}

func serveIdentityAt(t *testing.T, g *JoinClient, ip string) string {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", ip+":0"))(t)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	own := *g // Tests change g later.
	go func() { done <- own.ServeIdentity(ctx, l) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return l.Addr().String()
}

func TestJoinIsIdempotentUntilMemberIsVoter(t *testing.T) {
	f := newJoinFixture(t)
	token, made := f.createToken(t, time.Hour, 1)
	g := newJoinClient(t, token, "two")
	asks := func(want string, votes bool) {
		t.Helper()
		a := testkit.Value(join(t, g))(t)
		if a.IsVoter != votes || a.Wait != want || a.Member != 2 || len(a.Cluster) != 2 || a.Cluster[1].Name != "two" || a.Cluster[1].PeerURLs[0] != g.PeerURL {
			t.Errorf("want %q, votes %t, answered %+v", want, votes, a)
		}
		cert := certIn(t, a.Certificates.Peer)
		if !cert.PublicKey.(interface{ Equal(crypto.PublicKey) bool }).Equal(g.Key.Public()) {
			t.Error("another key was signed")
		}
	}
	for range 3 { // Repeated requests add only one member.
		asks("the member has not started", false)
	}
	f.expire(t, made)
	f.cluster.startLast("two", false)
	asks("the member is a learner until it has received all data", false)
	f.cluster.startLast("two", true)
	asks("", true) // even after the token has expired
	f.cluster.remove()
	_, err := join(t, g)
	wantError(t, err, "has been removed from the cluster")
}

func TestJoiningHostsWaitForEachOther(t *testing.T) {
	f := newJoinFixture(t)
	token, _ := f.createToken(t, time.Hour, 2)
	first, second := newJoinClient(t, token, "two"), newJoinClient(t, token, "three")
	testkit.Value(join(t, first))(t)
	if a, err := join(t, second); err != nil || a.Certificates != nil || !strings.Contains(a.Wait, "another host is currently joining at "+first.PeerURL) {
		t.Errorf("answered %+v, %v", a, err)
	}
	f.cluster.startLast("two", true)
	if a, err := join(t, second); err != nil || a.Certificates == nil || a.Member != 3 {
		t.Errorf("answered %+v, %v", a, err)
	}
}

func TestRejectedJoinReportsReason(t *testing.T) {
	f := newJoinFixture(t)
	refuses := func(g *JoinClient, want string) {
		t.Helper()
		_, err := join(t, g)
		var refused *RejectedError
		if !errors.As(err, &refused) || !strings.Contains(refused.Reason, want) || refused.Known {
			t.Errorf("want %q, got %v", want, err)
		}
		if all, err := f.cluster.Members(t.Context()); err != nil || len(all) != 1 {
			t.Fatalf("%s: the cluster is %v, %v", want, all, err)
		}
	}
	late, _ := f.createToken(t, -time.Second, 1)
	refuses(newJoinClient(t, late, "two"), "the token expired at")
	revoked, made := f.createToken(t, time.Hour, 1)
	testkit.Must(t, f.tokens.Revoke(made.ID()))
	refuses(newJoinClient(t, revoked, "two"), "unknown token: it was revoked")
	none, _ := f.createToken(t, time.Hour, 0)
	refuses(newJoinClient(t, none, "two"), "the token is used up: 0 of 0 hosts")
	token, made := f.createToken(t, time.Hour, 1)
	refuses(newJoinClient(t, token, "one"), "a member named one already exists")
	refuses(newJoinClient(t, token, "a=b"), "invalid member name")
	taken := newJoinClient(t, token, "two")
	taken.PeerURL = "https://127.0.0.1:1"
	refuses(taken, "member 1 one already uses https://127.0.0.1:1")
	wrong := newJoinClient(t, token, "two")
	wrong.PeerURL = "http://127.0.0.1:1"
	refuses(wrong, "invalid peer URL")
	behind := newJoinClient(t, token, "two")
	behind.PeerURL = "https://" + testkit.FreeAddress(t)
	refuses(behind, "cannot reach this host at")
	elsewhere := newJoinClient(t, token, "two")
	elsewhere.PeerURL = newJoinClient(t, token, "three").PeerURL
	refuses(elsewhere, "a different server is listening at")
	old := newJoinClient(t, token, "two")
	old.Member = 7
	refuses(old, "the host has the data of member 7")
	// The extra half hour keeps the reported hours the same however long the request takes.
	f.ca.now = func() time.Time { return time.Now().Add(-5*time.Hour - 30*time.Minute) }
	refuses(newJoinClient(t, token, "two"), "the clocks of the two hosts are 5h")
	left := testkit.Value(f.tokens.List(time.Now()))(t)
	if at := slices.IndexFunc(left, func(f *TokenRecord) bool { return f.ID() == made.ID() }); len(left) != 2 || at < 0 || len(left[at].Hosts) > 0 {
		t.Errorf("the join tokens are %+v", left)
	}
}

// The token's address leads to other servers: one with a different CA, and one with a different
// protocol.
func TestUnverifiedServerReceivesNothing(t *testing.T) {
	f := newJoinFixture(t)
	token, _ := f.createToken(t, time.Hour, 1)
	other := inMemory(t)
	testkit.Must(t, Create(other, time.Now()))
	strange := testkit.Value(Open(other))(t)
	for what, l := range map[string]net.Listener{
		"another CA": listener(t, strange, Protocol), "another protocol": listener(t, f.ca, "http/1.1"),
	} {
		heard := make(chan []byte, 1)
		go func() {
			conn, err := l.Accept()
			if err != nil {
				heard <- []byte(err.Error())
				return
			}
			defer conn.Close()
			all, _ := io.ReadAll(conn) // The error is the client's rejection.
			heard <- all
		}()
		token.Addresses = []string{l.Addr().String()}
		if _, err := newJoinClient(t, token, "two").Join(t.Context()); err == nil {
			t.Errorf("%s: verification succeeded", what)
		}
		if all := <-heard; len(all) > 0 {
			t.Errorf("%s: the server received %q", what, all)
		}
	}
}

func TestMemberAndClientCAsAreSeparate(t *testing.T) {
	f := newJoinFixture(t)
	key := newKey(t)
	certs := testkit.Value(f.ca.SignMember(key.Public(), Identity{Name: "two"}))(t)
	for _, c := range []struct {
		cert, roots []byte
		good        bool
	}{{certs.Peer, certs.Members, true}, {certs.Client, certs.Clients, true}, {certs.Client, certs.Members, false}, {certs.Peer, certs.Clients, false}} {
		cert := certIn(t, c.cert)
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(c.roots)
		if _, err := cert.Verify(x509.VerifyOptions{Roots: roots, DNSName: "127.0.0.1"}); (err == nil) != c.good {
			t.Errorf("want %t: %v", c.good, err)
		}
	}
}

func TestTokenEncodingRoundTrips(t *testing.T) {
	token := Token{Secret: newSecret(), Addresses: []string{"10.0.0.1:2380", "[::1]:2380"}}
	got := testkit.Value(ParseToken(" " + token.String() + "\n"))(t)
	if got.String() != token.String() {
		t.Errorf("%v became %v", token, got)
	}
	word := token.String()
	for at := len(tokenPrefix); at < len(word); at++ {
		if _, err := ParseToken(word[:at]); err == nil {
			t.Errorf("%q is a token", word[:at])
		}
	}
}

func TestSHA1RequestIsRejectedInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		var der []byte
		fips140.WithoutEnforcement(func() {
			der = testkit.Value(x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{SignatureAlgorithm: x509.ECDSAWithSHA1}, newKey(t)))(t)
		})
		request := testkit.Value(x509.ParseCertificateRequest(der))(t)
		testkit.Contains(t, fmt.Sprint(CheckRequestSignature(request)), "SHA-1", "fips140=only")
		if _, err := (&joinRequest{Request: der}).parse(nil); err == nil {
			t.Error("the join request was accepted")
		}
	})
}
