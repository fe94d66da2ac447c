package proxy

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/proxy/keyrange"
	"kvd/internal/transport/rpc"
)

const (
	maxRecentWrites = 4096    // number of recent writes that the cache remembers
	maxRangeBytes   = 1 << 10 // a range whose keys exceed this many bytes is recorded as all keys
)

// everything is the range of all keys.
var everything = keyrange.Range{Key: "\x00", End: "\x00"}

// recentWrites records the latest writes that completed through this proxy, so that clients read
// their own writes. The watch that guards a cache entry reports a write only after a delay, so the
// cache also checks this list before it serves an entry. The check covers responses that were in
// flight during the write and were cached after it. recentWrites is guarded by the cache's lock.
type recentWrites struct {
	last      []recentWrite // a ring buffer
	count     int           // total number of writes recorded
	forgotten int64         // the highest revision of any write that was dropped from the ring buffer
}

// recentWrite is a range that was written at or before a revision.
type recentWrite struct {
	keys     keyrange.Range
	revision int64
}

func (w *recentWrites) add(s keyrange.Range, revision int64) {
	if len(s.Key)+len(s.End) > maxRangeBytes {
		s = everything
	}
	if w.last == nil {
		w.last = make([]recentWrite, maxRecentWrites)
	}
	at := &w.last[w.count%maxRecentWrites]
	w.forgotten = max(w.forgotten, at.revision)
	*at = recentWrite{s, revision}
	w.count++
}

// writtenSince reports whether a range may have been written after a revision. The parameter seen
// is the number of writes that the caller has already checked; those are skipped.
func (w *recentWrites) writtenSince(s keyrange.Range, revision int64, seen int) bool {
	from := max(seen, w.count-maxRecentWrites)
	if from > seen && w.forgotten > revision {
		return true // an overwritten record may have matched
	}
	for i := from; i < w.count; i++ {
		if one := &w.last[i%maxRecentWrites]; one.revision > revision && one.keys.Overlaps(s) {
			return true
		}
	}
	return false
}

// recordWrite records a successful write. It must be called before the client receives the
// response.
func (c *cache) recordWrite(method string, request, resp *frame) {
	if c.limit == 0 || !rpc.MethodOf(method).Writes {
		return
	}
	ranges := rangesWritten(method, request)
	if len(ranges) == 0 {
		return
	}
	revision := responseRevision(resp.Data.Materialize())
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range ranges {
		c.writes.add(s, revision)
	}
}

// rangesWritten returns the key ranges that a request may write, including any namespace prefix.
func rangesWritten(method string, request *frame) []keyrange.Range {
	data := request.Data.Materialize()
	switch method {
	case rpc.Put, rpc.Unlock:
		return []keyrange.Range{{Key: field(data, 1)}}
	case rpc.DeleteRange:
		return []keyrange.Range{{Key: field(data, 1), End: field(data, 2)}}
	case rpc.Txn:
		var r pb.TxnRequest
		if proto.Unmarshal(data, &r) != nil {
			return []keyrange.Range{everything}
		}
		return append(keyrange.Written(r.Success...), keyrange.Written(r.Failure...)...)
	case rpc.Lock, rpc.Campaign: // the written key is under the name of the lock or election
		name := field(data, 1) + "/"
		return []keyrange.Range{keyrange.Prefix(name)}
	case rpc.Proclaim, rpc.Resign: // the written key is in the request's LeaderKey
		return []keyrange.Range{{Key: field([]byte(field(data, 1)), 2)}}
	case rpc.LeaseRevoke: // the proxy does not know which keys are attached to the lease
		return []keyrange.Range{everything}
	}
	return nil
}

// field returns a bytes field of an encoded message, or "" if the field is absent.
func field(data []byte, num wire.Number) string { return string(wire.Find(data, num).Bytes) }
