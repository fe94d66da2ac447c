package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/browse"
)

const (
	// The first page is small, because the size of the values is not known yet.
	firstPageKeys, maxPageKeys = 16, 1024
	pageBytes                  = 2 << 20         // the target for the size of a page
	windowKeys                 = 8 * maxPageKeys // a window with more keys is split
)

// compactedError matches both browse.ErrCompacted and etcd's error.
type compactedError struct{ revision int64 }

func (e compactedError) Error() string {
	return fmt.Sprintf("revision %d was compacted, so its keys can no longer be read", e.revision)
}

func (compactedError) Unwrap() []error { return []error{browse.ErrCompacted, rpctypes.ErrCompacted} }

// RangeFunc serves a range request from a cluster or from a backup.
type RangeFunc = func(*pb.RangeRequest) (*pb.RangeResponse, error)

// Pages reads the keys of a query in key order, one page at a time. If the query has no revision,
// it stays at the revision of the first page. That page's Count is the number of all keys.
//
// etcd counts all keys in the range of a request, regardless of its limit. Requesting the rest of the
// interval for every page would therefore take quadratic time. Pages instead divides the interval into
// consecutive windows, and splits a window whenever a response shows that it has many pages left.
func Pages(read RangeFunc, query browse.Query) iter.Seq2[*pb.RangeResponse, error] {
	return func(yield func(*pb.RangeResponse, error) bool) {
		q := query
		ends := []string{q.To} // the ends of the remaining windows, nearest last
		limit := int64(firstPageKeys)
		for len(ends) > 0 {
			q.To = ends[len(ends)-1]
			page, err := readPage(read, q, &limit)
			if !yield(page, err) || err != nil {
				return
			}
			q.Revision = cmp.Or(q.Revision, page.Header.GetRevision())
			if !page.More || len(page.Kvs) == 0 {
				q.From = q.To
				ends = ends[:len(ends)-1]
				continue
			}
			first := string(page.Kvs[0].Key)
			last := string(page.Kvs[len(page.Kvs)-1].Key)
			q.From = browse.After(last)
			if page.Count > windowKeys {
				ends = append(ends, split(first, last, q.To)...)
			}
		}
	}
}

// readPage reads up to limit keys, and adjusts limit to the size of the values.
func readPage(read RangeFunc, q browse.Query, limit *int64) (*pb.RangeResponse, error) {
	key, end := q.Range()
	for {
		page, err := read(&pb.RangeRequest{Key: key, RangeEnd: end, Revision: q.Revision, Limit: *limit, KeysOnly: q.KeysOnly})
		switch {
		case needsFewerKeys(err) && *limit > 1:
			*limit = max(1, *limit/4)
			continue
		case err != nil:
			return nil, err
		}
		size := 0
		for _, kv := range page.Kvs {
			size += len(kv.Key) + len(kv.Value)
		}
		if size > 0 {
			*limit = max(1, min(*limit*2, maxPageKeys, int64(len(page.Kvs))*pageBytes/int64(size)))
		}
		return page, nil
	}
}

// CurrentPages is like Pages for the current keys with a prefix, but survives a compaction of its
// revision: it then continues at the latest revision.
func CurrentPages(read RangeFunc, prefix string) iter.Seq2[*pb.RangeResponse, error] {
	return func(yield func(*pb.RangeResponse, error) bool) {
		var resumedAt int64
		readOrResume := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
			r.Revision = max(r.Revision, resumedAt)
			page, err := read(r)
			if errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted) && r.Revision > 0 {
				r.Revision = 0
				page, err = read(r)
				resumedAt = page.GetHeader().GetRevision()
			}
			return page, err
		}
		Pages(readOrResume, browse.Query{Interval: browse.Prefix(prefix)})(yield)
	}
}

// Current yields the keys of CurrentPages one by one.
func Current(read RangeFunc, prefix string) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		for page, err := range CurrentPages(read, prefix) {
			if err != nil {
				yield(nil, err)
				return
			}
			for _, kv := range page.Kvs {
				if !yield(kv, nil) {
					return
				}
			}
		}
	}
}

// pageOptions converts a request from Pages for etcd's client.
func pageOptions(r *pb.RangeRequest) []clientv3.OpOption {
	options := []clientv3.OpOption{clientv3.WithRange(string(r.RangeEnd)), clientv3.WithRev(r.Revision), clientv3.WithLimit(r.Limit)}
	if r.KeysOnly {
		options = append(options, clientv3.WithKeysOnly())
	}
	return options
}

// split divides the rest of a window, from the last key of a page to the window's end, and returns
// the boundaries in descending order. The keys in that range are unknown, so split derives the
// boundaries from prefixes of the last key. At the first byte position that can vary within the
// window, it adds 1, 2, 4 and so on to the byte, which gives windows of doubling width. It then
// adds one boundary for each later position, up to the first at which the page's first and last
// keys differ. The new windows do not overlap, so a key is counted once for each level of
// splitting.
func split(first, last, end string) (ends []string) {
	for i := 0; i < len(last) && i <= len(first) && first[:i] == last[:i]; i++ {
		widest := len(ends) == 0
		for step := 128; step > 0; step /= 2 {
			if int(last[i])+step > 0xff || step > 1 && !widest {
				continue
			}
			boundary := string(append([]byte(last[:i]), last[i]+byte(step)))
			if end == "" || boundary < end {
				ends = append(ends, boundary)
			}
		}
	}
	return ends
}

// Scan implements browse.Source.
func (c Cluster) Scan(ctx context.Context, q browse.Query, visit func(*mvccpb.KeyValue) bool) (int64, error) {
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		page, err := c.get(ctx, string(r.Key), pageOptions(r)...)
		if errors.Is(err, rpctypes.ErrCompacted) {
			return nil, compactedError{r.Revision}
		}
		return (*pb.RangeResponse)(page), err
	}
	revision := q.Revision
	var done, total int64
	for page, err := range Pages(read, q) {
		if err != nil {
			return 0, err
		}
		revision = cmp.Or(revision, page.Header.GetRevision())
		for _, kv := range page.Kvs {
			if !visit(kv) {
				return revision, nil
			}
		}
		done += int64(len(page.Kvs))
		total = max(total, page.Count)
		c.report("reading", done, total)
	}
	return revision, nil
}

// Sizes implements browse.Source. The API does not report sizes, so Sizes reads the values.
func (c Cluster) Sizes(ctx context.Context, part browse.Interval, visit func(key string, bytes int) bool) error {
	_, err := c.Scan(ctx, browse.Query{Interval: part}, func(kv *mvccpb.KeyValue) bool {
		return visit(string(kv.Key), browse.SizeOf(kv))
	})
	return err
}

// Find visits the keys in parts that match a search, at one revision. It stops at the first error
// from visit.
func (c Cluster) Find(ctx context.Context, parts []browse.Interval, q browse.SearchRequest, visit func(key string) error) error {
	pattern, err := q.Compile()
	if err != nil {
		return err
	}
	var failure error
	_, err = browse.ScanParts(ctx, c, parts, browse.Query{Revision: q.Revision, KeysOnly: !q.Values}, func(kv *mvccpb.KeyValue) bool {
		subject := kv.Key
		if q.Values {
			subject = kv.Value
		}
		if pattern.FindIndex(subject) != nil {
			failure = visit(string(kv.Key))
		}
		return failure == nil
	})
	return errors.Join(failure, err)
}
