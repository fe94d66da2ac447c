package ship

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// change makes a random change.
func change(n *node, random *rand.Rand) {
	key := fmt.Sprintf("key-%d", random.IntN(40))
	view := n.View()
	switch random.IntN(12) {
	case 0:
		n.Do(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte("key-2")}})
	case 1:
		n.Do(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{TTL: 1000, ID: 1 + random.Int64N(1<<40)}})
	case 2:
		for _, l := range view.Leases.All() {
			n.Do(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(l.ID)}})
			break
		}
	case 3:
		if rev := view.Keys.Revision() - random.Int64N(20); rev > view.Keys.Compacted() && rev > 1 {
			n.Do(&state.Request{Compaction: &pb.CompactionRequest{Revision: rev}})
		}
	case 4:
		put := func(value string) *pb.RequestOp {
			return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}}
		}
		n.Do(&state.Request{Txn: &pb.TxnRequest{Success: []*pb.RequestOp{put("by a transaction")}}})
	default:
		n.Put(key, fmt.Sprintf("%d", random.Uint64()))
	}
}

// TestEveryRevisionIsRestoredExactly checks the package's main guarantee: a restore of any revision
// has the hash that the member reported at that revision. The member and its sender restart several
// times during the test.
func TestEveryRevisionIsRestoredExactly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(testkit.Seed(t), 1))
		h, dir := newDataDir(t), t.TempDir()
		hashes := map[int64]backup.KeysHash{}
		leases := map[int64]int{}
		first := int64(0)
		for range 3 {
			n := h.start(t)
			o := fastOptions()
			o.MergeFrom, o.MergeInterval = 3, 30*time.Millisecond
			stop := n.send(dir, o)
			if first == 0 {
				first = n.View().Keys.Revision()
			}
			for range 300 {
				before := n.View().Keys.Revision()
				change(n, random)
				if view := n.View(); view.Keys.Revision() > before {
					n.Persist() // The hash covers only flushed data.
					hashes[view.Keys.Revision()] = backuptest.HashOf(t, view.Keys)
					leases[view.Keys.Revision()] = view.Leases.Len()
				}
			}
			stop()
			n.Stop()
		}
		history := backuptest.History(t, dir)
		if len(history.Generations) != 1 {
			t.Errorf("%d generations: the second start did not go on with the first", len(history.Generations))
		}
		g := history.Generations[0]
		t.Logf("%d snapshots, %d segments, %d revisions", len(g.Snapshots), len(g.Segments), len(hashes))
		if len(g.Snapshots) < 2 || len(g.Segments) < 10 {
			t.Errorf("%d snapshots and %d segments: too few to show anything", len(g.Snapshots), len(g.Segments))
		}
		tried := 0
		for rev, want := range hashes { // in random order
			if rev <= first {
				continue
			}
			_, view := backuptest.Rebuild(t, history, backup.PointInTime{Revision: rev})
			if got := backuptest.HashOf(t, view.Keys); got != want || view.Leases.Len() != leases[rev] {
				t.Fatalf("revision %d: %+v with %d leases, the member had %+v and %d", rev, got, view.Leases.Len(), want, leases[rev])
			}
			if tried++; tried == 40 {
				break
			}
		}
		made, view := backuptest.Rebuild(t, history, backup.PointInTime{})
		var newest int64
		for rev := range hashes {
			newest = max(newest, rev)
		}
		if got := backuptest.HashOf(t, view.Keys); made.Revision != newest || got.Hash != hashes[newest].Hash && got.Compacted == hashes[newest].Compacted {
			t.Errorf("the newest point in time is of revision %d, want %d", made.Revision, newest)
		}
		again, _ := backuptest.Rebuild(t, history, made.At)
		if again.At != made.At {
			t.Errorf("the point in time %v gives %v", made.At, again.At)
		}
	})
}
