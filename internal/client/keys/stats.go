package keys

import (
	"cmp"
	"container/heap"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// maxPrefixes is the number of prefixes tracked at a time, regardless of the size of the database.
const maxPrefixes = 4096

// errWatchEnded has etcdctl's text.
var errWatchEnded = errors.New("watch is canceled by the server")

// StatsOptions selects the keys and says how they are grouped into prefixes.
type StatsOptions struct {
	Prefix    string // only keys with this prefix are counted
	Separator string // separates the components of a key
	Depth     int    // number of components in a group's prefix, after Prefix
	Count     int    // number of largest keys to keep
}

// Stats holds the results of SampleWrites and AddKey: the most frequently written prefixes, and the
// largest prefixes and keys. It implements "kvctl top" in bounded memory.
type Stats struct {
	StatsOptions
	Watched time.Duration
	Writes  *Counters  // nil if writes were not sampled
	Sizes   *Counters  // nil until BeginScan is called
	Largest []LargeKey // in descending order of size

	Keys, Bytes int64
}

// LargeKey is one of the largest keys.
type LargeKey struct {
	Key     string `json:"key"`
	Bytes   int64  `json:"bytes"`
	Version int64  `json:"version"`
}

// prefixOf returns the prefix under which key is counted.
func (o *StatsOptions) prefixOf(key string) string {
	at := len(o.Prefix)
	if strings.HasPrefix(key[at:], o.Separator) {
		at += len(o.Separator) // a leading separator does not end a component
	}
	for range o.Depth {
		next := strings.Index(key[at:], o.Separator)
		if next < 0 {
			return key[:at] // the last component is the key's own name
		}
		at += next + len(o.Separator)
	}
	return key[:at]
}

// SampleWrites counts writes for the given duration. The watch must be established within timeout.
// The progress callback receives the elapsed time once per interval.
func (s *Stats) SampleWrites(
	ctx context.Context, c *clientv3.Client, duration, timeout, interval time.Duration, progress func(time.Duration),
) error {
	writes := newCounters(maxPrefixes, byCount)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// Watch blocks until a member responds, and its context must stay valid afterwards. A context
	// deadline would also end the established watch, so a timer enforces the timeout instead.
	limit := time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })
	defer limit.Stop()
	watch := c.Watch(ctx, s.Prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify(), clientv3.WithFragment())
	var over <-chan time.Time // set once the watch is established
	tick := time.NewTicker(interval)
	defer tick.Stop()
	var start time.Time
	defer func() {
		if !start.IsZero() {
			s.Watched = time.Since(start)
			s.Writes = writes
		}
	}()
	for {
		select {
		case resp, ok := <-watch:
			if !ok || resp.Err() != nil {
				return cmp.Or(context.Cause(ctx), resp.Err(), errWatchEnded)
			}
			if resp.Created && limit.Stop() {
				start = time.Now()
				over = time.After(duration)
			}
			for _, e := range resp.Events {
				writes.add(s.prefixOf(string(e.GetKv().GetKey())), 1, int64(len(e.GetKv().GetKey())+len(e.GetKv().GetValue())))
			}
		case <-tick.C:
			if !start.IsZero() {
				progress(time.Since(start))
			}
		case <-over:
			return nil
		}
	}
}

// RangeReader returns a function that reads one page of keys within timeout. It uses serializable
// reads until a lagging member responds, and linearizable reads from then on.
func RangeReader(ctx context.Context, c *clientv3.Client, timeout time.Duration) RangeFunc {
	serializable := true // lets any member respond without contacting the leader
	return func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		opts := pageOptions(r)
		if serializable {
			resp, err := c.Get(ctx, string(r.Key), append(opts, clientv3.WithSerializable())...)
			// ErrFutureRev means that a lagging member responded
			if serializable = !errors.Is(err, rpctypes.ErrFutureRev); serializable {
				return (*pb.RangeResponse)(resp), err
			}
		}
		resp, err := c.Get(ctx, string(r.Key), opts...)
		return (*pb.RangeResponse)(resp), err
	}
}

// BeginScan must be called before the first AddKey.
func (s *Stats) BeginScan() { s.Sizes = newCounters(maxPrefixes, byBytes) }

// AddKey adds a key to the size statistics.
func (s *Stats) AddKey(kv *mvccpb.KeyValue) {
	size := int64(len(kv.GetKey()) + len(kv.GetValue()))
	s.Keys++
	s.Bytes += size
	s.Sizes.add(s.prefixOf(string(kv.GetKey())), 1, size)
	at, _ := slices.BinarySearchFunc(s.Largest, size, func(l LargeKey, size int64) int { return cmp.Compare(size, l.Bytes) })
	if at >= s.Count {
		return
	}
	s.Largest = slices.Insert(s.Largest, at, LargeKey{string(kv.GetKey()), size, kv.GetVersion()})
	s.Largest = s.Largest[:min(len(s.Largest), s.Count)]
}

// Counter holds the number of keys or writes under a prefix, and their size in bytes.
type Counter struct {
	Prefix string `json:"prefix"`
	Count  int64  `json:"count"`
	Bytes  int64  `json:"bytes"`
}

func byCount(c *Counter) int64 { return c.Count }
func byBytes(c *Counter) int64 { return c.Bytes }

// Counters tracks the heaviest prefixes in bounded memory, using the Space-Saving algorithm.
//
// The number of counters is limited to max. Counts are exact until all are in use. After that, a
// new prefix replaces the lightest one and inherits its counts. A count can therefore be too high
// but never too low, and a prefix with more than 1/max of the total weight is never evicted.
type Counters struct {
	max      int
	weight   func(*Counter) int64
	Sum      Counter // exact total of everything added
	byPrefix map[string]*heapEntry
	heap     minHeap
}

// heapEntry is a Counter with its position in the heap.
type heapEntry struct {
	Counter
	at     int
	weight func(*Counter) int64
}

func newCounters(capacity int, weight func(*Counter) int64) *Counters {
	return &Counters{max: capacity, weight: weight, byPrefix: map[string]*heapEntry{}}
}

func (c *Counters) add(prefix string, count, bytes int64) {
	c.Sum.Count += count
	c.Sum.Bytes += bytes
	e := c.byPrefix[prefix]
	switch {
	case e != nil:
	case len(c.byPrefix) < c.max:
		e = &heapEntry{Counter: Counter{Prefix: prefix}, weight: c.weight}
		heap.Push(&c.heap, e)
		c.byPrefix[prefix] = e
	default:
		e = c.heap[0]
		delete(c.byPrefix, e.Prefix)
		e.Prefix = prefix
		c.byPrefix[prefix] = e
	}
	e.Count += count
	e.Bytes += bytes
	heap.Fix(&c.heap, e.at)
}

// Top returns the n heaviest counters in descending order.
func (c *Counters) Top(n int) []Counter {
	all := make([]Counter, 0, len(c.byPrefix))
	for _, e := range c.byPrefix {
		all = append(all, e.Counter)
	}
	slices.SortFunc(all, func(a, b Counter) int {
		return cmp.Or(cmp.Compare(c.weight(&b), c.weight(&a)), cmp.Compare(a.Prefix, b.Prefix))
	})
	return all[:min(n, len(all))]
}

// minHeap orders counters by weight, with the lightest at the root.
type minHeap []*heapEntry

func (h minHeap) Len() int { return len(h) }

func (h minHeap) Less(i, j int) bool {
	return h[i].weight(&h[i].Counter) < h[j].weight(&h[j].Counter)
}

func (h minHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].at, h[j].at = i, j
}

// Push implements heap.Interface.
func (h *minHeap) Push(x any) {
	c := x.(*heapEntry)
	c.at = len(*h)
	*h = append(*h, c)
}

// Pop implements heap.Interface.
func (h *minHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
