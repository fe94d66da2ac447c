package putback

import (
	"bytes"
	"errors"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// firstPageKeys are read at once before anything is known of their size, and pageKeys at most.
	firstPageKeys, pageKeys = 16, 1024
	// pageBytes is what a page should stay below.
	pageBytes = 4 << 20
)

// RangeFunc reads keys, of a cluster or of a backup.
type RangeFunc func(*pb.RangeRequest) (*pb.RangeResponse, error)

// rangeOf returns the request for the keys that begin with a prefix.
func rangeOf(prefix string) *pb.RangeRequest {
	if prefix == "" {
		return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	}
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
}

// Keys returns the keys with a prefix in order, page by page, of one revision if that is not compacted
// meanwhile.
func Keys(read RangeFunc, prefix string) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		r := rangeOf(prefix)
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
			size := 1
			for _, kv := range page.GetKvs() {
				if size += len(kv.GetKey()) + len(kv.GetValue()); !yield(kv, nil) {
					return
				}
			}
			if !page.GetMore() || len(page.GetKvs()) == 0 {
				return
			}
			r.Key = append(bytes.Clone(page.Kvs[len(page.Kvs)-1].GetKey()), 0)
			if r.Revision == 0 {
				r.Revision = page.GetHeader().GetRevision()
			}
			r.Limit = max(1, min(2*r.Limit, pageKeys, r.Limit*pageBytes/int64(size)))
		}
	}
}

// Pair is a key as it was and as it is; one of them is nil if it did not exist.
type Pair struct{ Then, Now *mvccpb.KeyValue }

// Changed reports whether the key exists as it did, with another value.
func (p Pair) Changed() bool {
	return p.Then != nil && p.Now != nil && !bytes.Equal(p.Then.GetValue(), p.Now.GetValue())
}

// Pairs returns every key with a prefix that existed or exists, in order.
func Pairs(then, now RangeFunc, prefix string) iter.Seq2[Pair, error] {
	return func(yield func(Pair, error) bool) {
		nextNow, stop := iter.Pull2(Keys(now, prefix))
		defer stop()
		young, err, _ := nextNow()
		// added passes on the keys that exist before one, or all that are left.
		added := func(before []byte) bool {
			for ; young != nil && (before == nil || bytes.Compare(young.GetKey(), before) < 0); young, err, _ = nextNow() {
				if !yield(Pair{Now: young}, nil) {
					return false
				}
			}
			if err != nil {
				yield(Pair{}, err)
			}
			return err == nil
		}
		for old, failed := range Keys(then, prefix) {
			if failed != nil {
				yield(Pair{}, failed)
				return
			}
			if !added(old.GetKey()) {
				return
			}
			pair := Pair{Then: old}
			if young != nil && bytes.Equal(young.GetKey(), old.GetKey()) {
				pair.Now = young
				young, err, _ = nextNow()
			}
			if !yield(pair, nil) {
				return
			}
		}
		added(nil)
	}
}
