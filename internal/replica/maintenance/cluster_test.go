package maintenance

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// cluster is a set of members that share one Raft log. All members that are awake apply each
// proposal immediately.
type cluster struct {
	t       *testing.T
	mu      sync.Mutex
	members []*fakeMember
	leader  member.ID
	term    uint64
	index   uint64
	log     []entry
	// leases holds timers that expire the leases unless they are renewed.
	leases map[lease.ID]*time.Timer
	// spoil, if not nil, changes what a member applies.
	spoil func(id member.ID, r *state.Request) *state.Request
}

type entry struct {
	term    uint64
	request *state.Request
}

// fakeMember is one member, with a real state machine and its rows.
type fakeMember struct {
	c       *cluster
	id      member.ID
	machine *state.Machine
	disk    *memstore.Store
	view    *state.View
	version string        // the version that it reports; if empty, it does not respond
	asleep  bool          // applies nothing
	etcd    bool          // reports no history
	copied  bool          // reports that it is an unverified copy
	silent  bool          // does not respond to hash requests
	hang    bool          // blocks every request until it is canceled
	stale   uint64        // The status reports this term instead.
	refused error         // the error of the last applied entry
	changed chan struct{} // for MetadataChanged
	deaf    int           // number of proposals that commit but are reported as timed out
}

// newCluster returns a cluster of the members 1 to n, which are voters unless they are listed.
func newCluster(t *testing.T, n int, learners ...member.ID) *cluster {
	c := &cluster{t: t, term: 1, leader: 1, leases: map[lease.ID]*time.Timer{}}
	for i := range n {
		f := &fakeMember{c: c, id: member.ID(i + 1), disk: memstore.New(), version: "3.7.5"}
		f.load()
		c.members = append(c.members, f)
	}
	for i := range n {
		m := member.Member{ID: member.ID(i + 1), Name: "n" + string(rune('1'+i)), PeerURLs: []string{"http://n" + string(rune('1'+i))}}
		kind := raftpb.ConfChangeAddNode
		if slices.Contains(learners, m.ID) {
			kind, m.Learner = raftpb.ConfChangeAddLearnerNode, true
		}
		c.change(member.Change{Type: kind, ID: m.ID, Member: m})
	}
	return c
}

func (f *fakeMember) load() {
	f.c.t.Helper()
	r, err := f.disk.Read()
	testkit.Must(f.c.t, err)
	defer r.Close()
	if f.machine, err = state.Load(r, f.disk.Read, state.Options{MaxLearners: 2}); err != nil {
		f.c.t.Fatal(err)
	}
	f.view = f.machine.View()
}

func (c *cluster) change(change member.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.index++
	for _, f := range c.members {
		f.done(f.machine.Apply(state.Entry{Index: c.index, Term: c.term, Change: change.Entry(0)}))
	}
	c.log = append(c.log, entry{})
}

// commit appends a request to the log.
func (c *cluster) commit(r *state.Request) any {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.commitLocked(r)
}

func (c *cluster) commitLocked(r *state.Request) (reply any) {
	c.index++
	c.log = append(c.log, entry{c.term, r})
	if revoke := r.GetLeaseRevoke(); revoke != nil {
		if timer := c.leases[lease.ID(revoke.ID)]; timer != nil {
			timer.Stop()
			delete(c.leases, lease.ID(revoke.ID))
		}
	}
	for _, f := range c.members {
		if !f.asleep {
			f.catchUp()
		}
	}
	return nil
}

// catchUp applies all entries of the log.
func (f *fakeMember) catchUp() {
	for at, _ := f.machine.Applied(); at < f.c.index; at, _ = f.machine.Applied() {
		e := f.c.log[at]
		r := e.request
		if f.c.spoil != nil && r != nil {
			r = f.c.spoil(f.id, r)
		}
		out := f.machine.Apply(state.Entry{Index: at + 1, Term: e.term, Request: r, NeedReply: true})
		f.refused = out.Err
		f.done(out)
	}
}

// done commits all rows immediately.
func (f *fakeMember) done(out state.Outcome) {
	if out.Fatal != nil {
		f.c.t.Error(out.Fatal)
	}
	for more := true; more; {
		rev := f.machine.Revision()
		index, term := f.machine.Applied()
		if b := f.machine.TakeBatch(); b != nil {
			if err := f.disk.Commit(store.ConsistentIndex{Index: index, Term: term}, b); err != nil {
				f.c.t.Error(err)
			}
		}
		f.machine.MarkStored(rev)
		if h := f.machine.PendingHash(); h != nil {
			for left := true; left; {
				var err error
				if left, err = h.Step(100); err != nil {
					f.c.t.Error(err)
				}
			}
			f.machine.FinishHash(h)
		}
		more = f.machine.Sweep(1000, 1000)
	}
	if b := f.machine.TakeBatch(); b != nil {
		index, term := f.machine.Applied()
		if err := f.disk.Commit(store.ConsistentIndex{Index: index, Term: term}, b); err != nil {
			f.c.t.Error(err)
		}
	}
	previous := f.view
	if f.view = f.machine.View(); f.changed != nil && !f.view.SameMetadata(previous) {
		close(f.changed)
		f.changed = nil
	}
}

// elect makes a member the leader of a new term, whose first entry is empty.
func (c *cluster) elect(id member.ID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = id
	c.term++
	c.commitLocked(nil)
}

func (c *cluster) put(key, value string) {
	c.commit(&state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}})
}

func (c *cluster) compact(rev int64) {
	c.commit(&state.Request{Compaction: &pb.CompactionRequest{Revision: rev}})
}

func (c *cluster) setVersion(v string) {
	c.commit(&state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: v}})
}

func (c *cluster) downgrade(target string) {
	c.commit(&state.Request{DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Enabled: target != "", Ver: target}})
}

func (c *cluster) version() string {
	v := c.members[0].View().Members.ClusterVersion()
	if !v.Known() {
		return "none"
	}
	return v.String()
}

// alarms returns the members that have a CORRUPT alarm.
func (c *cluster) alarms() []member.ID { return corruptMembers(c.members[0].View()) }

func (c *cluster) disarm() {
	for _, id := range c.alarms() {
		c.commit(&state.Request{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: uint64(id), Alarm: pb.AlarmType_CORRUPT}})
	}
}

// corruptPut makes a member store a different value for a key. Alarms do not change what that member
// applies.
func (c *cluster) corruptPut(id member.ID, key string) {
	was := c.spoil
	c.spoil = func(at member.ID, r *state.Request) *state.Request {
		if was != nil {
			r = was(at, r)
		}
		if at == id && string(r.GetPut().GetKey()) == key {
			return &state.Request{Put: &pb.PutRequest{Key: r.Put.Key, Value: []byte("spoilt on " + id.String())}}
		}
		return r
	}
}

// The following methods implement Member.

func (f *fakeMember) View() *state.View {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	return f.view
}

func (f *fakeMember) MetadataChanged() <-chan struct{} {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	if f.changed == nil {
		f.changed = make(chan struct{})
	}
	return f.changed
}

func (f *fakeMember) Status() replica.Status {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	s := replica.Status{Member: uint64(f.id), Leader: uint64(f.c.leader), Term: f.c.term, State: raft.StateFollower}
	if f.c.leader == f.id {
		s.State = raft.StateLeader
	}
	if f.stale != 0 {
		s.Term = f.stale
	}
	return s
}

func (f *fakeMember) Propose(ctx context.Context, r *state.Request, _ []byte) (any, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	reply := f.c.commitLocked(r)
	refused := f.refused
	if f.deaf > 0 {
		f.deaf--
		refused = replica.ErrTimeout
	}
	if grant := r.GetLeaseGrant(); grant != nil && f.refused == nil {
		id := lease.ID(grant.ID)
		var timer *time.Timer
		timer = time.AfterFunc(time.Duration(grant.TTL)*time.Second, func() { f.c.expire(id, &timer) })
		f.c.leases[id] = timer
	}
	return reply, refused
}

// expire revokes a lease whose timer has fired. It does not revoke a later lease with the same ID,
// which may be granted at the same instant.
func (c *cluster) expire(id lease.ID, timer **time.Timer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.leases[id] == *timer {
		c.revokeLocked(id)
	}
}

func (c *cluster) revoke(id lease.ID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.revokeLocked(id)
}

func (c *cluster) revokeLocked(id lease.ID) {
	c.commitLocked(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id)}})
}

// renew implements Dependencies.Renew.
func (c *cluster) renew(ctx context.Context, id lease.ID) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l, ok := c.members[0].view.Leases.Lease(id)
	if !ok {
		return lease.ErrNotFound
	}
	c.leases[id].Reset(time.Duration(l.TTL) * time.Second)
	return nil
}

func (f *fakeMember) Barrier(ctx context.Context) error { return ctx.Err() }
func (f *fakeMember) Flush(ctx context.Context) error   { return ctx.Err() }

// The methods of cluster below implement Others.

var errUnreachable = errors.New("connection refused")

func (c *cluster) find(id member.ID) *fakeMember { return c.members[id-1] }

func (c *cluster) Version(ctx context.Context, m member.Member) (string, error) {
	f := c.find(m.ID)
	if f.hang {
		<-ctx.Done()
		return "", ctx.Err()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.version == "" {
		return "", errUnreachable
	}
	return f.version, nil
}

func (c *cluster) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	f := c.find(m.ID)
	if f.hang {
		<-ctx.Done()
		return member.Hash{}, ctx.Err()
	}
	if f.silent {
		return member.Hash{}, errUnreachable
	}
	h, err := OwnHash(ctx, f.View, f.Flush, rev)
	h.Unverified = f.copied
	return h, err
}

func (f *fakeMember) history() member.History {
	if f.etcd {
		return member.History{}
	}
	v := f.View()
	return member.History{Applied: member.Position{Index: v.Applied, Revision: v.Keys.Revision()}}
}

func (c *cluster) Report(ctx context.Context, m member.Member) (member.Report, error) {
	if _, err := c.Version(ctx, m); err != nil {
		return member.Report{}, err
	}
	f := c.find(m.ID)
	return member.Report{Members: f.View().Members.Members(), History: f.history()}, nil
}

func (c *cluster) Barrier(_ context.Context, m member.Member) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f := c.find(m.ID); f.asleep || f.hang {
		return errUnreachable
	}
	return nil
}

// newManager creates the Manager of a member.
func (c *cluster) newManager(id member.ID, o Options, more ...func(*Dependencies)) *Manager {
	c.t.Helper()
	p := Dependencies{Member: c.find(id), Others: c, ID: id, History: c.find(id).history, Renew: c.renew}
	for _, change := range more {
		change(&p)
	}
	if o.Version == "" {
		o.Version = "3.7.5"
	}
	u := testkit.Value(New(o, p))(c.t)
	return u
}

// run starts a Manager and returns a function that stops it. It must be called in a synctest bubble.
func run(t *testing.T, u *Manager) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- u.Run(ctx) }()
	return func() {
		t.Helper()
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("Run: %v", err)
		}
	}
}

func ids(of ...member.ID) []member.ID { return of }

func wantAlarms(t *testing.T, c *cluster, want ...member.ID) {
	t.Helper()
	if got := c.alarms(); !slices.Equal(got, want) {
		t.Errorf("alarmed are %v, want %v", got, want)
	}
}

// reactionTime is longer than a leader takes to notice a change.
const reactionTime = 200 * time.Millisecond

// countingPeers counts the hash requests to members.
type countingPeers struct {
	*cluster
	n atomic.Int64
}

func (c *countingPeers) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	c.n.Add(1)
	return c.cluster.HashKV(ctx, m, rev)
}

// value reads a metric.
func value(t *testing.T, m prometheus.Collector) float64 {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(m)
	families, err := registry.Gather()
	if err != nil || len(families) != 1 || len(families[0].GetMetric()) != 1 {
		t.Fatalf("%v, %v", families, err)
	}
	metric := families[0].GetMetric()[0]
	return metric.GetCounter().GetValue() + metric.GetGauge().GetValue()
}
