package api

import (
	"context"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/credential"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

const fakeMemberID = 0x1234

// fakeMember is a member without Raft. It applies commands immediately, using a real state machine
// and database file.
type fakeMember struct {
	t        testing.TB
	mu       sync.Mutex
	machine  *state.Machine
	index    uint64
	file     *store.File
	hub      *watch.Hub
	shown    atomic.Pointer[state.View]
	granted  map[lease.ID]time.Time
	leader   atomic.Uint64
	refuse   error         // returned by every proposal and barrier
	lag      atomic.Uint64 // entries that are committed and not applied
	changes  []member.Change
	matches  map[member.ID]uint64
	peers    Peers
	tokens   Tokens
	server   *Server            // the last Server that services created
	heard    func(entry []byte) // receives the proposals; may be nil
	starting bool               // the services begin with a closed gate
	pending  atomic.Int64       // estimated bytes that are applied but not flushed
}

func newFakeMember(t testing.TB) *fakeMember {
	t.Helper()
	s := newUnknownMember(t)
	s.add(member.Member{ID: fakeMemberID, Name: "solo", PeerURLs: []string{"http://127.0.0.1:1"}, ClientURLs: []string{"http://127.0.0.1:2"}})
	s.apply(state.Entry{Request: &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.7.0"}}})
	return s
}

// newUnknownMember returns a member that is not in its own list of members yet.
func newUnknownMember(t testing.TB) *fakeMember {
	t.Helper()
	file, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{NoSync: true, InitialMmapBytes: 64 << 20})
	testkit.Must(t, err)
	t.Cleanup(func() { file.Close() })
	s := &fakeMember{
		t: t, file: file, granted: map[lease.ID]time.Time{},
		tokens: Tokens{Simple: credential.NewSimple(0, nil)},
	}
	s.leader.Store(fakeMemberID)
	return s.withKeys(mvcc.Options{}).withHub(watch.Options{})
}

// withKeys loads the state machine from the file with the given options, before the member is served.
func (m *fakeMember) withKeys(o mvcc.Options) *fakeMember {
	if m.machine != nil {
		testkit.Must(m.t, m.flush())
	}
	r := testkit.Value(m.file.Read())(m.t)
	defer r.Close()
	m.machine = testkit.Value(state.Load(r, m.file.Read, state.Options{Keys: o, MinLeaseTTL: 2}))(m.t)
	m.shown.Store(m.machine.View())
	return m
}

// withHub replaces the hub, before the member is served.
func (m *fakeMember) withHub(o watch.Options) *fakeMember {
	m.hub = watch.New(o, func() *mvcc.View { return m.shown.Load().Keys }, slog.New(slog.DiscardHandler), prometheus.NewRegistry())
	return m
}

func (m *fakeMember) apply(e state.Entry) (any, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.index++
	e.Index, e.Term, e.NeedReply = m.index, 2, true
	out := m.machine.Apply(e)
	if out.Fatal != nil {
		m.t.Error(out.Fatal)
	}
	for _, l := range out.Leases {
		if m.granted[l.Lease.ID] = time.Now().Add(time.Duration(l.Lease.TTL) * time.Second); l.Ended {
			delete(m.granted, l.Lease.ID)
			m.server.LeaseEnded(l.Lease.ID)
		}
	}
	m.tokens.Changed(out.Tokens)
	if e.Request != nil {
		m.pending.Add(state.Cost(e.Request))
	}
	view := m.machine.View()
	m.shown.Store(view)
	if len(out.Events) > 0 {
		m.hub.Publish(view.Keys, out.Revision, out.Events)
	}
	if e.Request.GetCompaction() != nil {
		m.sweep()
	}
	return out.Reply, out.Err
}

func (m *fakeMember) Pending() int { return int(m.pending.Load()) }

// sweep runs a compaction to completion.
func (m *fakeMember) sweep() {
	for more := true; more; {
		if err := m.flush(); err != nil {
			m.t.Error(err)
		}
		takeHash(m.t, m.machine)
		more = m.machine.Sweep(100, 100)
	}
	m.shown.Store(m.machine.View())
}

// takeHash computes the hash that a compaction waits for.
func takeHash(t testing.TB, m *state.Machine) {
	if h := m.PendingHash(); h != nil {
		for more := true; more; {
			var err error
			if more, err = h.Step(100); err != nil {
				t.Error(err)
			}
		}
		m.FinishHash(h)
	}
}

// Propose encodes and decodes the request, as the Raft log does, and applies it.
func (m *fakeMember) Propose(_ context.Context, req *state.Request, raw []byte) (any, error) {
	if m.refuse != nil {
		return nil, m.refuse
	}
	entry, err := state.Encode(req, raw)
	if err != nil {
		return nil, err
	}
	if m.heard != nil {
		m.heard(entry)
	}
	if req, _, err = state.Decode(entry); err != nil {
		return nil, err
	}
	return m.apply(state.Entry{Request: req})
}

func (m *fakeMember) Start(ctx context.Context, _ *replica.Proposal, req *state.Request, raw []byte, to replica.Proposer) error {
	return startBy(m.Propose, ctx, req, raw, to)
}

// startBy implements Start by calling propose in a goroutine.
func startBy(propose func(context.Context, *state.Request, []byte) (any, error), ctx context.Context, req *state.Request, raw []byte, to replica.Proposer) error {
	go func() {
		to.Answer(propose(ctx, req, raw))
		to.Flush()
	}()
	return nil
}

func (m *fakeMember) Barrier(context.Context) error { return m.refuse }
func (m *fakeMember) Current() bool                 { return true }
func (m *fakeMember) View() *state.View             { return m.shown.Load() }

func (m *fakeMember) Status() replica.Status {
	v := m.shown.Load()
	return replica.Status{Member: fakeMemberID, Leader: m.leader.Load(), Term: v.Term, State: raft.StateLeader, Commit: v.Applied + m.lag.Load(), Applied: v.Applied}
}

func (m *fakeMember) Renew(_ context.Context, id lease.ID, _ lease.Observation) (int64, error) {
	if m.leader.Load() != fakeMemberID {
		return 0, replica.ErrNotLeader
	}
	l, ok := m.View().Leases.Lease(id)
	if !ok {
		return 0, lease.ErrNotFound
	}
	return l.TTL, nil
}

func (m *fakeMember) RenewNow(ctx context.Context, ids []lease.ID, ttls []int64) (n int, err error) {
	for ; n < len(ids) && err == nil; n++ {
		if ttls[n], err = m.Renew(ctx, ids[n], lease.Observation{}); err != nil {
			return n, nil
		}
	}
	return n, nil
}

func (m *fakeMember) Leases(context.Context) (ids []lease.ID, _ error) {
	for _, l := range m.View().Leases.All() {
		ids = append(ids, l.ID)
	}
	return ids, nil
}

func (m *fakeMember) Remaining(_ context.Context, id lease.ID) (time.Duration, error) {
	if m.leader.Load() != fakeMemberID {
		return 0, replica.ErrNotLeader
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	end, ok := m.granted[id]
	if !ok {
		return 0, lease.ErrNotFound
	}
	return time.Until(end), nil
}

// Change encodes and decodes the change, as the Raft log does, and applies it.
func (m *fakeMember) Change(_ context.Context, c member.Change) error {
	if m.refuse != nil {
		return m.refuse
	}
	m.changes = append(m.changes, c)
	_, err := m.apply(state.Entry{Change: c.Entry(1)})
	return err
}

func (m *fakeMember) Progress(context.Context) (map[member.ID]uint64, error) {
	if m.leader.Load() != fakeMemberID {
		return nil, replica.ErrNotLeader
	}
	return m.matches, nil
}

// join adds members with the given names and with peer URLs derived from those names.
func (m *fakeMember) join(names ...string) {
	for _, name := range names {
		m.add(member.Member{ID: idOf(name), Name: name, PeerURLs: []string{"http://" + name + ":1"}})
	}
}

func (m *fakeMember) add(added member.Member) {
	c := member.Change{Type: raftpb.ConfChangeAddNode, ID: added.ID, Member: added}
	if added.Learner {
		c.Type = raftpb.ConfChangeAddLearnerNode
	}
	if _, err := m.apply(state.Entry{Change: c.Entry(1)}); err != nil {
		m.t.Fatal(err)
	}
}

// idOf returns the ID of a member whose name is one letter.
func idOf(name string) member.ID { return member.ID(name[0]) }

func (m *fakeMember) Transfer(context.Context, member.ID) error { return replica.ErrTimeoutTransfer }

func (m *fakeMember) Flush(context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.flush()
}

func (m *fakeMember) flush() error {
	m.pending.Store(0)
	if batch := m.machine.TakeBatch(); batch != nil {
		if err := m.file.Commit(store.ConsistentIndex{Index: m.index, Term: 2}, batch); err != nil {
			return err
		}
	}
	m.machine.MarkStored(m.machine.Revision())
	m.shown.Store(m.machine.View())
	return nil
}

func (m *fakeMember) Copy(ctx context.Context) (*store.Copy, error) {
	if err := m.Flush(ctx); err != nil {
		return nil, err
	}
	return m.file.Copy()
}

// Defragment excludes flushes, because only the committer may defragment the file.
func (m *fakeMember) Defragment(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.file.Defragment(ctx)
}

// serve serves a member and returns a connection to it.
func serve(t testing.TB, s *fakeMember, o Options, dial ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn, _ := serving(t, s, o, dial...)
	return conn
}

func serving(t testing.TB, s *fakeMember, o Options, dial ...grpc.DialOption) (*grpc.ClientConn, *Server) {
	t.Helper()
	return servingMember(t, s, s, o, slog.New(slog.DiscardHandler), dial...)
}

// services returns the services of a member without serving them.
func (m *fakeMember) services(served Member, o Options, log *slog.Logger) *Server {
	m.server = New(o, Dependencies{
		Member: served, Peers: m.peers, Hub: m.hub, Store: m.file,
		Passwords: credential.NewPasswords(4, nil), Tokens: m.tokens, Cluster: 0xc1, ID: fakeMemberID,
		Logger: log, Registry: prometheus.NewRegistry(),
	})
	if !m.starting {
		m.server.OpenGate()
	}
	return m.server
}

// servingMember serves s, using m as its Member.
func servingMember(t testing.TB, s *fakeMember, m Member, o Options, log *slog.Logger, dial ...grpc.DialOption) (*grpc.ClientConn, *Server) {
	t.Helper()
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	a := s.services(m, o, log)
	return servingOn(t, l, l.Addr().String(), s, a, dial...), a
}

// servingOn runs the services of s on a listener, and returns a connection to the listener's gRPC target.
func servingOn(t testing.TB, l net.Listener, target string, s *fakeMember, a *Server, dial ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		if err := s.hub.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	running.Go(func() {
		if err := a.Run(ctx, l); err != nil {
			t.Error(err)
		}
	})
	dial = append(dial, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
	conn, err := grpc.NewClient(target, dial...)
	testkit.Must(t, err)
	t.Cleanup(func() {
		conn.Close()
		cancel()
		running.Wait()
	})
	return conn
}
