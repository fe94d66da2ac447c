package pki

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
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

func (r fakeMembership) Members() []member.Member  { return r.all }
func (r fakeMembership) Removed(id member.ID) bool { return slices.Contains(r.removed, id) }

func (p *fakeCluster) Known() Membership {
	p.mu.Lock()
	defer p.mu.Unlock()
	return fakeMembership{slices.Clone(p.all), slices.Clone(p.removed)}
}

func (p *fakeCluster) ID() member.ClusterID { return 0xc1 }

func (p *fakeCluster) Settings() map[string]string { return map[string]string{"shared": "yes"} }

func (p *fakeCluster) Members(context.Context) ([]member.Member, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.leaderless {
		return nil, errors.New("no leader")
	}
	return append([]member.Member(nil), p.all...), nil
}

func (p *fakeCluster) View() survey.Cluster {
	p.mu.Lock()
	defer p.mu.Unlock()
	c := survey.Cluster{Self: 1, Members: survey.MembersOf(p.all), Removed: p.removed, Corrupt: p.corrupt}
	for i, m := range p.all {
		c.Members[i].Presence = survey.Up
		if slices.Contains(p.down, m.ID) {
			c.Members[i].Presence = survey.Down
		}
	}
	return c
}

func (p *fakeCluster) Confirm(ctx context.Context) survey.Cluster {
	c := p.View()
	_, err := p.Members(ctx)
	c.Confirmed = err == nil
	return c
}

func (p *fakeCluster) LearnerLimit(context.Context, member.ID) (int, string) { return 1, "" }

func (p *fakeCluster) Propose(context.Context, *state.Request) error { return nil }

func (p *fakeCluster) Change(_ context.Context, c member.Change) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.Type == raftpb.ConfChangeRemoveNode {
		p.all, p.removed = slices.DeleteFunc(p.all, func(m member.Member) bool { return m.ID == c.ID }), append(p.removed, c.ID)
		return nil
	}
	c.Member.ID = member.ID(len(p.all) + len(p.removed) + 1)
	p.all = append(p.all, c.Member)
	return nil
}

// begin starts the last member, and promotes it if fit is true.
func (p *fakeCluster) begin(name string, fit bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := &p.all[len(p.all)-1]
	last.Name, last.Learner = name, !fit
}

// remove removes the last member.
func (p *fakeCluster) remove() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.all, p.removed = p.all[:len(p.all)-1], append(p.removed, p.all[len(p.all)-1].ID)
}

// joinFixture is a host with a JoinServer.
type joinFixture struct {
	files     Files
	tokens    *TokenStore
	cluster   *fakeCluster
	authority *CA
	server    *JoinServer
	address   string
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
func newJoinFixtureWith(t *testing.T, authority func(Files) error) *joinFixture {
	t.Helper()
	i := &joinFixture{files: inMemory(t), cluster: &fakeCluster{all: []member.Member{{ID: 1, Name: "one", PeerURLs: []string{"https://127.0.0.1:1"}}}}}
	testkit.Must(t, authority(i.files))
	log := slog.New(slog.DiscardHandler)
	ring := testkit.Value(OpenKeyring(i.files, log))(t)
	i.authority, i.tokens = ring.CA(), NewTokenStore(i.files)
	i.server = NewJoinServer(ring, i.tokens, i.cluster, log)
	l := listener(t, i.authority, Protocol)
	i.address = l.Addr().String()
	serve(t, i.server, l)
	return i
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

func (i *joinFixture) invite(t *testing.T, life time.Duration, uses int) (Token, *TokenRecord) {
	t.Helper()
	token, made, err := i.tokens.Create([]string{i.address}, life, uses, time.Now())
	testkit.Must(t, err)
	return token, made
}

// expire makes a join token expire.
func (i *joinFixture) expire(t *testing.T, made *TokenRecord) {
	t.Helper()
	now := testkit.Value(i.tokens.read(made.ID()))(t)
	now.Expires = time.Now().Add(-time.Second)
	testkit.Must(t, i.tokens.write(now))
}

// newJoinClient returns a joining host that members can connect to.
func newJoinClient(t *testing.T, token Token, name string) *JoinClient {
	t.Helper()
	key := newKey(t)
	g := &JoinClient{Token: token, Key: key, Name: name}
	g.PeerURL = "https://" + identified(t, g)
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

// identified serves a host's identity until the test ends, and returns the address.
func identified(t *testing.T, g *JoinClient) string {
	t.Helper()
	return identifiedAt(t, g, "127.0.0.1")
}

func identifiedAt(t *testing.T, g *JoinClient, ip string) string {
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

func TestRepeatingAJoinRequestLeadsToAVote(t *testing.T) {
	i := newJoinFixture(t)
	token, made := i.invite(t, time.Hour, 1)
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
	i.expire(t, made)
	i.cluster.begin("two", false)
	asks("the member is a learner until it has received all data", false)
	i.cluster.begin("two", true)
	asks("", true) // even after the token has expired
	i.cluster.remove()
	_, err := join(t, g)
	wantError(t, err, "has been removed from the cluster")
}

func TestHostsThatJoinWaitForEachOther(t *testing.T) {
	i := newJoinFixture(t)
	token, _ := i.invite(t, time.Hour, 2)
	first, second := newJoinClient(t, token, "two"), newJoinClient(t, token, "three")
	testkit.Value(join(t, first))(t)
	if a, err := join(t, second); err != nil || a.Certificates != nil || !strings.Contains(a.Wait, "another host is currently joining at "+first.PeerURL) {
		t.Errorf("answered %+v, %v", a, err)
	}
	i.cluster.begin("two", true)
	if a, err := join(t, second); err != nil || a.Certificates == nil || a.Member != 3 {
		t.Errorf("answered %+v, %v", a, err)
	}
}

func TestARefusedJoinNamesTheReason(t *testing.T) {
	i := newJoinFixture(t)
	refuses := func(g *JoinClient, want string) {
		t.Helper()
		_, err := join(t, g)
		var refused *RejectedError
		if !errors.As(err, &refused) || !strings.Contains(refused.Reason, want) || refused.Known {
			t.Errorf("want %q, got %v", want, err)
		}
		if all, err := i.cluster.Members(t.Context()); err != nil || len(all) != 1 {
			t.Fatalf("%s: the cluster is %v, %v", want, all, err)
		}
	}
	late, _ := i.invite(t, -time.Second, 1)
	refuses(newJoinClient(t, late, "two"), "the token expired at")
	revoked, made := i.invite(t, time.Hour, 1)
	testkit.Must(t, i.tokens.Revoke(made.ID()))
	refuses(newJoinClient(t, revoked, "two"), "unknown token: it was revoked")
	none, _ := i.invite(t, time.Hour, 0)
	refuses(newJoinClient(t, none, "two"), "the token is used up: 0 of 0 hosts")
	token, made := i.invite(t, time.Hour, 1)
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
	i.authority.now = func() time.Time { return time.Now().Add(-5*time.Hour - 30*time.Minute) }
	refuses(newJoinClient(t, token, "two"), "the clocks of the two hosts are 5h")
	left := testkit.Value(i.tokens.List(time.Now()))(t)
	if at := slices.IndexFunc(left, func(i *TokenRecord) bool { return i.ID() == made.ID() }); len(left) != 2 || at < 0 || len(left[at].Hosts) > 0 {
		t.Errorf("the invitations are %+v", left)
	}
}

// The token's address leads to other servers: one with a different CA, and one with a different
// protocol.
func TestAnUnverifiedServerReceivesNothing(t *testing.T) {
	i := newJoinFixture(t)
	token, _ := i.invite(t, time.Hour, 1)
	other := inMemory(t)
	testkit.Must(t, Create(other, time.Now()))
	strange := testkit.Value(Open(other))(t)
	for what, l := range map[string]net.Listener{
		"another authority": listener(t, strange, Protocol), "another protocol": listener(t, i.authority, "http/1.1"),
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
			t.Errorf("%s: it is believed", what)
		}
		if all := <-heard; len(all) > 0 {
			t.Errorf("%s: it has heard %q", what, all)
		}
	}
}

func TestClientsAreNoMembers(t *testing.T) {
	i := newJoinFixture(t)
	key := newKey(t)
	certs := testkit.Value(i.authority.SignMember(key.Public(), Identity{Name: "two"}))(t)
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

func TestTokensAreReadAsTheyWereWritten(t *testing.T) {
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
