package apiclient

import (
	"bytes"
	"errors"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// The first page has firstPageKeys keys, because the size of the values is not known yet. No
	// page has more than pageKeys.
	firstPageKeys, pageKeys = 16, 1024
	// pageBytes is the target for the maximum size of a page.
	pageBytes = 4 << 20
)

// RangeFunc serves a range request from a cluster or from a backup.
type RangeFunc = func(*pb.RangeRequest) (*pb.RangeResponse, error)

// PrefixRange returns the range request for all keys with a prefix.
func PrefixRange(prefix string) *pb.RangeRequest {
	if prefix == "" {
		return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	}
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
}

// Pages iterates over the keys with a prefix in key order, one page at a time, at a single
// revision. If that revision is compacted during the iteration, Pages continues at the current
// revision.
func Pages(read RangeFunc, prefix string) iter.Seq2[*pb.RangeResponse, error] {
	return func(yield func(*pb.RangeResponse, error) bool) {
		r := PrefixRange(prefix)
		r.Limit = firstPageKeys
		for {
			page, err := read(r)
			switch {
			case errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted) && r.Revision > 0:
				r.Revision = 0
				continue
			case status.Code(err) == codes.ResourceExhausted && r.Limit > 1:
				r.Limit /= 2
				continue
			case err != nil:
				yield(nil, err)
				return
			}
			if !yield(page, nil) || !page.GetMore() || len(page.GetKvs()) == 0 {
				return
			}
			size := 1
			for _, kv := range page.Kvs {
				size += len(kv.GetKey()) + len(kv.GetValue())
			}
			r.Key = append(bytes.Clone(page.Kvs[len(page.Kvs)-1].GetKey()), 0)
			if r.Revision == 0 {
				r.Revision = page.GetHeader().GetRevision()
			}
			r.Limit = max(1, min(2*r.Limit, pageKeys, r.Limit*pageBytes/int64(size)))
		}
	}
}
