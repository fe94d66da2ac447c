package kvhash

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestHashedRevisionIsInferredIfTheResponseOmitsIt(t *testing.T) {
	for _, tc := range []struct{ reported, requested, want int64 }{{5, 7, 5}, {0, 7, 7}, {0, 0, 9}} {
		r := &pb.HashKVResponse{Hash: 1, CompactRevision: 2, HashRevision: tc.reported}
		if got, want := FromResponse(r, 9, tc.requested), (Hash{Hash: 1, Revision: 9, Compacted: 2, At: tc.want}); got != want {
			t.Errorf("%+v: got %+v, want %+v", tc, got, want)
		}
	}
}

func TestOnlyHashesOfTheSameRevisionsAreComparable(t *testing.T) {
	own := Hash{Compacted: -1, At: 5}
	for other, want := range map[Hash]bool{{Compacted: 0, At: 5}: true, {Compacted: 1, At: 5}: false, {Compacted: -1, At: 6}: false} {
		if got := own.Comparable(other); got != want {
			t.Errorf("%+v: got %t, want %t", other, got, want)
		}
	}
}

func TestOnlyACompactedEmptyKeyspaceIsUnreliableOnEtcd(t *testing.T) {
	compacted, uncompacted := Hash{Compacted: 1}, Hash{Compacted: -1}
	if !compacted.IsUnreliableOnEtcd(true) || compacted.IsUnreliableOnEtcd(false) || uncompacted.IsUnreliableOnEtcd(true) {
		t.Error("want true only for an empty keyspace that has been compacted")
	}
}
