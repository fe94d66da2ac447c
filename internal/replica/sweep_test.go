package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// In these tests, time does not advance while members work or wait for the disk, only while all
// goroutines are blocked.
const (
	sweepPiece = 10
	sweepPause = 10 * time.Millisecond
	sweepPuts  = 500
)

// compacting runs f with a member that has started to compact almost all of its history.
func compacting(t *testing.T, h *testMember, f func(t *testing.T, r *runningMember)) {
	compactingAfter(t, h, func() {}, f)
}

func compactingAfter(t *testing.T, h *testMember, before func(), f func(t *testing.T, r *runningMember)) {
	h.options.CompactionBatch, h.options.CompactionPause = sweepPiece, sweepPause
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		before()
		for range sweepPuts {
			r.mustPut("k", "v")
		}
		at := r.View().Keys.Revision()
		_, err := r.Propose(context.Background(), &state.Request{Compaction: &pb.CompactionRequest{Revision: at}}, nil)
		testkit.Must(t, err)
		f(t, r)
	})
}

func TestCompactionRunsInStepsWithPauses(t *testing.T) {
	compacting(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		const removals = sweepPuts - 1
		began, compacted := time.Now(), r.View().Keys.Compacted()
		for last := uint64(0); r.View().Swept < compacted; {
			before := time.Now()
			r.mustPut(fmt.Sprint("other", last), "v")
			if took := time.Since(before); took > 0 {
				t.Errorf("a put waited for %v", took)
			}
			if n := r.View().Counts().Removed; n > last {
				t.Errorf("%d records were removed while a put was made", n-last)
			}
			time.Sleep(sweepPause)
			synctest.Wait()
			now := r.View().Counts().Removed
			if now > last+sweepPiece {
				t.Errorf("%d records were removed in one pause, want at most %d", now-last, sweepPiece)
			}
			if last = now; time.Since(began) > 10*time.Second {
				t.Fatalf("after %v, %d records of %d are removed", time.Since(began), now, removals)
			}
		}
		if n := r.View().Counts().Removed; n != removals {
			t.Errorf("%d records were removed, want %d", n, removals)
		}
		// The hash comes first, with shorter pauses. Storing the last rows takes some more time.
		least := removals / sweepPiece * (sweepPause + sweepPause/minPauseDivisor)
		if took := time.Since(began); took < least || took > least+500*time.Millisecond {
			t.Errorf("it took %v, want %v and a little", took, least)
		}
	})
}

// compactingHeld is like compacting, but the hash blocks in its first read until on is closed.
// reads gets a token for each later read.
func compactingHeld(t *testing.T, f func(t *testing.T, r *runningMember, reads, on chan struct{})) {
	h := newTestMember(t)
	var reads, on chan struct{} // These must be created inside the bubble.
	compactingAfter(t, h, func() {
		reads, on = make(chan struct{}, 1000), make(chan struct{})
		h.onRead = func() { reads <- struct{}{}; <-on }
	}, func(t *testing.T, r *runningMember) {
		<-reads
		f(t, r, reads, on)
	})
}

// A hash reads all data, which takes time. Only the removals wait for it.
func TestWritesContinueDuringCompactionHash(t *testing.T) {
	compactingHeld(t, func(t *testing.T, r *runningMember, reads, on chan struct{}) {
		for i := range 100 {
			before := time.Now()
			r.mustPut(fmt.Sprint("other", i), "v")
			if took := time.Since(before); took > 0 {
				t.Errorf("a put waited for %v", took)
			}
			time.Sleep(sweepPause)
		}
		if n := r.View().Counts().Removed; n > 0 || len(reads) > 0 {
			t.Errorf("%d records are removed before the hash is taken; %d more reads", n, len(reads))
		}
		at := r.View().Keys.Compacted()
		close(on)
		for began := time.Now(); r.View().Swept < at && time.Since(began) < time.Minute; {
			time.Sleep(sweepPause)
		}
		if r.View().Swept < at {
			t.Error("what was compacted is not removed")
		}
		if hashes := r.View().Keys.CompactionHashes(); len(hashes) != 1 || hashes[0].Revision != at {
			t.Errorf("the hashes are %v, want one at %d", hashes, at)
		}
	})
}

func TestPhysicalCompactionDoesNotForceEarlyCommitOfPuts(t *testing.T) {
	compactingHeld(t, func(t *testing.T, r *runningMember, _, on chan struct{}) {
		again := &state.Request{Compaction: &pb.CompactionRequest{Revision: r.View().Keys.Compacted(), Physical: true}}
		answered := make(chan struct{})
		go func() {
			defer close(answered)
			_, _ = r.Propose(context.Background(), again, nil) // rejected, but only after the removals are done
		}()
		synctest.Wait()
		before := r.flusher.revision.Load()
		r.mustPut("other", "v")
		synctest.Wait()
		if now := r.flusher.revision.Load(); now > before {
			t.Errorf("a put was committed at once: the store went from revision %d to %d", before, now)
		}
		select {
		case <-answered:
			t.Error("completed before the removals are done")
		default:
		}
		close(on)
		<-answered
	})
}

// A new compaction makes the running hash of an earlier one useless. The hash is stopped, and all
// compacted rows are removed.
func TestLaterCompactionDiscardsRunningHash(t *testing.T) {
	compactingHeld(t, func(t *testing.T, r *runningMember, reads, on chan struct{}) {
		r.mustPut("k", "v")
		at := r.View().Keys.Revision()
		_, err := r.Propose(context.Background(), &state.Request{Compaction: &pb.CompactionRequest{Revision: at}}, nil)
		testkit.Must(t, err)
		time.Sleep(2 * sweepPause)
		close(on)
		for began := time.Now(); r.View().Swept < at && time.Since(began) < time.Minute; {
			time.Sleep(sweepPause)
		}
		if n := r.View().Counts().Removed; r.View().Swept < at || n != sweepPuts {
			t.Errorf("%d records are removed, want %d", n, sweepPuts)
		}
		if hashes := r.View().Keys.CompactionHashes(); len(hashes) > 0 {
			t.Errorf("the hashes are %v: rows of the second were gone", hashes)
		}
		if len(reads) > 0 {
			t.Errorf("the obsolete hash took %d more steps", len(reads))
		}
	})
}

func TestOnlySlowerSettingsThrottleTheHash(t *testing.T) {
	const batch, pause, ms = defaultCompactionBatch, defaultCompactionPause, time.Millisecond
	for _, c := range []struct {
		batch               int
		pause, worked, want time.Duration
	}{
		{batch, pause, ms, 0},
		{batch, pause, 3 * ms, 3 * ms},
		{batch, pause, time.Second, pause},
		{10 * batch, ms, 3 * ms, ms},
		{batch / 10, pause, 0, ms},
		{batch, 100 * ms, ms, 10 * ms},
		{10 * batch, 100 * ms, 5 * ms, 20 * ms},
	} {
		if got := newBackgroundHasher(c.batch, c.pause).pauseAfter(c.worked); got != c.want {
			t.Errorf("%+v: the pause is %v", c, got)
		}
	}
}

// The rows that a compaction batch removes are scattered across the file. The next batch waits
// until the previous one is on disk, which bounds the size of a commit. Writes continue.
func TestCompactionStepWaitsForCommitOfPreviousStep(t *testing.T) {
	h := newTestMember(t)
	hold, held := make(chan chan struct{}, 1), false
	h.store.OnCommit = func(store.CommitTimes) {
		select {
		case on := <-hold:
			held = true
			<-on
		default:
		}
	}
	compacting(t, h, func(t *testing.T, r *runningMember) {
		for r.View().Counts().Removed == 0 {
			time.Sleep(sweepPause)
			synctest.Wait()
		}
		on := make(chan struct{})
		hold <- on
		time.Sleep(2 * sweepPause)
		synctest.Wait()
		before := r.View().Counts().Removed
		time.Sleep(10 * time.Second)
		r.mustPut("meanwhile", "v")
		synctest.Wait()
		if now := r.View().Counts().Removed; !held || now != before {
			t.Errorf("the store was blocked: %t; meanwhile %d records were removed", held, now-before)
		}
		close(on)
		compacted := r.View().Keys.Compacted()
		for began := time.Now(); r.View().Swept < compacted && time.Since(began) < time.Minute; {
			time.Sleep(sweepPause)
		}
		if r.View().Swept < compacted {
			t.Error("the removal does not resume with the store")
		}
	})
}

// The writes arrive faster than one CompactionBatch per pause.
func TestRemovalsKeepUpWithWrites(t *testing.T) {
	compacting(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		for round := range 30 {
			for range 20 {
				for range 3 * sweepPiece {
					r.mustPut("k", "v")
				}
				time.Sleep(sweepPause)
			}
			at := r.View().Keys.Revision()
			_, err := r.Propose(context.Background(), &state.Request{Compaction: &pb.CompactionRequest{Revision: at}}, nil)
			testkit.Must(t, err)
			c := r.View().Counts()
			if left := c.Puts - c.Removed; round > 10 && left > 3*20*3*sweepPiece {
				t.Fatalf("%d records are left of %d", left, c.Puts)
			}
		}
	})
}

func TestPauseBetweenCompactionStepsIsProportionalAndBounded(t *testing.T) {
	const ms = time.Millisecond
	a := &applier{environment: &environment{options: Options{CompactionBatch: 1000, CompactionPause: 10 * ms}}}
	for step, want := range map[removalStep]time.Duration{
		{rows: 1000}:                    10 * ms,
		{rows: 1000, took: 5 * ms}:      20 * ms,
		{rows: 1000, took: time.Second}: 30 * ms,
		{rows: 4000, took: time.Second}: 30 * ms,
		{rows: 100}:                     ms,
		{rows: 100, took: time.Second}:  3 * ms,
	} {
		if got := a.pauseAfter(step); got != want {
			t.Errorf("after %+v it pauses for %v, want %v", step, got, want)
		}
	}
}

func TestStepIsSizedByThePreviousOne(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		step        removalStep
		emptyCommit time.Duration
		want        int
	}{
		"too large":     {removalStep{rows: 400, took: 40 * ms, rewritten: 4 * stepCommitBytes}, ms, 100},
		"far too large": {removalStep{rows: 40, took: time.Second, rewritten: 100 * stepCommitBytes}, ms, minStepRows},
		"small":         {removalStep{rows: 400, took: 40 * ms, rewritten: 4096}, ms, 800},
		"slow syncs":    {removalStep{rows: 400, took: 80 * ms, rewritten: 4 * stepCommitBytes}, 20 * ms, 800},
		"last":          {removalStep{rows: 400, isLast: true}, ms, firstStepRows},
	} {
		if got := c.step.nextRows(c.emptyCommit); got != c.want {
			t.Errorf("%s: %d rows, want %d", name, got, c.want)
		}
	}
}

func TestBatchLimitOnlyBoundsAStep(t *testing.T) {
	for _, c := range []struct {
		batch          int
		pause          time.Duration
		stepRows, want int
	}{
		{defaultCompactionBatch, defaultCompactionPause, 100, 100},
		{defaultCompactionBatch + 1, defaultCompactionPause, 100, 100},
		{defaultCompactionBatch, time.Second, 100, 100},
		{10, defaultCompactionPause, 100, 10},
		{10_000, defaultCompactionPause, 20_000, 10_000},
	} {
		o := Options{CompactionBatch: c.batch, CompactionPause: c.pause}
		a := &applier{environment: &environment{options: o}, sweepState: sweepState{stepRows: c.stepRows}}
		if _, rows := a.nextStepSize(state.Counts{}); rows != c.want {
			t.Errorf("%+v: a step removes %d rows", c, rows)
		}
	}
}

// removalSteps writes the keys once, overwrites every nth of them, and compacts. It returns the steps of the removal.
func removalSteps(t *testing.T, keys, nth, valueBytes int) (steps []removalStep) {
	h := newTestMember(t)
	var onCommit atomic.Pointer[func()]
	h.store.OnCommit = func(store.CommitTimes) {
		if f := onCommit.Load(); f != nil {
			(*f)()
		}
	}
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		value := strings.Repeat("v", valueBytes)
		var puts sync.WaitGroup
		for i := range keys {
			puts.Go(func() { r.mustPut(fmt.Sprint("k", i), value) })
			if i%nth == nth-1 {
				puts.Wait()
			}
		}
		for i := 0; i < keys; i += nth {
			r.mustPut(fmt.Sprint("k", i), "")
		}
		time.Sleep(2 * r.options.MaxFlushDelay)
		removed, rewritten := uint64(0), r.deps.Store.RewrittenBytes()
		onCommit.Store(new(func() {
			nowRemoved, nowRewritten := r.View().Counts().Removed, r.deps.Store.RewrittenBytes()
			if nowRemoved > removed {
				steps = append(steps, removalStep{rows: int(nowRemoved - removed), rewritten: nowRewritten - rewritten})
			}
			removed, rewritten = nowRemoved, nowRewritten
		}))
		compaction := &pb.CompactionRequest{Revision: r.View().Keys.Revision(), Physical: true}
		testkit.Value(r.Propose(t.Context(), &state.Request{Compaction: compaction}, nil))(t)
	})
	return steps
}

// A sync of the WAL waits for everything that a commit has written.
func TestRemovalOfScatteredLargeRowsIsSplit(t *testing.T) {
	steps := removalSteps(t, 2400, 4, 15_000)
	if len(steps) < 4 {
		t.Fatalf("the steps are %+v", steps)
	}
	for _, step := range steps[1:] { // Nothing is known before the first step.
		if step.rewritten > 2*stepCommitBytes {
			t.Errorf("a step has rewritten %d bytes for %d rows", step.rewritten, step.rows)
		}
	}
}

func TestRemovalOfAdjacentRowsReachesWholeBatches(t *testing.T) {
	steps := removalSteps(t, 2000, 1, 10)
	if !slices.ContainsFunc(steps, func(s removalStep) bool { return s.rows == defaultCompactionBatch }) {
		t.Errorf("the steps are %+v", steps)
	}
}

func TestBulkDeletionBlocksNoPutAndSettlesInBackground(t *testing.T) {
	h := newTestMember(t)
	h.options.PendingBytes, h.options.FlushBytes = 32<<10, 16<<10
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 1000)
		for i := range 2000 {
			r.putWith(fmt.Sprint("k", i), 7)
		}
		testkit.Must(t, r.flusher.runAfterFlush(t.Context(), func(context.Context) error { return nil }))
		resume := make(chan struct{})
		r.flusher.afterFlush(func(error) { <-resume })
		synctest.Wait()
		_, err := r.Propose(t.Context(), &state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}}, nil)
		testkit.Must(t, err)
		r.mustPut("k0", "while the flusher stands still")
		if !r.View().Keys.Unsettled() {
			t.Error("the deletion is settled before its rows are stored")
		}
		close(resume)
		testkit.Eventually(t, "the deletion is settled", func() bool { return !r.View().Keys.Unsettled() })
		for key := range r.View().Leases.Attached(7) {
			t.Fatalf("%s is still attached", key.Name())
		}
	})
}

// The reply to a large deletion pins the previous values until its caller has read or abandoned them.
func TestCanceledProposalDoesNotBlockCompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 1, defaultTimeouts)
		r, _ := leaderOf(t, c.members)
		var puts sync.WaitGroup
		for i := range 1100 {
			puts.Go(func() { r.mustPut(fmt.Sprint("k", i), "v") })
		}
		puts.Wait()
		testkit.Must(t, r.Change(t.Context(), member.Change{ // With a learner, the applier has its own goroutine.
			Type: raftpb.ConfChangeAddLearnerNode, ID: 2,
			Member: member.Member{ID: 2, PeerURLs: []string{"http://127.0.0.1:9"}, Learner: true},
		}))
		c.applier[1].Store(true)
		time.AfterFunc(time.Second, func() { c.applier[1].Store(false) })
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		deletion := &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true}
		if reply, err := r.Propose(ctx, &state.Request{DeleteRange: deletion}, nil); err == nil {
			reply.(*state.DeleteReply).Abandon()
		}
		revision := r.mustPut("x", "v")
		testkit.Value(r.Propose(t.Context(), &state.Request{Compaction: &pb.CompactionRequest{Revision: revision}}, nil))(t)
		testkit.Eventually(t, "the compaction completes", func() bool { return r.View().Swept == revision })
	})
}

func TestWaitForPhysicalCompactionCanBeCanceled(t *testing.T) {
	h := newTestMember(t)
	h.options.CompactionPause = time.Hour // The removals do not start during the test.
	r := h.start(t)
	r.mustPut("a", "1")
	r.mustPut("a", "2")
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	done := make(chan error, 1)
	go func() {
		_, err := r.Propose(ctx, &state.Request{Compaction: &pb.CompactionRequest{Revision: 3, Physical: true}}, nil)
		done <- err
	}()
	select {
	case err := <-done:
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("returned %v", err)
		}
	case <-time.After(time.Minute):
		t.Fatal("the call does not return before the removals finish")
	}
	r.mustPut("a", "3") // The member continues to work.
}
