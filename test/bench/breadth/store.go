package main

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// What every store holds. Rows write only below other prefixes.
const (
	dataPrefix   = "/data/"   // the keys that give the store its size
	tenthPrefix  = "/data/3/" // a tenth of them
	leasedPrefix = "/leased/" // a tenth as many, all attached to bigLease
	busyPrefix   = "/busy/"   // up to 1,000 keys, which the latest revisions have changed
	hotKey       = "/hot"     // has hotVersions
	largeKey     = "/large"   // has largeBytes

	hotVersions = 20
	largeBytes  = 200_000

	bigLease     = 1
	idleLease    = 2 // has no keys of the store
	leases       = 100
	leaseSeconds = 100_000

	user     = "alice"
	role     = "app"
	password = "secret" // of user and root
)

// A shape is what the seed chooses for all stores of a run.
type shape struct {
	KeyBytes   int // mean
	ValueBytes int // mean
	Folders    int // below each tenth of the keys
	Page       int // the limit of ranges
}

func newShape(seed uint64) shape {
	r := rand.New(rand.NewPCG(seed, 0))
	return shape{KeyBytes: 32 + r.IntN(48), ValueBytes: 280 + r.IntN(240), Folders: 5 + r.IntN(16), Page: 100 + r.IntN(900)}
}

// A store is the model of a server's keys and their history.
type store struct {
	shape
	size int
	text []byte // random letters, of which values are slices

	history   [][]*mvccpb.Event  // one transaction for each revision, beginning with 2
	now, past []*mvccpb.KeyValue // sorted by key

	pastRevision int64 // all keys were created, and none changed
	busyRevision int64 // the first change of the busy keys
}

func newStore(seed uint64, size int) *store {
	r := rand.New(rand.NewPCG(seed, 1))
	s := &store{shape: newShape(seed), size: size, text: make([]byte, 1<<20)}
	for i := range s.text {
		s.text[i] = byte('a' + r.IntN(26))
	}
	live := map[string]*mvccpb.KeyValue{}
	// write changes count keys, in transactions of batch keys. A nil value deletes the key.
	write := func(count, batch int, next func(i int) (key string, value []byte, lease int64)) {
		for i := range count {
			if i%batch == 0 {
				s.history = append(s.history, nil)
			}
			key, value, lease := next(i)
			s.apply(live, &mvccpb.KeyValue{Key: []byte(key), Value: value, Lease: lease})
		}
	}
	sorted := func() []*mvccpb.KeyValue { return slices.SortedFunc(maps.Values(live), byKey) }
	batch, doomed, busy := min(200, size/20), size/50, min(1000, size/10)

	write(1, 1, func(int) (string, []byte, int64) { return largeKey, s.text[:largeBytes], 0 })
	write(size/10, batch, func(i int) (string, []byte, int64) {
		return fmt.Sprintf("%s%07d", leasedPrefix, i), s.text[:16], bigLease
	})
	order := r.Perm(size + doomed) // As in real stores, the order of the keys is not that of their revisions.
	put := func(i int) (string, []byte, int64) { return s.key(order[i]), s.value(r), 0 }
	write(size+doomed, batch, put)
	s.past, s.pastRevision = sorted(), s.revision()
	order = r.Perm(size)
	write(size/5, batch, put)
	write(size/20, batch, put)
	write(doomed, batch, func(i int) (string, []byte, int64) { return s.key(size + i), nil, 0 })
	write(hotVersions, 1, func(int) (string, []byte, int64) { return hotKey, s.value(r), 0 })
	s.busyRevision = s.revision() + 1
	write(2*busy, 10, func(i int) (string, []byte, int64) {
		return fmt.Sprintf("%s%04d", busyPrefix, i%busy), s.value(r)[:64], 0
	})
	s.now = sorted()
	return s
}

// apply adds a change to the latest transaction.
func (s *store) apply(live map[string]*mvccpb.KeyValue, kv *mvccpb.KeyValue) {
	event := &mvccpb.Event{Kv: kv, PrevKv: live[string(kv.Key)]}
	kv.ModRevision = s.revision()
	if kv.Value == nil {
		event.Type = mvccpb.Event_DELETE
		delete(live, string(kv.Key))
	} else {
		kv.CreateRevision = cmp.Or(event.PrevKv.GetCreateRevision(), kv.ModRevision)
		kv.Version = event.PrevKv.GetVersion() + 1
		live[string(kv.Key)] = kv
	}
	last := &s.history[len(s.history)-1]
	*last = append(*last, event)
}

func (s *store) revision() int64 { return int64(len(s.history)) + 1 }

// key returns the name of a key. Those below size exist.
func (s *store) key(i int) string {
	name := fmt.Sprintf("%s%d/%02d/%07d-", dataPrefix, i%10, i/10%s.Folders, i)
	return name + strings.Repeat("x", s.KeyBytes-len(name)-8+i%17)
}

// value returns half to one and a half times the mean number of bytes. All values begin alike, as serialized objects do.
func (s *store) value(r *rand.Rand) []byte {
	const beginning = "kindobjectversionone"
	return append([]byte(beginning), s.letters(r, s.ValueBytes/2+r.IntN(s.ValueBytes)-len(beginning))...)
}

func (s *store) letters(r *rand.Rand, n int) []byte { return s.text[r.IntN(len(s.text)-n):][:n] }

func byKey(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) }

// within returns the keys in [key, end), or only key if end is empty.
func within(sorted []*mvccpb.KeyValue, key, end []byte) []*mvccpb.KeyValue {
	if len(end) == 0 {
		end = append(slices.Clip(key), 0)
	}
	from, _ := slices.BinarySearchFunc(sorted, &mvccpb.KeyValue{Key: key}, byKey)
	to, _ := slices.BinarySearchFunc(sorted, &mvccpb.KeyValue{Key: end}, byKey)
	return sorted[from:to]
}

func (s *store) below(prefix string) []*mvccpb.KeyValue {
	return within(s.now, []byte(prefix), prefixEnd(prefix))
}

func prefixEnd(prefix string) []byte { return []byte(clientv3.GetPrefixRangeEnd(prefix)) }

// order compares keys as the request sorts them.
func order(req *pb.RangeRequest) func(a, b *mvccpb.KeyValue) int {
	return func(a, b *mvccpb.KeyValue) int {
		if req.SortOrder == pb.RangeRequest_DESCEND {
			a, b = b, a
		}
		switch req.SortTarget {
		case pb.RangeRequest_VERSION:
			return cmp.Compare(a.Version, b.Version)
		case pb.RangeRequest_CREATE:
			return cmp.Compare(a.CreateRevision, b.CreateRevision)
		case pb.RangeRequest_MOD:
			return cmp.Compare(a.ModRevision, b.ModRevision)
		case pb.RangeRequest_VALUE:
			return bytes.Compare(a.Value, b.Value)
		}
		return byKey(a, b)
	}
}

// checkRange compares a response with the model. Keys that the sort order does not distinguish may be in any order.
// With isText, the response has only what a command prints: keys and values.
func (s *store) checkRange(req *pb.RangeRequest, resp *pb.RangeResponse, isText bool) error {
	all := s.now
	if req.Revision == s.pastRevision {
		all = s.past
	}
	all = within(all, req.Key, req.RangeEnd)
	if (!isText || req.CountOnly) && resp.Count != int64(len(all)) {
		return fmt.Errorf("the count is %d, want %d", resp.Count, len(all))
	}
	isFiltered := func(kv *mvccpb.KeyValue) bool {
		outside := func(revision, low, high int64) bool { return revision < low || high > 0 && revision > high }
		return req.CountOnly || outside(kv.ModRevision, req.MinModRevision, req.MaxModRevision) ||
			outside(kv.CreateRevision, req.MinCreateRevision, req.MaxCreateRevision)
	}
	want, compare := slices.DeleteFunc(slices.Clone(all), isFiltered), order(req)
	slices.SortFunc(want, compare)
	if more := req.Limit > 0 && len(want) > int(req.Limit); !isText && resp.More != more {
		return fmt.Errorf("more is %t, want %t", resp.More, more)
	}
	if req.Limit > 0 {
		want = want[:min(len(want), int(req.Limit))]
	}
	if len(resp.Kvs) != len(want) {
		return fmt.Errorf("the response has %d keys, want %d", len(resp.Kvs), len(want))
	}
	seen := map[*mvccpb.KeyValue]bool{}
	for i, got := range resp.Kvs {
		model := want[i : i+1]
		if byKey(got, want[i]) != 0 {
			model = within(all, got.Key, nil)
		}
		if len(model) == 0 || seen[model[0]] || isFiltered(model[0]) || compare(model[0], want[i]) != 0 {
			return fmt.Errorf("key %d is %q, want %q", i, got.Key, want[i].Key)
		}
		seen[model[0]] = true
		value := model[0].Value
		if req.KeysOnly {
			value = nil
		}
		if !bytes.Equal(got.Value, value) || !isText && !sameVersion(got, model[0]) {
			return fmt.Errorf("%q has the wrong value or revisions", got.Key)
		}
	}
	return nil
}

func sameVersion(a, b *mvccpb.KeyValue) bool {
	return a.GetModRevision() == b.GetModRevision() && a.GetCreateRevision() == b.GetCreateRevision() && a.GetVersion() == b.GetVersion()
}

func sameKeyValue(a, b *mvccpb.KeyValue) bool {
	return sameVersion(a, b) && bytes.Equal(a.GetKey(), b.GetKey()) && bytes.Equal(a.GetValue(), b.GetValue())
}

// events returns what a watch receives of the history.
func (s *store) events(req *pb.WatchCreateRequest) (events []*mvccpb.Event) {
	for _, txn := range s.history[req.StartRevision-2:] {
		for _, e := range txn {
			isWatched := len(within([]*mvccpb.KeyValue{e.Kv}, req.Key, req.RangeEnd)) > 0
			if isWatched && passes(req, e) {
				events = append(events, e)
			}
		}
	}
	return events
}

// passes reports whether the watch's filters let the event through.
func passes(req *pb.WatchCreateRequest, e *mvccpb.Event) bool {
	if e.Type == mvccpb.Event_DELETE {
		return !slices.Contains(req.Filters, pb.WatchCreateRequest_NODELETE)
	}
	return !slices.Contains(req.Filters, pb.WatchCreateRequest_NOPUT)
}
