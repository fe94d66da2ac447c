package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/testkit"
)

// startedRead is the caller of an asynchronous barrier.
type startedRead struct {
	Read
	read    func() // called on completion; may be nil
	err     error
	flushed chan error
}

func (s *startedRead) Answer(_ any, err error) {
	if s.err = err; s.read != nil {
		s.read()
	}
}

func (s *startedRead) Flush()         { s.flushed <- s.err }
func (s *startedRead) FlushNow() bool { s.Flush(); return true }

func (r *runningMember) startRead(read func()) *startedRead {
	s := &startedRead{read: read, flushed: make(chan error, 2)}
	testkit.Must(r.t, r.StartBarrier(&s.Read, s))
	return s
}

// A hundred reads that arrive during a round cost one more round, and the round that was in flight
// serves none of them.
func TestStartedReadsShareTheNextRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3)
		leader, follower := leaderOf(t, members)
		leader.mustPut("k", "old")
		synctest.Wait()
		var asked atomic.Int64
		var held *raftpb.Message
		board.mu.Lock()
		board.tap = func(m *raftpb.Message) bool {
			if m.GetType() == raftpb.MsgReadIndex {
				asked.Add(1)
			}
			if m.GetType() == raftpb.MsgReadIndexResp && held == nil {
				held = m
				return false
			}
			return true
		}
		board.mu.Unlock()
		reads := []*startedRead{follower.startRead(nil)}
		synctest.Wait()
		board.isolate(follower.deps.Member, true)
		leader.mustPut("k", "new")
		synctest.Wait()
		board.isolate(follower.deps.Member, false)
		for range 100 {
			reads = append(reads, follower.startRead(func() {
				if v, _ := follower.get("k"); v != "new" {
					t.Errorf("read %q", v)
				}
			}))
		}
		follower.Deliver(held)
		for _, r := range reads {
			testkit.Must(t, <-r.flushed)
		}
		began := time.Now()
		testkit.Must(t, <-follower.startRead(nil).flushed)
		if n, took := asked.Load(), time.Since(began); n != 3 || took > 0 {
			t.Errorf("%d rounds, want 3; the last waited for %v", n, took)
		}
	})
}

func TestStartedReadCompletesExactlyOnce(t *testing.T) {
	h := newTestMember(t)
	h.dir, h.self, h.options.Election = t.TempDir(), 1, time.Second
	h.makeDirs(t)
	h.createLog(t, 1, 2) // There is never a leader.
	synctest.Test(t, func(t *testing.T) {
		r := h.start(t)
		want := func(s *startedRead, want error) {
			t.Helper()
			err := <-s.flushed
			s.Cancel(errors.New("too late"))
			if synctest.Wait(); !errors.Is(err, want) || len(s.flushed) > 0 {
				t.Errorf("%v and %d more replies, want %v", err, len(s.flushed), want)
			}
		}
		cancelled, late := r.startRead(nil), r.startRead(nil)
		cancelled.Cancel(context.Canceled)
		want(late, ErrTimeout)
		want(cancelled, context.Canceled)
		taken := r.startRead(nil)
		time.Sleep(2 * r.options.Heartbeat)
		synctest.Wait()
		left := r.startRead(nil)
		r.close()
		want(taken, ErrStopped)
		want(left, ErrStopped)
		if err := r.StartBarrier(&Read{}, left); !errors.Is(err, ErrStopped) {
			t.Errorf("after the stop: %v", err)
		}
	})
}

func TestSlowReadsDoNotWaitForEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var reads []*Read
		flushed := make(chan error, 10)
		for range cap(flushed) {
			reads = append(reads, &Read{to: &startedRead{read: func() { time.Sleep(time.Second) }, flushed: flushed}})
		}
		began := time.Now()
		completeReads(reads, nil)
		if took := time.Since(began); took > 2*time.Second || len(flushed) != len(reads) {
			t.Errorf("%d replies after %v", len(flushed), took)
		}
	})
}
