package replica

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// RequestLeadership asks the leader to transfer leadership to this member, and returns when this
// member is the leader. It also works if the leader runs etcd.
func (r *Replica) RequestLeadership(ctx context.Context) error {
	_, err := callLoop(ctx, r, func(l *loop, reply reply[struct{}]) {
		if l.core.Leading() {
			reply(struct{}{}, nil)
			return
		}
		l.core.Transfer(l.core.self) // Raft forwards the request to the leader.
		l.transfer.join(l.core.self, waitingCall[struct{}]{reply, l.now.Add(r.options.requestTimeout())})
	})
	return err
}

// lateCandidacy implements Options.CampaignLate. It drops the member's pre-vote requests for one
// election timeout, counted from the first request. Unlike a member that abstains (see Core.Abstain),
// it still accepts a leadership transfer. The loop owns it.
type lateCandidacy struct {
	until time.Time // zero if the member has not campaigned since it last had a leader
}

// filter returns the messages that may be sent.
func (c *lateCandidacy) filter(s *raftState, o *Options, messages []*raftpb.Message) []*raftpb.Message {
	if !o.CampaignLate || s.core.leader != 0 {
		c.until = time.Time{}
		return messages
	}
	return slices.DeleteFunc(messages, func(m *raftpb.Message) bool {
		if m.GetType() != raftpb.MsgPreVote {
			return false
		}
		if c.until.IsZero() {
			// End half a tick early, so that raft's next campaign is not dropped too.
			c.until = s.now.Add(o.Election - o.Heartbeat/2)
		}
		return s.now.Before(c.until)
	})
}
