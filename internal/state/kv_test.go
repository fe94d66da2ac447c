package state

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestFirstKey(t *testing.T) {
	key := []byte("k")
	for want, requests := range map[string][]*Request{
		"k": {
			{Put: &pb.PutRequest{Key: key}},
			{DeleteRange: &pb.DeleteRangeRequest{Key: key, RangeEnd: []byte("z")}},
			{Txn: &pb.TxnRequest{Compare: []*pb.Compare{{Key: key}, {Key: []byte("other")}}}},
		},
		"": {{}, {Txn: &pb.TxnRequest{}}, {Compaction: &pb.CompactionRequest{}}},
	} {
		for _, r := range requests {
			if got := FirstKey(r); string(got) != want {
				t.Errorf("%v: %q instead of %q", r, got, want)
			}
		}
	}
}
