package proxy

import (
	"container/list"
	"context"
	"hash/maphash"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/proxy/keyrange"
	"kvd/internal/transport/rpc"
)

const (
	maxCached = 2048 // maximum number of entries; each needs a watch, which may be shared
	// cacheTTL is the maximum lifetime of an entry. Entries must expire because anonymous callers
	// can lose read permission, and an entry's watch would not report that.
	cacheTTL    = 2 * time.Second
	maxSeenOnce = 4096 // maximum number of requests remembered as seen once
)

// cache holds responses to serializable Range requests from callers that send no token and do not
// require a leader. An entry is valid as long as a watch on its range is connected to a member and
// has reported no change. The cache never holds its lock while it starts or stops an entry's watch
// (see cacheGuard).
type cache struct {
	limit   int // in bytes; 0 disables the cache
	watches *watches
	metrics *Metrics

	mu    sync.Mutex
	all   map[string]*cacheEntry // keyed by the encoded request
	order *list.List             // LRU list of *cacheEntry, most recently used first
	bytes int
	seed  maphash.Seed
	once  map[uint64]bool // requests seen once but not cached, stored as hashes because requests can be long

	writes recentWrites
}

// cacheEntry is one cached response.
type cacheEntry struct {
	request  string
	response []byte

	keys     keyrange.Range // the requested range
	revision int64          // the revision of the response
	seen     int            // how many of the recent writes have been checked against this entry

	guard    *cacheGuard
	verified bool // a member has created the guard's watch
	until    time.Time
	place    *list.Element // nil once the entry is removed
}

func newCache(limit int, watches *watches, metrics *Metrics) *cache {
	return &cache{
		limit:   limit,
		watches: watches,
		metrics: metrics,
		all:     map[string]*cacheEntry{},
		order:   list.New(),
		seed:    maphash.MakeSeed(),
		once:    map[uint64]bool{},
	}
}

// size returns the bytes that the entry counts toward the limit.
func (e *cacheEntry) size() int { return len(e.request) + len(e.response) + 512 }

// cacheable returns the decoded request and its cache key if the response may be cached, and nil
// otherwise.
func (c *cache) cacheable(ctx context.Context, name string, request *frame) (*pb.RangeRequest, string) {
	if c.limit == 0 || name != rpc.Range || identityOf(ctx) != "" {
		return nil, ""
	}
	data := request.Data.Materialize()
	var r pb.RangeRequest
	if proto.Unmarshal(data, &r) != nil || !r.Serializable || r.Revision != 0 || len(r.Key) == 0 {
		return nil, ""
	}
	return &r, string(data)
}

// get returns the cached response to a request, if there is one that is verified and still valid.
func (c *cache) get(request string) (mem.BufferSlice, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.all[request]
	if e == nil || !e.verified || time.Now().After(e.until) || c.outdatedLocked(e) {
		c.metrics.misses.Inc()
		return nil, false
	}
	c.order.MoveToFront(e.place)
	c.metrics.hits.Inc()
	return mem.BufferSlice{mem.SliceBuffer(e.response)}, true
}

// outdatedLocked reports whether this proxy has acknowledged a write that may affect the entry. If
// so, it expires the entry.
func (c *cache) outdatedLocked(e *cacheEntry) bool {
	if c.writes.writtenSince(e.keys, e.revision, e.seen) {
		e.until = time.Time{}
		return true
	}
	e.seen = c.writes.count
	return false
}

// put caches a response if the same request was seen before, and starts watching its range after
// the response's revision.
func (c *cache) put(r *pb.RangeRequest, request string, resp []byte) {
	revision := responseRevision(resp)
	e := &cacheEntry{
		request: request, response: resp, until: time.Now().Add(cacheTTL),
		keys: keyrange.Range{Key: string(r.Key), End: string(r.RangeEnd)}, revision: revision,
	}
	if revision == 0 || e.size() > c.limit/4 {
		return
	}
	e.guard = newCacheGuard(c, e)
	hash := maphash.String(c.seed, request)
	c.mu.Lock()
	old := c.all[request]
	if old != nil && time.Now().Before(old.until) {
		c.mu.Unlock()
		return // a concurrent request has already cached it
	}
	if old != nil || !c.once[hash] {
		if len(c.once) >= maxSeenOnce {
			clear(c.once)
		}
		c.once[hash] = true
		var out *cacheGuard
		if old != nil { // the old entry has expired
			out = c.removeLocked(old)
		}
		c.mu.Unlock()
		c.detach(out)
		return
	}
	delete(c.once, hash)
	c.all[request] = e
	e.place = c.order.PushFront(e)
	c.bytes += e.size()
	var out []*cacheGuard
	for c.bytes > c.limit || c.order.Len() > maxCached {
		out = append(out, c.removeLocked(c.order.Back().Value.(*cacheEntry)))
	}
	c.count()
	c.mu.Unlock()
	c.detach(out...)
	c.watches.attach(&e.guard.subscription, revision+1)
	c.mu.Lock()
	gone := e.place == nil // the entry was removed before its guard was attached
	c.mu.Unlock()
	if gone {
		c.detach(e.guard)
	}
}

func (c *cache) detach(out ...*cacheGuard) {
	for _, g := range out {
		if g != nil {
			c.watches.detach(&g.subscription)
		}
	}
}

// markVerified records that a member is watching the entry's range.
func (c *cache) markVerified(e *cacheEntry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e.verified = true
}

// drop removes an entry whose range has changed or is no longer watched.
func (c *cache) drop(e *cacheEntry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeLocked(e)
}

// removeLocked removes an entry and returns its guard, or nil if the entry was already removed.
func (c *cache) removeLocked(e *cacheEntry) *cacheGuard {
	e.verified = false
	if e.place == nil {
		return nil
	}
	c.order.Remove(e.place)
	e.place = nil
	delete(c.all, e.request)
	c.bytes -= e.size()
	c.count()
	return e.guard
}

func (c *cache) count() { c.metrics.cached.Set(float64(c.order.Len())) }

// cacheGuard is the subscriber that keeps a cache entry valid. As long as a member watches the
// range and sends no event, the range is unchanged.
type cacheGuard struct {
	subscription
	cache *cache
	entry *cacheEntry
}

func newCacheGuard(c *cache, e *cacheEntry) *cacheGuard {
	g := &cacheGuard{cache: c, entry: e}
	g.subscription = subscription{subscriber: g, key: watchKey{key: e.keys.Key, end: e.keys.End}}
	return g
}

// created implements subscriber.
func (g *cacheGuard) created([]byte) bool {
	g.cache.markVerified(g.entry)
	return true
}

// rejected implements subscriber.
func (g *cacheGuard) rejected(*response) { g.cache.drop(g.entry) }

// events implements subscriber.
func (g *cacheGuard) events(*response, bool) bool {
	g.cache.drop(g.entry)
	return false
}

// lost implements subscriber.
func (g *cacheGuard) lost(error) bool {
	g.cache.drop(g.entry)
	return false
}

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
