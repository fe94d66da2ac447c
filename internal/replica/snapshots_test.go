package replica

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// fallBehind stops one of three members until the others no longer have the
// entries that it needs.
func fallBehind(t *testing.T, tune ...func(*testMember)) (board *testNetwork, leader *runningMember, lost *testMember) {
	t.Helper()
	board, homes, members := startCluster(t, 3, append(tune, func(h *testMember) { h.options.CatchupEntries = 10 })...)
	leader, other := leaderOf(t, members)
	leader.mustPut("before", "v")
	for i, m := range members {
		if m == other {
			lost = homes[i]
		}
	}
	board.connect(lost.self, nil)
	other.close()
	for i := range 300 {
		leader.mustPut(fmt.Sprintf("k%03d", i), "v")
	}
	testkit.Eventually(t, "the leader lets go of old entries", func() bool {
		first := testkit.Value(leader.log.FirstIndex())(t)
		return first > 200
	})
	return board, leader, lost
}

// Otherwise a token that the snapshot has revoked could read the snapshot's data.
func TestTokensAreRevokedBeforeASnapshotIsVisible(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, lost := fallBehind(t)
		var back *runningMember
		var revokedAt atomic.Int64
		lost.tokens = func([]state.TokenChange) { revokedAt.Store(back.View().Keys.Revision()) }
		back = lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the snapshot is installed", func() bool { return back.View().Keys.Revision() > 300 })
		if revision := revokedAt.Load(); revision == 0 || revision > 2 {
			t.Errorf("the tokens were revoked at revision %d", revision)
		}
	})
}

func TestMemberFarBehindGetsASnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, leader, lost := fallBehind(t)
		done := make(chan struct{})
		writing := make(chan struct{})
		go func() { // Writes continue in the meantime.
			defer close(writing)
			for i := 0; ; i++ {
				select {
				case <-done:
					return
				default:
					leader.mustPut(fmt.Sprint("w", i%50), fmt.Sprint(i))
					time.Sleep(time.Millisecond) // Otherwise simulated time would not advance.
				}
			}
		}()
		back := lost.start(t)
		old := back.View()
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the snapshot is installed", func() bool {
			_, ok := back.get("k299")
			return ok
		})
		close(done)
		<-writing
		testkit.Must(t, back.Barrier(t.Context()))
		if _, _, _, err := old.Keys.HashKV(0); !errors.Is(err, mvcc.ErrViewTooOld) {
			t.Errorf("a view from before the snapshot: %v", err)
		}
		testkit.Must(t, leader.Barrier(t.Context()))
		at := leader.View().Keys.Revision()
		var sums []uint32
		for _, m := range []*runningMember{leader, back} {
			testkit.Must(t, m.Flush(t.Context()))
			sum, _, _, err := m.View().Keys.HashKV(at)
			testkit.Must(t, err)
			sums = append(sums, sum)
		}
		if sums[0] != sums[1] {
			t.Errorf("hashes %v differ", sums)
		}
		leader.mustPut("after", "v")
		testkit.Must(t, back.Barrier(t.Context()))
		if _, ok := back.get("after"); !ok {
			t.Error("it does not follow any more")
		}

		// The member can also restart from the snapshot that it received.
		board.connect(lost.self, nil)
		back.close()
		again := lost.start(t)
		board.connect(lost.self, again.Replica)
		testkit.Must(t, again.Barrier(t.Context()))
		if _, ok := again.get("after"); !ok {
			t.Error("it was lost with the restart")
		}
	})
}

func TestCorruptSnapshotIsSentAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, lost := fallBehind(t)
		tries := 0
		board.damage = func(b *bytes.Buffer) {
			tries++
			switch tries {
			case 1:
				b.Truncate(b.Len() / 2)
			case 2:
				page := os.Getpagesize()
				for i := 2 * page; i < b.Len(); i++ {
					b.Bytes()[i] ^= 0xff
				}
			}
		}
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "a whole snapshot is installed", func() bool {
			_, ok := back.get("k299")
			return ok
		})
		if left, _ := filepath.Glob(filepath.Join(lost.snapDir(), "tmp*")); len(left) > 0 {
			t.Errorf("left behind: %v", left)
		}
	})
}

func TestSnapshotThatDoesNotMatchItsMessageIsRejected(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	testkit.Must(t, r.Flush(t.Context()))
	image, err := r.Copy(t.Context())
	testkit.Must(t, err)
	defer image.Close()
	var b bytes.Buffer
	_, err = image.WriteTo(&b)
	testkit.Must(t, err)
	index := image.ConsistentIndex().Index + 1
	m := &raftpb.Message{Type: raftpb.MsgSnap.Enum(), Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{Index: &index}}}
	if err := r.Receive(t.Context(), m, &b); !errors.Is(err, ErrSnapshot) {
		t.Errorf("receive: %v", err)
	}
	var corrupt *store.CorruptError
	if err := r.Receive(t.Context(), m, bytes.NewReader(make([]byte, 1<<16))); !errors.As(err, &corrupt) {
		t.Errorf("receive zeroes: %v", err)
	}
}

// A leader that has not learned the result of a snapshot sends it again, possibly while the first
// is being installed. The next start must find all that was committed since.
func TestResentSnapshotDoesNotOverwriteTheFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, leader, lost := fallBehind(t)
		lost.options.SnapshotCount = 10
		var back *runningMember
		lost.onLoad = func() {
			images, err := filepath.Glob(filepath.Join(lost.snapDir(), "*.snap.db"))
			if err != nil || len(images) != 1 {
				t.Errorf("images: %v, %v", images, err)
				return
			}
			image := testkit.Value(os.ReadFile(images[0]))(t)
			copied := filepath.Join(t.TempDir(), "db") // The original is locked.
			testkit.Must(t, os.WriteFile(copied, image, 0o600))
			at := testkit.Value(store.VerifyFile(copied, store.Options{}))(t)
			again := &raftpb.Message{
				Type: raftpb.MsgSnap.Enum(), From: &leader.deps.Member, To: &lost.self, Term: new(back.Status().Term),
				Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{Index: &at.Index, Term: &at.Term}},
			}
			if err := back.Receive(t.Context(), again, bytes.NewReader(image)); err != nil {
				t.Errorf("receive it again: %v", err)
			}
		}
		back = lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the snapshot is installed", func() bool {
			_, ok := back.get("k299")
			return ok
		})
		for i := range 20 {
			leader.mustPut(fmt.Sprint("after", i), "v")
		}
		testkit.Must(t, back.Barrier(t.Context()))
		board.connect(lost.self, nil)
		back.close()
		testkit.Must(t, back.err)
		again := lost.start(t)
		if _, ok := again.get("after0"); !ok {
			t.Error("what was committed after the snapshot is not in the store")
		}
	})
}

// If Receive does not learn in time that raft has ignored a snapshot, it leaves the file. A
// snapshot that is ahead of the store must stay, because it may be about to replace the store.
func TestReceivedSnapshotsArePurgedOnceStoreCatchesUp(t *testing.T) {
	for _, kept := range []int{1, -1} { // how many of the WAL's own snapshots are kept
		t.Run(fmt.Sprint(kept), func(t *testing.T) { testReceivedSnapshotsArePurged(t, kept) })
	}
}

func testReceivedSnapshotsArePurged(t *testing.T, kept int) {
	h := newTestMember(t)
	h.options.MaxSnapshots = kept
	r := h.start(t)
	r.mustPut("k", "v")
	testkit.Must(t, r.Flush(t.Context()))
	at := r.Status().Stored
	for _, index := range []uint64{at, at + 100, at + 200} {
		testkit.Must(t, os.WriteFile(filepath.Join(h.snapDir(), snapDBName(index)), nil, 0o600))
	}
	testkit.Must(t, r.flusher.runAfterFlush(t.Context(), func(context.Context) error { return r.flusher.purge() }))
	left := testkit.Value(filepath.Glob(filepath.Join(h.snapDir(), "*.snap.db")))(t)
	if len(left) != 2 || filepath.Base(left[0]) != snapDBName(at+100) {
		t.Errorf("left are %v, want the two behind entry %d", left, at)
	}
}

// A broken connection must not send an operator looking for a disk failure.
func TestInterruptedSnapshotIsNotReportedAsCorrupt(t *testing.T) {
	r := newTestMember(t).start(t)
	index := uint64(9)
	m := &raftpb.Message{Type: raftpb.MsgSnap.Enum(), Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{Index: &index}}}
	body := io.MultiReader(bytes.NewReader(make([]byte, 1<<16)), iotest.ErrReader(io.ErrUnexpectedEOF))
	if err := r.Receive(t.Context(), m, body); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("receive: %v", err)
	}
}

// A receiver that reads a snapshot very slowly would make the leader retain everything that is
// written in the meantime.
func TestSlowSnapshotTransferIsRestarted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // A busy machine must not cause an election.
		receiver := stallingWriter{began: make(chan struct{}), end: make(chan struct{})}
		sent := make(chan error, 1)
		var stalled atomic.Bool
		board, leader, lost := fallBehind(t, func(h *testMember) {
			h.options.SendingBytes = func() int64 { return 64 << 10 }
			quick := h.sendSnapshot
			h.sendSnapshot = func(m *raftpb.Message, image *store.Copy) {
				if stalled.Swap(true) {
					quick(m, image)
					return
				}
				go func() {
					_, err := image.WriteTo(receiver)
					sent <- errors.Join(err, image.Close())
				}()
			}
		})
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		<-receiver.began
		at := leader.Status().Applied
		testkit.Eventually(t, "the leader lets go of what was written since", func() bool {
			leader.mustPut("k", string(make([]byte, 1000)))
			first := testkit.Value(leader.log.FirstIndex())(t)
			return first > at
		})
		close(receiver.end)
		if err := <-sent; !errors.Is(err, store.ErrCopyAborted) {
			t.Errorf("the transfer fails with: %v", err)
		}
		leader.SnapshotSent(member.ID(lost.self), false)
		testkit.Eventually(t, "another is installed", func() bool { _, there := back.get("k"); return there })
	})
}

// Over a slow link, the entries after a snapshot arrive long after the snapshot itself.
func TestEntriesAreKeptUntilTheReceiverOfASnapshotHasCaughtUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		held := heldTransfers{proceed: make(chan struct{})}
		board, leader, lost := fallBehind(t, held.attach)
		write := func() {
			for range 200 {
				leader.mustPut("k", "v")
				time.Sleep(5 * time.Millisecond)
			}
		}
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the transfer has begun", func() bool { return held.begun.Load() > 0 })
		write()
		board.drop(func(m *raftpb.Message) bool { return m.GetTo() == lost.self && m.GetType() == raftpb.MsgApp })
		close(held.proceed)
		testkit.Eventually(t, "the snapshot is installed", func() bool { _, there := back.get("k299"); return there })
		write()
		installed := back.Status().Applied
		released := func() bool { return testkit.Value(leader.log.FirstIndex())(t) > installed+1 }
		if released() {
			t.Error("the leader keeps no entries for the member")
		}
		board.drop(func(*raftpb.Message) bool { return false })
		testkit.Eventually(t, "the member has caught up, and its entries are released", func() bool {
			if back.Status().Applied != leader.Status().Applied {
				return false
			}
			leader.mustPut("k", "v") // The log is compacted after each batch.
			return released()
		})
		if n := held.begun.Load(); n != 1 {
			t.Errorf("the member needed %d snapshots", n)
		}
	})
}

// heldTransfers counts the snapshots that members send, and delays them until proceed is closed.
type heldTransfers struct {
	begun   atomic.Int64
	proceed chan struct{}
}

func (held *heldTransfers) attach(h *testMember) {
	send := h.sendSnapshot
	h.sendSnapshot = func(m *raftpb.Message, image *store.Copy) {
		held.begun.Add(1)
		go func() {
			<-held.proceed
			send(m, image)
		}()
	}
}

// Raft probes the receiver as soon as the transfer has ended, which can be before the acknowledgment.
func TestOneSnapshotSufficesIfItsAcknowledgmentIsLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		held := heldTransfers{proceed: make(chan struct{})}
		board, leader, lost := fallBehind(t, held.attach, func(h *testMember) { h.options.CatchupBytes = 16 << 10 })
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the transfer has begun", func() bool { return held.begun.Load() > 0 })
		for range minCatchup + 2 { // The leader compacts all that it may.
			leader.mustPut("k", string(make([]byte, 16<<10)))
		}
		board.drop(func(m *raftpb.Message) bool { return m.GetFrom() == lost.self && m.GetType() == raftpb.MsgAppResp })
		close(held.proceed)
		time.Sleep(5 * leader.options.Heartbeat)
		board.drop(func(*raftpb.Message) bool { return false })
		testkit.Must(t, back.Barrier(t.Context()))
		if n := held.begun.Load(); n != 1 {
			t.Errorf("the member needed %d snapshots", n)
		}
	})
}

// The receiver stays behind for longer than keepAfterSent, and for more writes than SendingBytes.
func TestEntriesAreKeptWhileTheReceiverMakesProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		held := heldTransfers{proceed: make(chan struct{})}
		board, leader, lost := fallBehind(t, held.attach, func(h *testMember) {
			h.options.Heartbeat, h.options.Election = 100*time.Millisecond, time.Second
			h.options.CatchupBytes = 1
			h.options.SendingBytes = func() int64 { return 30_000 }
		})
		board.connect(lost.self, lost.start(t).Replica)
		testkit.Eventually(t, "the transfer has begun", func() bool { return held.begun.Load() > 0 })
		acknowledged := leader.Status().Applied
		board.drop(func(m *raftpb.Message) bool { return m.GetFrom() == lost.self && m.GetType() == raftpb.MsgAppResp })
		close(held.proceed)
		for range 5 {
			for range 10 {
				leader.mustPut("k", string(make([]byte, 1000)))
			}
			leader.Deliver(&raftpb.Message{
				Type: raftpb.MsgAppResp.Enum(), From: &lost.self, To: &leader.deps.Member,
				Term: new(leader.Status().Term), Index: new(acknowledged),
			})
			time.Sleep(keepAfterSent / 3)
			if first := testkit.Value(leader.log.FirstIndex())(t); first > acknowledged+1 {
				t.Fatalf("the log starts at entry %d, but the receiver is at entry %d", first, acknowledged)
			}
			acknowledged = leader.Status().Applied
		}
		time.Sleep(keepAfterSent)
		leader.mustPut("k", "v")
		testkit.Eventually(t, "the entries of a silent receiver are released", func() bool {
			return testkit.Value(leader.log.FirstIndex())(t) > acknowledged-minCatchup
		})
	})
}

func TestTransferEndsWithItsLeadership(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var first atomic.Pointer[store.Copy]
		message := make(chan *raftpb.Message, 1)
		board, leader, lost := fallBehind(t, func(h *testMember) {
			send := h.sendSnapshot
			h.sendSnapshot = func(m *raftpb.Message, image *store.Copy) {
				if first.CompareAndSwap(nil, image) {
					message <- m
					return
				}
				send(m, image)
			}
		})
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		m := <-message
		defer first.Load().Close()
		body, sender := io.Pipe()
		received := make(chan error)
		go func() { received <- back.Receive(t.Context(), m, body) }()
		synctest.Wait()

		testkit.Must(t, leader.Transfer(t.Context(), member.ID(1+2+3-leader.deps.Member-lost.self)))
		time.Sleep(leader.options.Election)
		if _, ok := back.get("k299"); !ok {
			t.Error("the former leader's transfer blocks the new leader's")
		}
		if _, err := first.Load().WriteTo(io.Discard); !errors.Is(err, store.ErrCopyAborted) {
			t.Errorf("the former leader continues: %v", err)
		}
		testkit.Value(sender.Write([]byte{0}))(t) // etcd does continue.
		testkit.Must(t, sender.Close())
		if err := <-received; !errors.Is(err, errFormerLeader) {
			t.Errorf("the receiver continues: %v", err)
		}
	})
}

func TestIgnoredSnapshotIsRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, leader, lost := fallBehind(t)
		image := testkit.Value(leader.Copy(t.Context()))(t)
		defer image.Close()
		var b bytes.Buffer
		testkit.Value(image.WriteTo(&b))(t)
		m := &raftpb.Message{
			Type: raftpb.MsgSnap.Enum(), From: &leader.deps.Member, To: &lost.self, Term: new(leader.Status().Term),
			Snapshot: &raftpb.Snapshot{Metadata: snapshotMetadata(leader.View())},
		}
		m.Snapshot.Metadata.ConfState = &raftpb.ConfState{Voters: []uint64{leader.deps.Member}} // without the receiver
		testkit.Must(t, lost.start(t).Receive(t.Context(), m, &b))
		if left := testkit.Value(filepath.Glob(filepath.Join(lost.snapDir(), "*.snap.db")))(t); len(left) > 0 {
			t.Errorf("left behind: %v", left)
		}
	})
}

// The leader's log starts after the entry that the follower wants to compare.
func TestRestartOfAllMembersNeedsNoSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		held := heldTransfers{proceed: make(chan struct{})}
		close(held.proceed)
		board, homes, members := startCluster(t, 2, held.attach)
		leader, other := leaderOf(t, members)
		leader.mustPut("k", "v")
		testkit.Must(t, other.Barrier(t.Context()))
		members[0].flusher.requestSnapshot()
		for _, m := range members {
			m.close()
		}
		homes[1].options.Election = longElection
		for i, h := range homes {
			members[i] = h.start(t)
			board.connect(h.self, members[i].Replica)
		}
		members[0].mustPut("k", "w")
		if n := held.begun.Load(); n > 0 {
			t.Errorf("%d snapshots were sent", n)
		}
	})
}

// After a rollback, the entry that cannot be compared may differ from the leader's although its term is the same.
func TestUnverifiedFollowerThatIsBehindGetsASnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		held := heldTransfers{proceed: make(chan struct{})}
		close(held.proceed)
		board, homes, members := startCluster(t, 3, held.attach)
		leader, late := leaderOf(t, members)
		leader.mustPut("k", "v")
		testkit.Must(t, late.Barrier(t.Context()))
		applied := late.Status().Applied
		late.close()
		next := others(others(members, leader), late)[0]
		testkit.Must(t, leader.Transfer(t.Context(), member.ID(next.deps.Member)))
		next.mustPut("k", "w")
		testkit.Must(t, next.log.Compact(applied))
		before := held.begun.Load()
		back := homes[late.deps.Member-1].start(t)
		board.connect(back.deps.Member, back.Replica)
		testkit.Eventually(t, "the member has caught up", func() bool { return back.Status().Applied > applied })
		if held.begun.Load() == before {
			t.Error("the member kept data that was never compared")
		}
	})
}

func TestSendingBytesLimitTheEntriesForASnapshotOfAnySize(t *testing.T) {
	const limit = 1 << 20
	o := &outgoingSnapshot{}
	o.size.Store(8 << 30)
	if got := (&snapshots{}).maxKeptBytes(o); got != 2<<30 {
		t.Errorf("by default, %d bytes are kept", got)
	}
	if got := (&snapshots{maxBytes: func() int64 { return limit }}).maxKeptBytes(o); got != limit {
		t.Errorf("%d bytes are kept, want %d", got, limit)
	}
}

func TestSendingBytesLimitTheMemoryOfSmallEntries(t *testing.T) {
	const limit = 8 << 20
	s := &snapshots{maxBytes: func() int64 { return limit }, out: map[uint64]*outgoingSnapshot{2: {keepUntil: time.Now()}}}
	heap := func() int64 { return int64(testkit.LiveMemory().HeapAlloc) }
	var kept []*raftpb.Entry
	before := heap()
	for index := uint64(1); len(s.out) > 0; index++ {
		kept = append(kept, proto.CloneOf(&raftpb.Entry{Term: new(uint64(1)), Index: &index, Data: make([]byte, 32)}))
		s.entriesCommitted(kept[len(kept)-1:])
	}
	if used := heap() - before; used > limit*5/4 {
		t.Errorf("%d entries take %d bytes", len(kept), used)
	}
	runtime.KeepAlive(kept)
}

func TestAFewEntriesAreKeptRegardlessOfTheirSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3, func(h *testMember) { h.options.CatchupBytes = 1 })
		leader, _ := leaderOf(t, members)
		for range 3 * minCatchup {
			leader.mustPut("k", "v")
		}
		time.Sleep(leader.options.Heartbeat)
		synctest.Wait()
		first, last := testkit.Value(leader.log.FirstIndex())(t), testkit.Value(leader.log.LastIndex())(t)
		if kept := last + 1 - first; kept != minCatchup {
			t.Errorf("the log keeps %d entries", kept)
		}
	})
}

// A member without space for the database is not sent it over and over, because that would load the
// leader and the network.
func TestFailedSnapshotTransfersBackOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tries atomic.Int64
		var leader *runningMember
		var board *testNetwork
		var lost *testMember
		board, leader, lost = fallBehind(t, func(h *testMember) {
			h.sendSnapshot = func(m *raftpb.Message, image *store.Copy) {
				tries.Add(1)
				if err := image.Close(); err != nil {
					t.Error(err)
				}
				time.AfterFunc(10*time.Second, func() { leader.SnapshotSent(member.ID(m.GetTo()), false) })
			}
		})
		board.connect(lost.self, lost.start(t).Replica)
		time.Sleep(3 * time.Minute)
		if n := tries.Load(); n < 8 || n > 10 {
			t.Errorf("%d copies of 10 seconds in 3 minutes", n)
		}
	})
}

// stallingWriter is a writer that blocks until end is closed.
type stallingWriter struct{ began, end chan struct{} }

func (s stallingWriter) Write(b []byte) (int, error) {
	select {
	case <-s.began:
	default:
		close(s.began)
	}
	<-s.end
	return len(b), nil
}
