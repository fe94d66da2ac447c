package step

import (
	"context"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const (
	hung = time.Hour // the latency of a stage that does not finish until it is healed
	mtu  = 1500      // the largest entry, in bytes, that passes a black hole
)

// timedCluster runs whole replicas, with their goroutines and default timeouts, in the virtual
// time of a synctest bubble. Each stage of each member can be slowed down.
type timedCluster struct {
	members []*timedMember
	ctx     context.Context
	running sync.WaitGroup
}

type timedMember struct {
	*replica.Replica
	id     uint64
	api    *api.Server
	stages atomic.Pointer[stages]
	links  map[uint64]chan timedMessage // by recipient
}

// stages describes how a member is impaired. The zero value is a healthy member.
type stages struct {
	wal, database, apply time.Duration // per sync, commit and batch
	network              time.Duration // delay of the messages that it sends
	blackHole            bool          // the entries that it sends are lost if one exceeds the MTU
	mute, deaf           bool          // All messages that it sends, or receives, are lost.
}

type timedMessage struct {
	*raftpb.Message
	arrives time.Time
}

func startTimedCluster(t *testing.T, size int) *timedCluster {
	ctx, stop := context.WithCancel(context.Background())
	c := &timedCluster{ctx: ctx}
	var ids []uint64
	for i := range size {
		m := &timedMember{id: uint64(i + 1), links: map[uint64]chan timedMessage{}}
		m.stages.Store(&stages{})
		c.members, ids = append(c.members, m), append(ids, m.id)
	}
	for _, m := range c.members {
		c.open(t, m, ids)
		for _, to := range c.members {
			m.links[to.id] = make(chan timedMessage, 4096)
		}
	}
	for _, m := range c.members {
		for _, to := range c.members {
			c.running.Go(func() { c.carry(m.links[to.id], to) })
		}
		c.running.Go(func() {
			// Ticks that coincided, as they do only in virtual time, would split votes.
			time.Sleep(time.Duration(m.id) * 17 * time.Millisecond)
			if err := m.Run(ctx); err != nil {
				t.Errorf("member %d: %v", m.id, err)
			}
		})
	}
	t.Cleanup(func() {
		c.impair(c.members, stages{})
		stop()
		c.running.Wait()
	})
	return c
}

func (c *timedCluster) open(t *testing.T, m *timedMember, ids []uint64) {
	files, dir := directory{}, t.TempDir()
	files.disk = newDisk()
	testkit.Must(t, files.createLog(m.id, ids).Close())
	log := testkit.Value(wal.Open(walDir, wal.Options{
		Files: files.disk, SegmentBytes: 16 << 20,
		OnFsync: func(time.Duration) { m.delay(func(s *stages) time.Duration { return s.wal }) },
	}))(t)
	file := testkit.Value(store.Open(filepath.Join(dir, "db"), store.Options{
		NoSync: true, InitialMmapBytes: 64 << 20,
		OnCommit: func(store.CommitTimes) { m.delay(func(s *stages) time.Duration { return s.database }) },
	}))(t)
	t.Cleanup(func() {
		testkit.Must(t, log.Close())
		testkit.Must(t, file.Close())
	})
	reader := testkit.Value(file.Read())(t)
	machine := testkit.Value(state.Load(reader, file.Read, state.Options{MinLeaseTTL: 1}))(t)
	testkit.Must(t, reader.Close())
	m.Replica = testkit.Value(replica.New(replica.Options{PreVote: true}, replica.Dependencies{
		Member: m.id, WAL: log, Store: file, Machine: machine, SnapDir: dir, Send: m.send,
		Publish: func(*mvcc.View, int64, []*mvcc.Event) { m.delay(func(s *stages) time.Duration { return s.apply }) },
	}))(t)
	m.api = api.New(api.Options{}, api.Dependencies{
		Member: m.Replica, Peers: timedPeers{cluster: c, self: m}, Store: file, ID: member.ID(m.id),
		Logger: slog.New(slog.DiscardHandler), Registry: prometheus.NewRegistry(),
	})
}

// delay waits for the latency of a stage, or until the stage is healed.
func (m *timedMember) delay(of func(*stages) time.Duration) {
	for began := time.Now(); time.Since(began) < of(m.stages.Load()); {
		time.Sleep(min(of(m.stages.Load())-time.Since(began), 100*time.Millisecond))
	}
}

func (m *timedMember) send(messages []*raftpb.Message) {
	s := m.stages.Load()
	for _, message := range messages {
		large := slices.ContainsFunc(message.GetEntries(), func(e *raftpb.Entry) bool { return len(e.GetData()) > mtu })
		if s.mute || s.blackHole && large {
			continue
		}
		select {
		case m.links[message.GetTo()] <- timedMessage{proto.CloneOf(message), time.Now().Add(time.Millisecond + s.network)}:
		default:
		}
	}
}

// carry delivers the messages of one link, in order.
func (c *timedCluster) carry(link <-chan timedMessage, to *timedMember) {
	for {
		select {
		case m := <-link:
			time.Sleep(time.Until(m.arrives))
			if !to.stages.Load().deaf {
				to.Deliver(m.Message)
			}
		case <-c.ctx.Done():
			return
		}
	}
}

func (c *timedCluster) impair(members []*timedMember, s stages) {
	for _, m := range members {
		m.stages.Store(&s)
	}
}

// leader returns the member that leads in the highest term, or nil.
func (c *timedCluster) leader() (leader *timedMember) {
	for _, m := range c.members {
		if s := m.Status(); s.Leading() && (leader == nil || s.Term > leader.Status().Term) {
			leader = m
		}
	}
	return leader
}

// timedPeers forwards a member's renewals to the leader's real handler.
type timedPeers struct {
	api.Peers
	cluster *timedCluster
	self    *timedMember
}

func (p timedPeers) Renew(ctx context.Context, urls []string, id lease.ID) (int64, error) {
	i := slices.IndexFunc(p.cluster.members, func(m *timedMember) bool { return peerURL(m.id) == urls[0] })
	leader := p.cluster.members[i]
	if s := leader.stages.Load(); s.mute || s.deaf {
		<-ctx.Done()
		return 0, ctx.Err()
	}
	return leader.api.RenewLocal(ctx, id)
}

func (p timedPeers) ObserveLease(ctx context.Context, at member.Member, id lease.ID) (lease.Observation, error) {
	i := slices.IndexFunc(p.cluster.members, func(m *timedMember) bool { return peerURL(m.id) == at.PeerURLs[0] })
	other := p.cluster.members[i]
	if s := other.stages.Load(); s.mute || s.deaf {
		<-ctx.Done()
		return lease.Observation{}, ctx.Err()
	}
	return other.api.ObserveLease(id), nil
}
