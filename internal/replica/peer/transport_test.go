package peer

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/health"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestThreeMembersExchangeMessages(t *testing.T) {
	a, b, c := newMember(t, 0xa), newMember(t, 0xb), newMember(t, 0xc)
	connectAll(t, a, b, c)
	for _, s := range []*testMember{a, b, c} {
		if n := s.Connected(); n != 2 {
			t.Errorf("%s is connected to %d members", s.id, n)
		}
		for _, to := range []*testMember{a, b, c} {
			if s != to {
				s.Send([]*raftpb.Message{heartbeat(s.id, to.id, 1), appendTo(s.id, to.id, 2), appendTo(s.id, to.id, 3)})
			}
		}
	}
	for _, s := range []*testMember{a, b, c} {
		for _, from := range []*testMember{a, b, c} {
			for index := uint64(1); index <= 3; index++ {
				if s != from {
					testkit.Eventually(t, "the message has come", func() bool { return s.fake.received(from.id, index) })
				}
			}
		}
	}
	if got := a.metric("etcd_network_active_peers", "b"); got != 1 {
		t.Errorf("etcd_network_active_peers is %v", got)
	}
	for _, name := range []string{"etcd_network_peer_sent_bytes_total", "etcd_network_peer_received_bytes_total"} {
		if a.metric(name, "b") == 0 {
			t.Errorf("%s is 0", name)
		}
	}
}

func TestMessagesToUnknownMembersAreDropped(t *testing.T) {
	a := newMember(t, 0xa)
	a.Send([]*raftpb.Message{heartbeat(0xa, 0, 1), heartbeat(0xa, 0xff, 1)})
	a.SendSnapshot(heartbeat(0xa, 0xff, 1), image(t, 1))
	if got := a.fake.snapshotResults(); len(got) != 1 || got[0] {
		t.Errorf("the results of snapshots are %v", got)
	}
}

// The test covers a join: the leader knows the new member, but the new member does not know the
// leader.
func TestJoiningMemberRespondsToUnknownLeader(t *testing.T) {
	leader, joiner := newMember(t, 0xa), newMember(t, 0xb)
	leader.Follow(viewOf(t, []member.Member{leader.member(), joiner.member()}))
	leader.Send([]*raftpb.Message{heartbeat(0xa, 0xb, 1)})
	testkit.Eventually(t, "the leader's message was posted", func() bool { return joiner.fake.received(0xa, 1) })
	joiner.Send([]*raftpb.Message{heartbeat(0xb, 0xa, 2)})
	testkit.Eventually(t, "the joiner's response was posted", func() bool { return leader.fake.received(0xb, 2) })
	if joiner.active(0xa) {
		t.Error("a remote counts as a peer")
	}
	joiner.Follow(viewOf(t, []member.Member{leader.member(), joiner.member()}))
	if joiner.recipients.Load().remotes[0xa] != nil {
		t.Error("a peer is a remote, too")
	}
	leader.meet(joiner)
	joiner.meet(leader)
}

func TestJoiningMemberRespondsToLeaderThatHasMoved(t *testing.T) {
	leader, joiner := newMember(t, 0xa), newMember(t, 0xb)
	joiner.AddRemote(0xa, []string{"http://" + testkit.FreeAddress(t)})
	leader.Follow(viewOf(t, []member.Member{leader.member(), joiner.member()}))
	testkit.Eventually(t, "the joiner's response was posted", func() bool {
		joiner.Send([]*raftpb.Message{heartbeat(0xb, 0xa, 1)})
		return leader.fake.received(0xb, 1)
	})
}

func TestJoiningMemberKeepsRegisteredURLOfLeaderBehindNAT(t *testing.T) {
	leader, joiner := newMember(t, 0xa), newMember(t, 0xb)
	joiner.AddRemote(0xa, []string{leader.url})
	joiner.AddRemote(0xa, []string{"http://" + testkit.FreeAddress(t)})
	testkit.Eventually(t, "the joiner's response was posted", func() bool {
		joiner.Send([]*raftpb.Message{heartbeat(0xb, 0xa, 1)})
		return leader.fake.received(0xb, 1)
	})
}

func TestRemotesAreBounded(t *testing.T) {
	a := newMember(t, 0xa, func(o *Options, _ *receivers) { o.MaxRemotes = 3 })
	for id := member.ID(1); id <= 9; id++ {
		a.AddRemote(id, []string{"http://127.0.0.1:1"})
	}
	a.AddRemote(99, []string{"ftp://127.0.0.1:1", "", "http://"})
	a.AddRemote(0xa, []string{"http://127.0.0.1:1"})
	known := a.recipients.Load()
	if len(known.remotes) != 3 || known.remotes[9] == nil || known.remotes[99] != nil {
		t.Errorf("remotes are %v", known.remotes)
	}
}

func TestRestartedMemberIsReconnected(t *testing.T) {
	// No other test takes this port while b is down.
	a, b := newMember(t, 0xa), newMemberAt(t, 0xb, testkit.FreeAddress(t))
	connectAll(t, a, b)
	b.server.Close()
	testkit.Must(t, b.end())
	testkit.Eventually(t, "a has lost b", func() bool { return !a.active(0xb) })
	testkit.Eventually(t, "raft was told that the connection was refused", func() bool { return a.fake.count(a.fake.refusals, 0xb) > 0 })
	if a.metric("etcd_network_active_peers", "b") != 0 || a.metric("etcd_network_disconnected_peers_total", "b") == 0 {
		t.Error("the metrics do not show it")
	}
	a.Send([]*raftpb.Message{heartbeat(0xa, 0xb, 1)})
	testkit.Eventually(t, "raft was told of the loss", func() bool { return a.fake.count(a.fake.lost, 0xb) > 0 })
	b = newMemberAt(t, 0xb, b.address)
	b.Follow(viewOf(t, []member.Member{a.member(), b.member()}))
	a.meet(b)
	b.meet(a)
	a.Send([]*raftpb.Message{heartbeat(0xa, 0xb, 2), appendTo(0xa, 0xb, 3)})
	testkit.Eventually(t, "messages flow again", func() bool { return b.fake.received(0xa, 2) && b.fake.received(0xa, 3) })
}

// mutableListener can make the connections that it has accepted silent.
type mutableListener struct {
	net.Listener
	closedWhileMuted atomic.Int32 // by the other side

	mu    sync.Mutex
	conns []*mutableConn
}

type mutableConn struct {
	net.Conn
	listener *mutableListener
	muted    sync.RWMutex // locked while writes block
}

func (c *mutableConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.muted.TryRLock() {
		c.muted.RUnlock()
	} else if errors.Is(err, io.EOF) {
		c.listener.closedWhileMuted.Add(1)
	}
	return n, err
}

func (c *mutableConn) Write(b []byte) (int, error) {
	c.muted.RLock()
	defer c.muted.RUnlock()
	return c.Conn.Write(b)
}

func (l *mutableListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conns = append(l.conns, &mutableConn{Conn: conn, listener: l})
	return l.conns[len(l.conns)-1], nil
}

// mute blocks the writes to the present connections until unmute is called or the test ends.
func (l *mutableListener) mute(t *testing.T) (unmute func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	conns := slices.Clone(l.conns)
	for _, c := range conns {
		c.muted.Lock()
	}
	unmute = sync.OnceFunc(func() {
		for _, c := range conns {
			c.muted.Unlock()
		}
	})
	t.Cleanup(unmute)
	return unmute
}

// mutablePair returns two connected members, and the listener of the second.
func mutablePair(t *testing.T, tune ...func(*Options, *receivers)) (a, b *testMember, l *mutableListener) {
	t.Helper()
	l = &mutableListener{Listener: testkit.Value(net.Listen("tcp", testkit.FreeAddress(t)))(t)}
	tune = append(tune, withShortTimeout)
	a, b = newMember(t, 0xa, tune...), newMemberOn(t, 0xb, l, "http", tune...)
	connectAll(t, a, b)
	return a, b, l
}

// awaitMessagesFrom has another member send on both streams until the messages arrive.
func (m *testMember) awaitMessagesFrom(other *testMember) {
	m.t.Helper()
	testkit.Eventually(m.t, "messages arrive", func() bool {
		other.Send([]*raftpb.Message{heartbeat(other.id, m.id, 1), appendTo(other.id, m.id, 2)})
		return m.fake.received(other.id, 1) && m.fake.received(other.id, 2)
	})
}

func TestSilentStreamIsKeptWhileNewConnectionsFail(t *testing.T) {
	t.Parallel()
	a, b, l := mutablePair(t)
	// With no other way to a, b's messages can arrive only on the streams that a has opened.
	b.recipients.Load().peers[0xa].urls.replace([]string{"http://127.0.0.1:1"})
	l.Close()
	unmute := l.mute(t)
	testkit.Eventually(t, "a has tried to replace the streams", func() bool { return a.fake.count(a.fake.refusals, 0xb) >= 4 })
	testkit.Eventually(t, "the silent member is inactive", func() bool { return !a.active(0xb) })
	unmute()
	a.awaitMessagesFrom(b)
	a.awaitActive(b)
}

func TestProposalDelayedBySilentStreamIsDropped(t *testing.T) {
	t.Parallel()
	a, b, l := mutablePair(t, func(o *Options, _ *receivers) { o.Election = 2 * time.Second })
	b.recipients.Load().peers[0xa].urls.replace([]string{"http://127.0.0.1:1"})
	l.Close()
	propose := func(mark uint64) {
		m := heartbeat(b.id, a.id, mark)
		m.Type = raftpb.MsgProp.Enum()
		b.Send([]*raftpb.Message{m})
	}
	const old, fresh = 7, 8
	unmute := l.mute(t)
	propose(old)
	testkit.Eventually(t, "a has tried to replace the streams", func() bool { return a.fake.count(a.fake.refusals, 0xb) >= 8 })
	unmute()
	testkit.Eventually(t, "a new proposal arrives", func() bool {
		propose(fresh)
		return a.fake.received(b.id, fresh)
	})
	if a.fake.received(b.id, old) {
		t.Error("the old proposal was delivered")
	}
}

func TestSilentStreamIsReplacedAndThenClosed(t *testing.T) {
	t.Parallel()
	a, b, l := mutablePair(t)
	l.mute(t)
	a.awaitMessagesFrom(b)
	// The server notices a closed connection even while a write to it blocks.
	testkit.Eventually(t, "a has closed the silent connections", func() bool { return l.closedWhileMuted.Load() >= 2 })
}

func TestTransportFallsBackToOtherURLs(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	at := b.member()
	at.PeerURLs = []string{"http://127.0.0.1:1"} // unreachable
	a.Follow(viewOf(t, []member.Member{a.member(), at}))
	b.Follow(viewOf(t, []member.Member{a.member(), b.member()}))
	testkit.Eventually(t, "a looks for b in vain", func() bool { return a.fake.count(a.fake.refusals, 0xb) > 0 })
	at.PeerURLs = append(at.PeerURLs, b.url)
	a.Follow(viewOf(t, []member.Member{a.member(), at}))
	a.meet(b)
	b.meet(a)
}

func TestRemovedMemberLearnsOfItsRemoval(t *testing.T) {
	t.Run("by a stream", func(t *testing.T) {
		a, b := newMember(t, 0xa), newMember(t, 0xb)
		connectAll(t, a, b)
		both := []member.Member{a.member(), b.member()}
		a.Follow(viewOf(t, both, 0xb))
		<-b.ended
		if !errors.Is(b.err, ErrRemoved) || !strings.Contains(b.err.Error(), "reported by member a") {
			t.Errorf("Run returned %v", b.err)
		}
		if a.recipients.Load().peers[0xb] != nil || a.metric("etcd_network_active_peers", "b") != 0 {
			t.Error("the removed one is still a peer")
		}
	})
	t.Run("by a post", func(t *testing.T) {
		a, b := newMember(t, 0xa), newMember(t, 0xb)
		a.Follow(viewOf(t, []member.Member{a.member(), b.member()}, 0xb))
		b.AddRemote(0xa, []string{a.url})
		b.Send([]*raftpb.Message{heartbeat(0xb, 0xa, 1)})
		<-b.ended
		if !errors.Is(b.err, ErrRemoved) {
			t.Errorf("Run returned %v", b.err)
		}
		if a.fake.received(0xb, 1) {
			t.Error("the message was delivered")
		}
	})
}

func TestClusterIDMismatchIsLoggedByBothMembers(t *testing.T) {
	began := time.Now()
	a := newMember(t, 0xa)
	b := newMember(t, 0xb, func(o *Options, _ *receivers) { o.Cluster = 0xc2 })
	both := []member.Member{a.member(), b.member()}
	a.Follow(viewOf(t, both))
	b.Follow(viewOf(t, both))
	for _, s := range []*testMember{a, b} {
		testkit.Eventually(t, "the server has logged it", func() bool {
			return len(s.log.Lines("level=WARN", "from a member of another cluster", "its-cluster-id=c", "own-cluster-id=c")) > 0
		})
		testkit.Eventually(t, "the client has logged it", func() bool {
			return len(s.log.Lines("level=WARN", "rejected this member", "its-cluster-id=c", "own-cluster-id=c")) > 0
		})
	}
	for i := range uint64(20) {
		before := a.fake.count(a.fake.lost, 0xb)
		a.Send([]*raftpb.Message{heartbeat(0xa, 0xb, i)})
		testkit.Eventually(t, "the post was rejected", func() bool { return a.fake.count(a.fake.lost, 0xb) > before })
	}
	for _, s := range []*testMember{a, b} {
		if n := len(s.log.Lines("level=WARN", "another cluster")); n > 2 && time.Since(began) < limitedLogInterval {
			t.Errorf("%s has logged it %d times", s.id, n)
		}
	}
	if len(b.fake.deliveries()) > 0 || a.active(0xb) {
		t.Error("it was accepted as a peer")
	}
}

func TestShutdownDoesNotWaitForStreams(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	connectAll(t, a, b)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := a.server.Shutdown(ctx); err != nil {
		t.Errorf("shutdown: %v", err)
	}
}

func TestRunStopsAllActivityBeforeReturning(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	connectAll(t, a, b)
	a.Send([]*raftpb.Message{heartbeat(0xa, 0xb, 1)})
	for _, s := range []*testMember{a, b} {
		if err := s.end(); err != nil {
			t.Errorf("Run of %s returned %v", s.id, err)
		}
	}
	var stacks []byte
	defer func() {
		if t.Failed() {
			t.Logf("%s", stacks)
		}
	}()
	testkit.Eventually(t, "no goroutine is left", func() bool { // One may be about to return to the HTTP server.
		stacks = make([]byte, 1<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		return !slices.ContainsFunc([]string{"(*reader).", "(*peer).", "(*remote).", "(*Transport)."}, func(part string) bool {
			return bytes.Contains(stacks, []byte("internal/replica/peer."+part))
		})
	})
	a.Send([]*raftpb.Message{heartbeat(0xa, 0xb, 2)})
	a.Follow(viewOf(t, []member.Member{a.member()}))
	if status, _, _ := request(t, http.MethodPost, a.url+"/raft", peerHeaders(0xb), http.NoBody); status != http.StatusServiceUnavailable {
		t.Errorf("after Run a post gets the status %d", status)
	}
}

func TestOptionsReportEveryError(t *testing.T) {
	_, err := New(Options{
		LocalAddress: "localhost", MaxMessageBytes: -1, MaxRemotes: -1, ReadTimeout: -1, URLs: []string{"ftp://x"},
	}, Dependencies{})
	for _, want := range []string{"no ID", "local address", "maximum message size", "remotes", "timeout", "ftp://x"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v does not name %q", err, want)
		}
	}
}

func TestRecoveredMemberIgnoresNewMembersOfItsFormerCluster(t *testing.T) {
	t.Parallel()
	const survivor, former, joined, sender, successor member.ID = 0xa, 0xb, 0xc, 0xd, 0xe
	for name, c := range map[string]struct {
		recovered, accepted bool
		senderLists         []member.ID // nil if it does not respond
		senderRemoved       []member.ID
	}{
		"former cluster":                     {true, false, []member.ID{survivor, former, sender}, nil},
		"former cluster with only new hosts": {true, false, []member.ID{survivor, successor, sender}, []member.ID{former}},
		"own cluster":                        {true, true, []member.ID{survivor, joined, sender}, nil},
		"own cluster with only new hosts":    {true, true, []member.ID{survivor, successor, sender}, []member.ID{former, joined}},
		"another member at its address":      {true, false, []member.ID{survivor, joined}, nil},
		"no response":                        {true, false, nil, nil},
		"never recovered":                    {false, true, nil, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newMember(t, survivor, func(o *Options, _ *receivers) { o.Recovered = c.recovered })
			a.Follow(viewOf(t, []member.Member{a.member(), {ID: joined, PeerURLs: []string{"http://127.0.0.1:1"}}}, former))
			var listed []member.Member
			for _, id := range c.senderLists {
				listed = append(listed, member.Member{ID: id})
			}
			d := newMember(t, sender, func(_ *Options, r *receivers) {
				if listed != nil {
					r.Handlers.Members = func() []member.Member { return listed }
					r.Handlers.MemberStatus = func() MemberStatus { return MemberStatus{Removed: c.senderRemoved} }
				}
			})
			d.AddRemote(survivor, []string{a.url})
			d.Send([]*raftpb.Message{heartbeat(sender, survivor, 1)})
			isDelivered := func() bool { return a.fake.received(sender, 1) }
			testkit.Eventually(t, "the message is handled", func() bool { return isDelivered() || d.fake.count(d.fake.lost, survivor) > 0 })
			if isDelivered() != c.accepted {
				t.Errorf("delivered: %v, want %v", isDelivered(), c.accepted)
			}
		})
	}
}

func TestRecoveredMemberAcceptsNoChangesFromUnlistedCertificates(t *testing.T) {
	for _, c := range []struct {
		recovered    bool
		sender       member.ID
		method, path string
		want         int
	}{
		{true, 0xc, http.MethodPut, certificatesPath, http.StatusPreconditionFailed},
		{true, 0xc, http.MethodPost, "/kvd/authority/keys", http.StatusPreconditionFailed},
		{true, 0xc, http.MethodGet, certificatesPath, http.StatusPreconditionFailed},
		{true, 0xc, http.MethodPost, SidePath, http.StatusOK},
		{true, 0xc, http.MethodGet, memberStatusPath, http.StatusOK},
		{true, 0xa, http.MethodPut, certificatesPath, http.StatusOK},
		{true, 0xb, http.MethodPut, certificatesPath, http.StatusOK},
		{false, 0xc, http.MethodPut, certificatesPath, http.StatusOK},
	} {
		a := newMember(t, 0xa, func(o *Options, _ *receivers) {
			o.Recovered = c.recovered
			o.MemberOf = func(*x509.Certificate) member.ID { return c.sender }
		})
		a.Follow(viewOf(t, []member.Member{a.member(), {ID: 0xb, PeerURLs: []string{"http://127.0.0.1:1"}}}))
		request := httptest.NewRequest(c.method, c.path, nil)
		request.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{}}}
		response := httptest.NewRecorder()
		a.RestrictToCluster(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(response, request)
		if response.Code != c.want {
			t.Errorf("%+v: got status %d", c, response.Code)
		}
	}
}

func TestRequestForAnotherMemberAtTheSameAddressIsRejected(t *testing.T) {
	a := newMember(t, 0xa)
	server := httptest.NewServer(a.RestrictToCluster(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})))
	defer server.Close()
	for id, isAccepted := range map[member.ID]bool{0: true, 0xa: true, 0xb: false} {
		to := member.Member{ID: id, PeerURLs: []string{server.URL}}
		_, readErr := a.Client().Certificates(t.Context(), to, nil)
		_, postErr := a.Client().PostCA(t.Context(), to, "keys", nil)
		if (readErr == nil) != isAccepted || (postErr == nil) != isAccepted {
			t.Errorf("the requests for member %s returned %v and %v", id, readErr, postErr)
		}
	}
}

func TestPeerWithWorkingStreamsIsActiveAgainAfterLateFailure(t *testing.T) {
	t.Parallel()
	signEachSecond := func(o *Options, _ *receivers) { o.ReadTimeout = 3 * time.Second }
	a, b := newMember(t, 0xa, signEachSecond), newMember(t, 0xb, signEachSecond)
	connectAll(t, a, b)
	testkit.Eventually(t, "all streams are open", func() bool { return len(a.log.Lines(streamEstablished)) >= 4 })
	// a late failure at its old address
	a.recipients.Load().peers[0xb].status.down("post a message", os.ErrDeadlineExceeded)
	testkit.Eventually(t, "it is active again", func() bool { return a.active(0xb) })
}

func TestFailingDialsAreReportedOnlyWhileTheMemberIsConnected(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	// The peer is not started, so only this test probes it.
	p := newPeer(a.links, b.id, newURLPicker([]string{b.url}))
	transport := &Transport{}
	transport.recipients.Store(&recipients{peers: map[member.ID]*peer{b.id: p}})
	broken := dialOptions{proxy: func(*http.Request) (*url.URL, error) { return nil, errors.New("no route") }}.connector(0, 0, false)
	expect := func(probes int, want bool) {
		t.Helper()
		for range probes {
			p.probeOnce(&probeResult{}, broken)
		}
		if found := transport.Problems(); found.Has(health.PeerDialsFail) != want {
			t.Fatalf("the symptoms are %v", found)
		}
	}
	expect(10, false)
	p.status.up()
	expect(toleratedFailures, false)
	expect(1, true)
	testkit.Contains(t, transport.Problems()[0].Text, b.url, "no route")
	testkit.Eventually(t, "a successful probe clears the symptom", func() bool {
		p.probeOnce(&probeResult{}, a.links.streams)
		return len(transport.Problems()) == 0
	})
	expect(toleratedFailures+1, true)
	p.status.down("read", io.EOF)
	expect(0, false)
}

func TestRejectedProbesAreFailingDialsOnlyIfOneHasPassed(t *testing.T) {
	proxy := httptest.NewServer(http.NotFoundHandler())
	defer proxy.Close()
	a := newMember(t, 0xa)
	p := newPeer(a.links, 0xb, newURLPicker([]string{proxy.URL}))
	p.status.up()
	p.probeOnce(&probeResult{roundTrip: time.Millisecond}, a.links.streams)
	if p.failedDials.load().count != 1 {
		t.Error("a proxy that has stopped passing probes is ignored")
	}
	testkit.Eventually(t, "a proxy that has never passed a probe is ignored", func() bool {
		p.probeOnce(&probeResult{}, a.links.streams)
		return p.failedDials.load().count == 0
	})
}

func TestRejectionByAProxyNamesItAndIsNoRemoval(t *testing.T) {
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }))
	defer proxy.Close()
	address := proxy.Listener.Addr().String()
	via := dialOptions{proxy: http.ProxyURL(&url.URL{Scheme: "http", Host: address, User: url.UserPassword("u", "secret")})}.connector(0, 0, false)
	a := newMember(t, 0xa)
	for _, target := range []string{"http://" + a.address, "https://" + a.address} {
		p := newPeer(a.links, 0xb, newURLPicker([]string{target}))
		_, probeErr := p.sendProbe(t.Context(), via, target)
		for _, err := range []error{probeErr, p.postTo(t.Context(), via, target+"/raft", http.Header{}, nil)} {
			if err == nil || !strings.Contains(err.Error(), "HTTP proxy "+address) || strings.Contains(err.Error(), "secret") {
				t.Errorf("%s: %v", target, err)
			}
		}
	}
}
