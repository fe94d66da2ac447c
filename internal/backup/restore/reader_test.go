package restore_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

// The reader moves backward and forward in time, and across compactions.
func TestReaderServesEveryPointInTimeFromOneDatabase(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(testkit.Seed(t), 1))
		dir, n := t.TempDir(), backuptest.NewDataDir(t).Start(t)
		o := shiptest.FastOptions()
		o.SnapshotBytes = 1 << 30
		stop := shiptest.Send(n, dir, o)
		all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
		type truth struct {
			keys      *pb.RangeResponse
			compacted int64
		}
		had := map[backup.PointInTime]truth{}
		generation := backuptest.History(t, dir).Generations[0].Name
		n.Do(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 1000}})
		for i := range 120 {
			key := fmt.Sprint("key-", random.IntN(6))
			switch {
			case i%25 == 24:
				n.Do(&state.Request{Compaction: &pb.CompactionRequest{Revision: n.View().Keys.Revision()}})
			case i == 60:
				n.Do(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}})
			case i%4 == 3:
				n.Do(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}})
			default:
				n.Put(key, fmt.Sprint(i))
			}
			view := n.View()
			keys := rangeOf(t, view, all)
			had[backup.PointInTime{Generation: generation, Index: view.Applied}] = truth{keys, view.Keys.Compacted()}
		}
		stop()
		scratch, fetched := t.TempDir(), 0
		r := restore.NewReader(backuptest.History(t, dir), scratch)
		defer r.Close()
		fetching := watchFetches(r)
		for goal, want := range had { // in any order
			for _, goal := range []backup.PointInTime{{Revision: want.keys.Header.Revision}, goal} {
				d, err := r.At(t.Context(), goal)
				testkit.Must(t, err)
				if fetching() {
					fetched++
				}
				if got, err := d.Range(all); err != nil || !proto.Equal(got, want.keys) {
					t.Fatalf("%v: %v, %v; want %v", goal, got, err, want.keys)
				}
				if _, err := d.Range(&pb.RangeRequest{Key: []byte("a"), Revision: d.Revision + 1}); !errors.Is(err, mvcc.ErrFuture) {
					t.Errorf("%v: a later revision: %v", goal, err)
				}
				if ttl, ok := d.LeaseTTL(7); !ok || ttl != 1000 {
					t.Errorf("%v: the lease has %d s, %t", goal, ttl, ok)
				}
				_, err = d.Range(&pb.RangeRequest{Key: []byte("a"), Revision: 1})
				if goal.Index != 0 && (d.At != goal || errors.Is(err, mvcc.ErrCompacted) != (want.compacted > 1)) {
					t.Errorf("%v: it is %v, and revision 1: %v; compacted at %d", goal, d.At, err, want.compacted)
				}
			}
		}
		if left, err := os.ReadDir(scratch); fetched != 1 || len(left) > 0 || err != nil {
			t.Errorf("%d databases were made, and %v have a name, %v", fetched, left, err)
		}
	})
}

func TestReaderReplaysSegmentsIfTheyAreSmallerThanANewerSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), backuptest.NewDataDir(t).Start(t)
		stop := shiptest.Send(n, dir, shiptest.FastOptions())
		backuptest.Eventually(t, "there are snapshots", func() bool {
			n.Put("key", fmt.Sprint(n.View().Keys.Revision()+1))
			return backuptest.CountSnapshots(dir) > 2
		})
		stop()
		for size, reused := range map[int64]bool{1 << 30: true, 0: false} {
			there := backuptest.History(t, dir)
			r := restore.NewReader(there, t.TempDir())
			defer r.Close()
			g := &there.Generations[0]
			testkit.Value(r.At(t.Context(), backup.PointInTime{Generation: g.Name, Index: g.Snapshots[0].Last}))(t)
			fetching := watchFetches(r)
			g.Snapshots[len(g.Snapshots)-1].Size = size // Fake the size in the listing.
			d := testkit.Value(r.At(t.Context(), backup.PointInTime{}))(t)
			kept := !fetching()
			got, err := d.Range(&pb.RangeRequest{Key: []byte("key")})
			if err != nil || string(got.Kvs[0].Value) != fmt.Sprint(n.View().Keys.Revision()) || kept != reused {
				t.Errorf("a snapshot of %d bytes: %v, %v; the database was kept: %t", size, got, err, kept)
			}
		}
	})
}

func TestInsufficientSpaceIsDetectedBeforeTheDownload(t *testing.T) {
	p := backuptest.NewBuilder(t)
	p.AddObject(backup.Object{Generation: "000001-00000000", Kind: backup.KindSnapshot, First: 10, Last: 10, Time: backuptest.Minute(0)}, backup.Header{StateOptions: &backup.StateOptions{}, Bytes: 1 << 60})
	plan, err := p.Plan(backup.PointInTime{})
	testkit.Must(t, err)
	dir := t.TempDir()
	_, err = plan.Rebuild(t.Context(), dir+"/db", nil)
	if short, is := errors.AsType[*restore.NoSpaceError](err); !is || short.Needed != 1<<60 {
		t.Errorf("%v, want a NoSpaceError", err)
	}
	if short, is := errors.AsType[*restore.NoSpaceError](plan.CheckSpace(t.Context(), dir, 2)); !is || short.Needed != 1<<61 {
		t.Errorf("%v, want a NoSpaceError for two", short)
	}
	if left, _ := os.ReadDir(dir); len(left) > 0 {
		t.Errorf("it has written %v", left)
	}
}

// watchFetches returns a function that reports whether the reader has downloaded a snapshot since the last call.
func watchFetches(r *restore.Reader) func() bool {
	fetched := false
	r.Progress = func(step string, _, _ int64) { fetched = fetched || step == "fetching the snapshot" }
	return func() bool {
		defer func() { fetched = false }()
		return fetched
	}
}

// rangeOf returns the member's response to a range request.
func rangeOf(t *testing.T, view *state.View, r *pb.RangeRequest) *pb.RangeResponse {
	reply := testkit.Value(view.Range(r))(t)
	response := &pb.RangeResponse{
		Header: &pb.ResponseHeader{ClusterId: uint64(backuptest.ClusterID), Revision: view.Keys.Revision(), RaftTerm: view.Term},
		More:   reply.More, Count: reply.Count,
	}
	for _, encoded := range reply.KVs {
		kv := &mvccpb.KeyValue{}
		testkit.Must(t, proto.Unmarshal(encoded, kv))
		response.Kvs = append(response.Kvs, kv)
	}
	return response
}
