package replica

import (
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

func TestFollowerIsBehindOnlySinceItsLastProgress(t *testing.T) {
	p := peerHealth{raftState: &raftState{core: electedCores(t).cores[2].core}, received: map[uint64]receivedReport{}}
	at := func(step int) time.Time { return time.Unix(int64(step), 0) }
	for step, c := range []struct {
		from, commit uint64
		report       healthReport
		want         time.Time
	}{
		{1, 5, reportBehind, at(0)},
		{1, 5, reportBehind, at(0)},
		{1, 6, reportBehind, at(2)},
		{3, 7, reportKnown, at(2)}, // not from the leader
		{1, 6, reportKnown, time.Time{}},
		{1, 6, reportBehind, at(5)},
	} {
		p.now = at(step)
		p.receive(&raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: &c.from, Commit: &c.commit, RejectHint: new(uint64(c.report))})
		if !p.behindSince.Equal(c.want) {
			t.Errorf("step %d: behind since %v, want %v", step, p.behindSince, c.want)
		}
	}
}

func TestHungFollowerRespondsOnlyWhereItPreventsNoElection(t *testing.T) {
	for name, c := range map[string]struct {
		leader   healthReport
		isSilent bool
	}{
		"etcd":                                  {0, true},
		"a leader that can ignore the response": {walWorking, false},
	} {
		p := peerHealth{
			raftState: &raftState{core: &Core{self: 2, leader: 1}}, election: time.Second, own: walHung,
			received: map[uint64]receivedReport{1: {report: c.leader}},
		}
		if got := p.isSilent(); got != c.isSilent {
			t.Errorf("%s: the follower is silent: %t", name, got)
		}
	}
}
