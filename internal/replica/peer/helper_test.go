package peer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
	"kvd/internal/transport/listen"
)

const testCluster member.ClusterID = 0xc1

const (
	// testTimeout is long, so that a busy machine does not cause lost connections.
	testTimeout = time.Minute
	// shortTimeout is for tests that expect connections to time out.
	shortTimeout = 600 * time.Millisecond
)

// withShortTimeout makes a member close a silent connection quickly.
func withShortTimeout(o *Options, _ *receivers) { o.ReadTimeout = shortTimeout }

// fakeRaft is a Raft that records its calls.
type fakeRaft struct {
	mu        sync.Mutex
	delivered []*raftpb.Message
	lost      map[member.ID]int
	refusals  map[member.ID]int
	sent      []bool
	receive   func(context.Context, *raftpb.Message, io.Reader) error
}

func (r *fakeRaft) Deliver(m *raftpb.Message) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.delivered = append(r.delivered, m)
}

func (r *fakeRaft) Unreachable(id member.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lost[id]++
}

func (r *fakeRaft) Refused(id member.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.refusals[id]++
}

func (r *fakeRaft) SnapshotSent(_ member.ID, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.sent = append(r.sent, ok)
}

func (r *fakeRaft) Receive(ctx context.Context, m *raftpb.Message, image io.Reader) error {
	if r.receive == nil {
		return errors.New("no snapshot is expected")
	}
	return r.receive(ctx, m, image)
}

// received reports whether a message with this index came from a member.
func (r *fakeRaft) received(from member.ID, index uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.delivered, func(m *raftpb.Message) bool {
		return m.GetFrom() == uint64(from) && m.GetIndex() == index
	})
}

func (r *fakeRaft) deliveries() []*raftpb.Message {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.delivered)
}

func (r *fakeRaft) count(of map[member.ID]int, id member.ID) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return of[id]
}

func (r *fakeRaft) snapshotResults() []bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.sent)
}

// testMember is a member that consists only of its transport.
type testMember struct {
	*Transport
	t        *testing.T
	id       member.ID
	fake     *fakeRaft
	log      *testkit.Log
	registry *prometheus.Registry
	url      string
	address  string
	server   *http.Server
	ended    chan struct{} // closed when Run has returned
	err      error         // the result of Run; valid once ended is closed
	stop     context.CancelFunc
}

// receivers handle the messages and requests that a testMember receives.
type receivers struct {
	Raft     Raft
	Handlers Handlers
}

func newMember(t *testing.T, id member.ID, tune ...func(*Options, *receivers)) *testMember {
	t.Helper()
	return newMemberAt(t, id, "127.0.0.1:0", tune...)
}

func newMemberAt(t *testing.T, id member.ID, address string, tune ...func(*Options, *receivers)) *testMember {
	t.Helper()
	var l net.Listener
	var err error
	testkit.Eventually(t, "the address is free", func() bool {
		l, err = net.Listen("tcp", address)
		return err == nil
	})
	return newMemberOn(t, id, l, "http", tune...)
}

func newMemberOn(t *testing.T, id member.ID, l net.Listener, scheme string, tune ...func(*Options, *receivers)) *testMember {
	t.Helper()
	s := &testMember{
		t: t, id: id, fake: &fakeRaft{lost: map[member.ID]int{}, refusals: map[member.ID]int{}}, log: &testkit.Log{},
		registry: prometheus.NewRegistry(), address: l.Addr().String(), ended: make(chan struct{}),
	}
	s.url = scheme + "://" + s.address
	o := Options{
		Member: id, Cluster: testCluster, URLs: []string{s.url},
		// Election is added to the dial timeout.
		ReadTimeout: testTimeout, WriteTimeout: testTimeout, Election: testTimeout,
	}
	r := receivers{Raft: s.fake}
	for _, change := range tune {
		change(&o, &r)
	}
	var err error
	s.Transport, err = New(o, Dependencies{Logger: slog.New(slog.NewTextHandler(s.log, nil)).With("me", id.String()), Registry: s.registry})
	testkit.Must(t, err)
	s.Handle(r.Raft, r.Handlers)
	s.serve(l)
	ctx, cancel := context.WithCancel(context.Background())
	s.stop = cancel
	go func() {
		defer close(s.ended)
		s.err = s.Run(ctx)
	}()
	t.Cleanup(func() {
		s.end()
		s.server.Close()
		if t.Failed() {
			t.Logf("log of %s:\n%s", id, strings.Join(s.log.Lines(), "\n"))
		}
	})
	testkit.Eventually(t, "the member runs", func() bool { s.mu.Lock(); defer s.mu.Unlock(); return s.running })
	return s
}

// serve serves a listener as the peer port.
func (m *testMember) serve(l net.Listener) {
	mux := http.NewServeMux()
	m.Routes(mux)
	m.server = &http.Server{Handler: mux, ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug)}
	m.Prepare(m.server)
	listen.PrepareHTTP(m.server)
	server := m.server
	go server.Serve(l)
}

// end stops Run, waits for it and returns its error.
func (m *testMember) end() error {
	m.t.Helper()
	m.stop()
	select {
	case <-m.ended:
	case <-time.After(time.Minute):
		m.t.Errorf("Run of %s has not returned", m.id)
	}
	return m.err
}

func (m *testMember) member() member.Member {
	return member.Member{ID: m.id, PeerURLs: []string{m.url}}
}

func (m *testMember) active(id member.ID) bool { return !m.ActiveSince(id).IsZero() }

// metric returns the value of the counter or gauge that has the given label value.
func (m *testMember) metric(name, label string) float64 {
	m.t.Helper()
	families := testkit.Value(m.registry.Gather())(m.t)
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		for _, sample := range f.GetMetric() {
			if slices.ContainsFunc(sample.GetLabel(), func(l *dto.LabelPair) bool { return l.GetValue() == label }) {
				return sample.GetCounter().GetValue() + sample.GetGauge().GetValue() + float64(sample.GetHistogram().GetSampleCount())
			}
		}
	}
	return 0
}

// viewOf returns a membership view with the given members and removed IDs.
func viewOf(t *testing.T, members []member.Member, removed ...member.ID) member.View {
	t.Helper()
	reader := testkit.Value(memstore.New().Read())(t)
	book := testkit.Value(member.Load(reader))(t)
	rows := &store.Batch{}
	for _, m := range members {
		book.Apply(member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Member: m}, rows)
	}
	for _, id := range removed {
		book.Apply(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id}, rows)
	}
	return book.View()
}

// connectAll puts test members into one cluster and waits until all are connected.
func connectAll(t *testing.T, all ...*testMember) {
	t.Helper()
	var members []member.Member
	for _, s := range all {
		members = append(members, s.member())
	}
	for _, s := range all {
		s.Follow(viewOf(t, members))
	}
	// A member that has opened all its streams is no longer rejected, so a peer that is active then
	// stays active.
	for _, wait := range []func(s, other *testMember){(*testMember).awaitStreams, (*testMember).awaitActive} {
		for _, s := range all {
			for _, other := range all {
				if s != other {
					wait(s, other)
				}
			}
		}
	}
}

// meet waits until both streams to another testMember are open.
func (m *testMember) meet(other *testMember) {
	m.t.Helper()
	m.awaitStreams(other)
	m.awaitActive(other)
}

func (m *testMember) awaitStreams(other *testMember) {
	m.t.Helper()
	testkit.Eventually(m.t, fmt.Sprintf("%s has opened both streams of %s", other.id, m.id), func() bool {
		p := m.recipients.Load().peers[other.id]
		// The writer counts a stream as open before it has sent the response, which a test may then block.
		isEstablished := func(k streamKind) bool {
			return p.open(k) && other.log.Count(fmt.Sprintf("remote-peer-id=%s stream=%s direction=reading", m.id, k)) > 0
		}
		return isEstablished(generalStream) && isEstablished(appendStream)
	})
}

func (m *testMember) awaitActive(other *testMember) {
	m.t.Helper()
	testkit.Eventually(m.t, fmt.Sprintf("%s is active for %s", other.id, m.id), func() bool { return m.active(other.id) })
}

func (p *peer) open(k streamKind) bool { return p.outStreams[k].isOpen() }

func heartbeat(from, to member.ID, index uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(from)), To: new(uint64(to)), Term: new(uint64(1)), Index: new(index),
	}
}

func appendTo(from, to member.ID, index uint64) *raftpb.Message {
	m := appended(1, 1, index, 0, entry(1, index+1, "data"))
	m.From, m.To = new(uint64(from)), new(uint64(to))
	return m
}

// peerHeaders returns the request headers of a compatible member.
func peerHeaders(from member.ID) http.Header {
	h := http.Header{}
	h.Set(headerFrom, from.String())
	h.Set(headerVersion, member.EtcdVersion)
	h.Set(headerMinVersion, minClusterVersion)
	h.Set(headerCluster, testCluster.String())
	return h
}

// request sends one request and reads the whole response.
func request(t *testing.T, verb, url string, header http.Header, body io.Reader) (status int, h http.Header, text string) {
	t.Helper()
	r := testkit.Value(http.NewRequestWithContext(t.Context(), verb, url, body))(t)
	if header != nil {
		r.Header = header.Clone()
	}
	via := &http.Transport{DisableKeepAlives: true}
	response := testkit.Value(via.RoundTrip(r))(t)
	defer response.Body.Close()
	b := testkit.Value(io.ReadAll(response.Body))(t)
	return response.StatusCode, response.Header, string(b)
}
