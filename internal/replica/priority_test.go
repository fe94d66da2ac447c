package replica

import (
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

func TestLateCandidateSkipsOnlyItsFirstCampaignAfterLosingALeader(t *testing.T) {
	s, o := &raftState{core: &Core{}, now: time.Unix(1, 0)}, &Options{CampaignLate: true, Election: time.Second, Heartbeat: 100 * time.Millisecond}
	var c lateCandidacy
	sends := func(kind raftpb.MessageType) bool {
		return len(c.filter(s, o, []*raftpb.Message{{Type: kind.Enum()}})) == 1
	}
	for range 2 {
		s.core.leader = 0
		if sends(raftpb.MsgPreVote) || !sends(raftpb.MsgPreVoteResp) || !sends(raftpb.MsgVote) {
			t.Fatal("the first campaign must drop the pre-vote requests, and nothing else")
		}
		s.now = s.now.Add(o.Election)
		if !sends(raftpb.MsgPreVote) {
			t.Fatal("the second campaign was dropped")
		}
		s.core.leader = 2
		sends(raftpb.MsgHeartbeatResp)
	}
}
