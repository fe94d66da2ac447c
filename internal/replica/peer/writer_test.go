package peer

import (
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

// TestSupersededMessagesAreNotSent lists the messages that may be omitted, and similar ones that
// must be sent.
func TestSupersededMessagesAreNotSent(t *testing.T) {
	response := func(term, index uint64, reject bool) *raftpb.Message {
		return &raftpb.Message{Type: raftpb.MsgAppResp.Enum(), Term: new(term), Index: new(index), Reject: new(reject)}
	}
	heartbeat := &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), Term: new(uint64(2)), Commit: new(uint64(9))}
	probe := appended(2, 2, 4, 4, entry(2, 5, "x"))
	for name, c := range map[string]struct {
		batch []*raftpb.Message
		sent  []int // positions in the batch
	}{
		"nothing":                         {nil, nil},
		"a commit, then entries":          {[]*raftpb.Message{appended(2, 2, 4, 4), appended(2, 2, 4, 4, entry(2, 5, "x"))}, []int{1}},
		"two commits":                     {[]*raftpb.Message{appended(2, 2, 4, 3), heartbeat, appended(2, 2, 4, 4)}, []int{1, 2}},
		"entries, then their commit":      {[]*raftpb.Message{appended(2, 2, 4, 4, entry(2, 5, "x")), appended(2, 2, 5, 5)}, []int{0, 1}},
		"a commit, then older entries":    {[]*raftpb.Message{appended(2, 2, 4, 4), appended(2, 2, 3, 4, entry(2, 4, "x"))}, []int{0, 1}},
		"a commit, then an older one":     {[]*raftpb.Message{appended(2, 2, 4, 4), appended(2, 2, 4, 3)}, []int{0, 1}},
		"a commit, then of another term":  {[]*raftpb.Message{appended(2, 2, 4, 4), appended(3, 2, 4, 4)}, []int{0, 1}},
		"a repeated probe":                {[]*raftpb.Message{probe, appended(2, 2, 4, 4, entry(2, 5, "x"), entry(2, 6, "y"))}, []int{1}},
		"a probe, then an empty append":   {[]*raftpb.Message{probe, appended(2, 2, 4, 4)}, []int{0, 1}},
		"answers":                         {[]*raftpb.Message{response(2, 4, false), response(2, 4, false), response(2, 6, false)}, []int{2}},
		"an answer, then an older one":    {[]*raftpb.Message{response(2, 5, false), response(2, 4, false)}, []int{0, 1}},
		"an answer, then of another term": {[]*raftpb.Message{response(2, 4, false), response(3, 4, false)}, []int{0, 1}},
		"a refusal between answers":       {[]*raftpb.Message{response(2, 4, false), response(2, 4, true), response(2, 5, false)}, []int{0, 1, 2}},
	} {
		var want []*raftpb.Message
		for _, i := range c.sent {
			want = append(want, c.batch[i])
		}
		if got := dropSuperseded(slices.Clone(c.batch)); !slices.Equal(got, want) {
			t.Errorf("%s: sent %v; want %v", name, got, want)
		}
	}
}
