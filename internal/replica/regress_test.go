package replica

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/testkit"
)

func TestRolledBackMemberExitsWithExplanation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, homes, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		at := 0
		for members[at] == leader {
			at++
		}
		leader.mustPut("k", "early")
		testkit.Eventually(t, "the follower to have it", func() bool { _, ok := members[at].get("k"); return ok })
		board.connect(homes[at].self, nil)
		members[at].close()
		copied := homes[at].clone(t)

		again := homes[at].start(t)
		board.connect(homes[at].self, again.Replica)
		for i := range 20 {
			leader.mustPut("k", fmt.Sprint("late ", i))
		}
		testkit.Eventually(t, "the follower to have all", func() bool { v, _ := again.get("k"); return v == "late 19" })
		board.connect(homes[at].self, nil)
		again.close()

		back := copied.start(t)
		board.connect(copied.self, back.Replica)
		testkit.Eventually(t, "the end of the old copy", func() bool {
			select {
			case <-back.ended:
				return true
			default:
				return false
			}
		})
		if !errors.Is(back.err, ErrLogRegressed) {
			t.Fatalf("it exits with %v", back.err)
		}
		if text := back.err.Error(); !strings.Contains(text, "its log ends at") || !strings.Contains(text, "kvd member rejoin") {
			t.Errorf("it says %q", text)
		}
		if s := leader.Status(); !s.Leading() {
			t.Error("the leader was affected")
		}
	})
}

func TestCommitIndexBeyondLogIsExplainedAtStartup(t *testing.T) {
	log := raft.NewMemoryStorage()
	testkit.Must(t, log.Append([]*raftpb.Entry{{Index: new(uint64(1)), Term: new(uint64(1))}}))
	testkit.Must(t, log.SetHardState(&raftpb.HardState{Term: new(uint64(1)), Vote: new(uint64(0)), Commit: new(uint64(7))}))
	err := catchRegression(func() error {
		_, err := NewCore(CoreOptions{Self: 1, ElectionTicks: 10}, log, slog.New(slog.DiscardHandler))
		return err
	})
	if !errors.Is(err, ErrLogRegressed) || !strings.Contains(err.Error(), "has committed entry 7") {
		t.Errorf("got %v", err)
	}
}

func TestCatchRegressionPropagatesOtherPanics(t *testing.T) {
	defer func() {
		if p := recover(); p != "raft: a bug in 1" {
			t.Errorf("got %v", p)
		}
	}()
	catchRegression(func() error { raftLogger{}.Panicf("a bug in %d", 1); return nil })
	t.Error("it did not panic")
}

// Raft's panic message may change between versions, and the pattern that matches it must then
// change too.
func TestHeartbeatBeyondLogIsExplained(t *testing.T) {
	core := guardedCore(t, 1, 1)
	err := catchRegression(func() error { return core.node.Step(fromLeader(raftpb.MsgHeartbeat, 3, entryID{}, 5)) })
	if !errors.Is(err, ErrLogRegressed) || !strings.Contains(err.Error(), "committed entry 5, which this member acknowledged, but its log ends at 1") {
		t.Errorf("got %v", err)
	}
}
