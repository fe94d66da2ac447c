package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

// ErrFenced means that the leader or the voters no longer match the Fence. Nothing was proposed.
var ErrFenced = errors.New("the leader or the voters have changed")

// fencePoll is the interval at which a Fence checks whether its entry has been applied.
const fencePoll = 10 * time.Millisecond

// Fence proposes entries that are valid only for the leader of one term and one set of voters. An
// ordinary proposal may be queued and forwarded to a later leader, long after the observation that
// justified it. A fenced proposal is checked and appended in one step of the loop, or not at all.
//
// Propose and Change have no timeout of their own. They return nil once the entry has been applied,
// but do not report whether it had an effect, so the caller must check View.
type Fence struct {
	Term   uint64
	Voters []member.ID
}

// Propose proposes a command, which runs as root.
func (f Fence) Propose(ctx context.Context, r *Replica, request *state.Request) error {
	p, err := r.ownEntry(request)
	if err != nil {
		return err
	}
	return f.apply(ctx, r, &raftpb.Entry{Data: p.data})
}

// Change proposes a membership change. Raft ignores it if another change is pending.
func (f Fence) Change(ctx context.Context, r *Replica, change member.Change) error {
	data, err := proto.Marshal(change.Entry(r.ids.Next()))
	if err != nil {
		return fmt.Errorf("encode the membership change: %w", err)
	}
	return f.apply(ctx, r, &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Data: data})
}

func (f Fence) apply(ctx context.Context, r *Replica, entry *raftpb.Entry) error {
	_, err := callLoop(ctx, r, func(l *loop, reply reply[struct{}]) {
		if !f.holds(l) {
			reply(struct{}{}, ErrFenced)
		} else if accepted, _ := l.core.Propose([]*raftpb.Entry{entry}); !accepted {
			reply(struct{}{}, ErrFenced) // A leadership transfer is in progress.
		} else {
			reply(struct{}{}, nil)
		}
	})
	// The calls below run in later rounds of the loop, so core.last already includes the entry when
	// the first of them reads it.
	for through, done := uint64(0), false; err == nil && !done; {
		if err = clock.Sleep(ctx, fencePoll); err != nil {
			break
		}
		done, err = callLoop(ctx, r, func(l *loop, reply reply[bool]) {
			if through == 0 {
				through = l.core.last
			}
			if l.servingTerm != f.Term {
				reply(false, ErrLeaderChanged)
				return
			}
			reply(l.core.applied >= through, nil)
		})
	}
	return err
}

// holds reports whether this member is still the leader of f.Term, with the same voters. It reads
// raft's state directly, because messages in this round may have changed that state.
func (f Fence) holds(l *loop) bool {
	now := l.core.node.BasicStatus()
	voters := l.core.Voters()
	leadsTerm := l.servingTerm == f.Term && now.GetTerm() == f.Term && now.Lead == l.core.self
	isMissing := func(id member.ID) bool { return !slices.Contains(voters, uint64(id)) }
	sameVoters := len(voters) == len(f.Voters) && !slices.ContainsFunc(f.Voters, isMissing)
	return leadsTerm && sameVoters
}
