package api

import (
	"context"
	"log/slog"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
)

// Member is this member's replica of the data. replica.Replica implements it. All methods must be
// safe for concurrent use.
type Member interface {
	// Propose commits and applies a command, and returns its reply. raw is the request as the
	// client encoded it, and may be nil.
	Propose(ctx context.Context, req *state.Request, raw []byte) (any, error)
	// Start is the asynchronous form of Propose. Another goroutine delivers the result to the
	// proposer.
	Start(ctx context.Context, p *replica.Proposal, req *state.Request, raw []byte, to replica.Proposer) error
	// Barrier waits until View includes every write that was acknowledged before the call.
	Barrier(ctx context.Context) error
	// StartBarrier is the asynchronous form of Barrier. Another goroutine completes the read.
	StartBarrier(read *replica.Read) error
	// Current reports whether Barrier would return immediately.
	Current() bool
	View() *state.View
	Status() replica.Status
	// Renew renews a lease and returns its TTL in seconds. It does not wait for a grant that another member has seen.
	Renew(ctx context.Context, id lease.ID, seen lease.Observation) (ttl int64, err error)
	// RenewNow renews the leases in order until one would require waiting. It returns the number
	// that it has renewed.
	RenewNow(ctx context.Context, ids []lease.ID, ttls []int64) (n int, err error)
	// Remaining returns the time until a lease expires.
	Remaining(ctx context.Context, id lease.ID) (time.Duration, error)
	// Leases returns all leases. On the leader they are sorted by expiry.
	Leases(ctx context.Context) ([]lease.ID, error)
	// Change applies a membership change. When it returns, View includes the change.
	Change(ctx context.Context, c member.Change) error
	// Progress returns the index of the last Raft log entry of each member, including this one, as
	// known to the leader. It fails on other members.
	Progress(ctx context.Context) (map[member.ID]uint64, error)
	Transfer(ctx context.Context, to member.ID) error
	// Flush waits until everything that was applied before the call has been written to the
	// database.
	Flush(ctx context.Context) error
	Copy(ctx context.Context) (*store.Copy, error)
	Defragment(ctx context.Context) error
	// Pending returns the number of bytes waiting to be written to the database.
	Pending() int
}

// Store is the database file.
type Store interface {
	Size() int64           // file size in bytes, including free pages
	InUse() int64          // bytes in use
	Hash() (uint32, error) // covers all rows in the file; call Member.Flush first
}

// core holds the immutable state that all services use. Each service embeds a copy.
type core struct {
	o         Options
	member    Member
	store     Store
	gate      *startGate
	clusterID member.ClusterID
	memberID  member.ID
	logger    *slog.Logger
	metrics   *metrics
}

// header returns the header of a response that is served from view v.
func (c *core) header(v *state.View) state.Header {
	return state.Header{Cluster: uint64(c.clusterID), Member: uint64(c.memberID), Revision: v.Keys.Revision(), Term: v.Term}
}

// protoHeader is like header, for responses that are marshaled with package proto.
func (c *core) protoHeader(v *state.View) *pb.ResponseHeader {
	h := c.header(v)
	return &pb.ResponseHeader{ClusterId: h.Cluster, MemberId: h.Member, Revision: h.Revision, RaftTerm: h.Term}
}

func (c *core) noLeader() bool { return c.member.Status().Leader == 0 }

// awaitLeader waits up to one election timeout for a leader.
//
// etcd fails immediately instead. However, the cluster has no leader for a few milliseconds during
// a leadership transfer, which is exactly when the clients of a stopping member reconnect to other
// members. etcd's client never restarts a watch that was rejected for lack of a leader.
//
// A member that has had no leader for an election timeout does not wait. It may be partitioned, and
// the client needs the rest of its deadline to retry at another member.
func (d *dispatcher) awaitLeader(ctx context.Context) error {
	for waited, pause := time.Duration(0), time.Millisecond; d.noLeader(); pause = min(2*pause, 100*time.Millisecond) {
		if waited >= d.o.Election || d.leaderless.Load() {
			return errNoLeader
		}
		if clock.Sleep(ctx, pause) != nil {
			return status.FromContextError(ctx.Err()).Err()
		}
		waited += pause
	}
	return nil
}

const applyPoll = 5 * time.Millisecond

// waitApplied waits until all entries that are committed at the time of the call have been applied.
// It waits for at most the request timeout.
func (c *core) waitApplied(ctx context.Context) error {
	commit := c.member.Status().Commit
	for deadline := time.Now().Add(c.o.RequestTimeout); c.member.Status().Applied < commit; {
		if !time.Now().Before(deadline) {
			return replica.ErrTimeoutApply
		}
		if clock.Sleep(ctx, applyPoll) != nil {
			return context.Cause(ctx)
		}
	}
	return nil
}

// corrupt reports whether the CORRUPT alarm is raised for this member. The alarm blocks writes on
// all members, and reads on this one.
func (c *core) corrupt(v *state.View) bool {
	return slices.Contains(v.Alarms, state.Alarm{Member: c.memberID, Type: pb.AlarmType_CORRUPT})
}

// Autopilot is the services' interface to spares and leader priorities. All methods are safe for
// concurrent use.
type Autopilot interface {
	// IsSpare reports whether this member is a spare.
	IsSpare() bool
	// CheckLearner returns an error unless a learner confirms that it could serve as a voter now.
	CheckLearner(ctx context.Context, id member.ID) error
	// Spares returns the number of learners that do not count toward max-learners once the given member
	// has left. If there are spares but they count toward the limit, the note says why.
	Spares(ctx context.Context, leaving member.ID) (n int, note string)
	// AnnouncePin tells the members that a client has chosen this leader, so that they do not undo
	// the transfer because of their leader priorities.
	AnnouncePin(ctx context.Context, leader member.ID)
}

// noAutopilot implements Autopilot for a cluster without spares and priorities.
type noAutopilot struct{}

func (noAutopilot) IsSpare() bool                                   { return false }
func (noAutopilot) CheckLearner(context.Context, member.ID) error   { return nil }
func (noAutopilot) Spares(context.Context, member.ID) (int, string) { return 0, "" }
func (noAutopilot) AnnouncePin(context.Context, member.ID)          {}
