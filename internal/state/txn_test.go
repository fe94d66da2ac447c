package state

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/mvcc"
)

// A compaction may remove the key that a comparison reads. The wrong branch is then chosen, and its
// error must not reach the caller.
func TestOutdatedViewHidesErrorOfWrongBranch(t *testing.T) {
	c := newSession(t)
	key := []byte("k")
	c.apply(&Request{Put: &pb.PutRequest{Key: key}})
	outdated := c.machine.View()
	c.apply(&Request{DeleteRange: &pb.DeleteRangeRequest{Key: key}})
	c.apply(&Request{Put: &pb.PutRequest{Key: []byte("other")}})
	c.apply(&Request{Compaction: &pb.CompactionRequest{Revision: c.machine.Revision()}})
	c.flush()
	get := func(rev int64) []*pb.RequestOp {
		return []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, Revision: rev}}}}
	}
	_, err := outdated.ReadTxn(&pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}},
		Success: get(0),
		Failure: get(1000),
	})
	if !errors.Is(err, mvcc.ErrViewTooOld) {
		t.Errorf("%v, want ErrViewTooOld", err)
	}
}
