package mvcc

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"slices"
)

type (
	// Order is the sort order of a range; the values are those of etcd's SortOrder.
	Order int32
	// Target is what a range is sorted by; the values are those of etcd's SortTarget.
	Target int32
)

// The sort orders and targets.
const (
	Unsorted   Order = 0
	Ascending  Order = 1
	Descending Order = 2

	ByKey     Target = 0
	ByVersion Target = 1
	ByCreate  Target = 2
	ByMod     Target = 3
	ByValue   Target = 4
)

// Query is a request for the keys of a span at a revision.
type Query struct {
	Span
	Revision  int64 // 0 means the newest revision
	Limit     int64 // 0 or less means no limit
	KeysOnly  bool  // omit the values
	CountOnly bool
	// StopAtLimit stops the scan at the limit, so that Count does not include the remaining keys.
	StopAtLimit bool
	Order       Order
	Target      Target
	// Inclusive bounds on a key's mod and create revisions. Zero means unbounded.
	MinMod, MaxMod, MinCreate, MaxCreate int64
}

// RangeResult is the result of a Query.
type RangeResult struct {
	KVs      [][]byte // serialized KeyValues; read-only
	Count    int64    // keys in the span that exist at the revision, regardless of bounds and limit
	More     bool     // keys were omitted because of the limit
	Revision int64    // the newest revision when the query ran
}

// isPlain reports whether the result is simply the full KeyValues in ascending key order.
func (q *Query) isPlain() bool {
	return !q.CountOnly && !q.KeysOnly && !q.bounded() && q.Target == ByKey && q.Order != Descending
}

// listPlain executes a plain query in a single pass. Most queries are plain.
func (r *valueReader) listPlain(q *Query, rev int64, result *RangeResult) (err error) {
	limit := int64(math.MaxInt64)
	maxCount := q.fetchLimit()
	if q.Limit > 0 {
		limit = q.Limit
	}
	v := r.view
	walkErr := r.walk(q.Span, func(e *keyEntry) bool {
		rec := v.recordAt(e, rev)
		if rec == nil || rec.tombstone {
			return true
		}
		result.Count++
		if result.Count <= limit {
			var kv []byte
			if kv, err = r.kv(rec); err != nil {
				return false
			}
			if n := len(result.KVs); n == cap(result.KVs) && n >= fewKVs {
				result.KVs = r.grow(result.KVs, moreKVs(n, min(int64(v.CountLive(q.Span)), limit)))
			}
			result.KVs = append(result.KVs, kv)
		}
		return result.Count < maxCount
	})
	result.More = result.Count > limit
	return cmp.Or(err, walkErr)
}

// fewKVs is the length up to which a result grows by append. For such short results, asking the
// index for the final size would cost more.
const fewKVs = 32

// moreKVs returns how much capacity to add to a full slice of n KeyValues, given the expected
// total. If a long result grew only through append, its allocations would add up to five times its
// final size. The increment is capped, because the meter has not yet accounted for it.
func moreKVs(n int, expected int64) int {
	const maxCount = 16 << 10
	return int(max(min(expected-int64(n), int64(32*n), maxCount), int64(n/4)))
}

// match is a key that the query found.
type match struct {
	entry  *keyEntry
	record *record
}

func (q *Query) sorted() bool {
	return q.Order != Unsorted && (q.Target != ByKey || q.Order != Ascending)
}

func (q *Query) bounded() bool {
	return q.MinMod != 0 || q.MaxMod != 0 || q.MinCreate != 0 || q.MaxCreate != 0
}

// fetchLimit returns how many keys to collect before the bounds, the sort order and the limit are
// applied. Collecting one key beyond the limit reveals whether there are more. As in etcd, a query
// without a sort order collects only the first keys and then sorts those by the target.
func (q *Query) fetchLimit() int64 {
	if q.sorted() || q.bounded() || q.Limit <= 0 || q.Limit == math.MaxInt64 {
		return math.MaxInt64
	}
	return q.Limit + 1
}

// Range executes q. The result depends on the order of the steps, which is the same as in etcd:
// collect in key order, apply the bounds, sort, apply the limit, and strip the values.
func (v *View) Range(q Query) (RangeResult, error) {
	rev, err := v.resolveRevision(q.Revision)
	if err != nil {
		return RangeResult{}, err
	}
	result := RangeResult{Revision: v.revision}
	s := valueReader{view: v}
	defer s.close()
	switch {
	case q.isPlain():
		if err := s.listPlain(&q, rev, &result); err != nil {
			return RangeResult{}, err
		}
	case q.CountOnly:
		result.Count, err = s.count(q.Span, rev)
		if err != nil {
			return RangeResult{}, err
		}
	default:
		var matches []match
		if matches, err = s.findMatches(&q, rev); err != nil {
			return RangeResult{}, err
		}
		result.Count = int64(len(matches))
		var loaded [][]byte
		if matches, loaded, err = s.filterAndSort(&q, matches); err != nil {
			return RangeResult{}, err
		}
		if q.Limit > 0 && int64(len(matches)) > q.Limit {
			matches = matches[:q.Limit]
			result.More = true
		}
		result.KVs, err = s.kvs(&q, matches, loaded)
		if err != nil {
			return RangeResult{}, err
		}
	}
	if result.Count == q.fetchLimit() && !q.CountOnly && !q.StopAtLimit { // the scan stopped early
		result.Count, err = s.count(q.Span, rev)
		if err != nil {
			return RangeResult{}, err
		}
	}
	if v.tooOldFor(rev) {
		return RangeResult{}, ErrViewTooOld
	}
	return result, nil
}

// findMatches returns the keys that exist at rev, up to the fetchLimit.
func (r *valueReader) findMatches(q *Query, rev int64) (matches []match, err error) {
	limit := q.fetchLimit()
	err = r.walk(q.Span, func(e *keyEntry) bool {
		if m, rec := r.view.find(e, rev); m.live() {
			matches = append(matches, match{e, orPartial(m, rec)})
		}
		return int64(len(matches)) < limit
	})
	return matches, err
}

// count returns the number of keys in span that exist at rev. It uses the counts in the tree's
// nodes, and visits only the leaves in which a key was created or deleted after rev.
func (r *valueReader) count(span Span, rev int64) (n int64, err error) {
	v := r.view
	complete := rev
	if v.changes > 0 && rev == v.revision { // the nodes' counts include the rest of the transaction
		complete--
	}
	countEntry := func(e *keyEntry) bool {
		if m, _ := v.find(e, rev); m.live() {
			n++
		}
		return true
	}
	if span.Single() {
		err = r.walk(span, countEntry)
		return n, err
	}
	err = r.scan(span, func(whole *node) bool {
		if whole.changed <= complete {
			n += int64(whole.live)
		}
		return whole.changed <= complete
	}, func(leaf *node, from, to int) (int, bool) {
		if leaf.changed <= complete {
			n += int64(leaf.liveIn(from, to))
			return 0, true
		}
		return to - from, visitEach(leaf.slots[from:to], countEntry)
	})
	return n, err
}

// filterAndSort applies the bounds and the sort order. If it has to load the KeyValues, it also
// returns those, in the same order.
func (r *valueReader) filterAndSort(q *Query, matches []match) (sorted []match, loaded [][]byte, err error) {
	if q.MinCreate != 0 || q.MaxCreate != 0 || q.Target == ByCreate || q.Target == ByVersion {
		for _, m := range matches {
			if err := r.complete(m.record); err != nil {
				return nil, nil, err
			}
		}
	}
	if q.bounded() {
		matches = slices.DeleteFunc(matches, func(m match) bool { return q.excludes(m.record) })
	}
	switch q.Target {
	case ByValue:
		return r.sortByValue(q.Order, matches)
	case ByVersion, ByCreate, ByMod:
		sortByNumber(q.Order, q.Target, matches)
	default: // They were collected in the ascending order of their keys.
		if q.Order == Descending {
			slices.Reverse(matches)
		}
	}
	return matches, nil, nil
}

// sortIn sorts with etcd's algorithm, which is not stable. Equal items end up in the same order as in
// etcd, because that depends only on the results of the comparisons.
func sortIn[T any](order Order, items []T, compare func(a, b T) int) {
	if order == Descending {
		slices.SortFunc(items, func(a, b T) int { return compare(b, a) })
	} else {
		slices.SortFunc(items, compare)
	}
}

func (q *Query) excludes(r *record) bool {
	return q.MaxMod != 0 && r.main > q.MaxMod || q.MinMod != 0 && r.main < q.MinMod ||
		q.MaxCreate != 0 && r.create > q.MaxCreate || q.MinCreate != 0 && r.create < q.MinCreate
}

// sortByNumber sorts by a version or a revision. It copies those first, because reading a record in
// each comparison would miss the CPU's cache.
func sortByNumber(order Order, target Target, matches []match) {
	type item struct {
		number int64
		match
	}
	items := make([]item, len(matches))
	for i, m := range matches {
		switch target {
		case ByVersion:
			items[i] = item{m.record.version, m}
		case ByCreate:
			items[i] = item{m.record.create, m}
		default:
			items[i] = item{m.record.main, m}
		}
	}
	sortIn(order, items, func(a, b item) int { return cmp.Compare(a.number, b.number) })
	for i, it := range items {
		matches[i] = it.match
	}
}

// sortByValue returns the matches and their KeyValues in the order of their values.
func (r *valueReader) sortByValue(order Order, matches []match) (sorted []match, loaded [][]byte, err error) {
	kvs, err := r.loadAll(matches)
	if err != nil {
		return nil, nil, err
	}
	type item struct {
		// head spares most comparisons a cache miss. It holds the bytes that follow the beginning
		// that all values have in common, padded with zeros.
		head uint64

		at int
	}
	values := make([][]byte, len(kvs))
	for i, kv := range kvs {
		f, err := Parse(kv)
		if err != nil {
			return nil, nil, err
		}
		values[i] = f.Value
	}
	items := make([]item, len(kvs))
	common := commonPrefixLength(values)
	for i, value := range values {
		var head [8]byte
		copy(head[:], value[common:])
		items[i] = item{binary.BigEndian.Uint64(head[:]), i}
	}
	sortIn(order, items, func(a, b item) int {
		if a.head != b.head {
			return cmp.Compare(a.head, b.head)
		}
		return bytes.Compare(values[a.at], values[b.at])
	})
	sorted, loaded = make([]match, len(items)), values // the values are no longer needed
	for i, it := range items {
		sorted[i], loaded[i] = matches[it.at], kvs[it.at]
	}
	return sorted, loaded, nil
}

// commonPrefixLength returns the number of bytes with which all values begin.
func commonPrefixLength(values [][]byte) int {
	if len(values) == 0 {
		return 0
	}
	prefix := values[0]
	for _, value := range values {
		n := 0
		for n < min(len(prefix), len(value)) && prefix[n] == value[n] {
			n++
		}
		prefix = prefix[:n]
	}
	return len(prefix)
}

// loadAll returns the serialized KeyValues of the matches.
func (r *valueReader) loadAll(matches []match) (kvs [][]byte, err error) {
	kvs = make([][]byte, len(matches))
	for i, m := range matches {
		kvs[i], err = r.kv(m.record)
		if err != nil {
			return nil, err
		}
	}
	return kvs, nil
}

// kvs returns the serialized KeyValues of the matches. For a KeysOnly query it builds them from the
// index. Otherwise it takes them from the start of loaded, unless that is nil.
func (r *valueReader) kvs(q *Query, matches []match, loaded [][]byte) ([][]byte, error) {
	switch {
	case len(matches) == 0:
		return nil, nil
	case q.KeysOnly:
		return r.keysOf(matches)
	case loaded != nil:
		return slices.Clone(loaded[:len(matches)]), nil // The values beyond a limit must not stay reachable.
	default:
		return r.loadAll(matches)
	}
}

// keysOf returns the serialized KeyValues of the matches, without their values.
func (r *valueReader) keysOf(matches []match) ([][]byte, error) {
	kvs := make([][]byte, len(matches))
	for i, m := range matches {
		if err := r.complete(m.record); err != nil {
			return nil, err
		}
		kvs[i] = encode(m.entry.key, m.record.create, m.record.main, m.record.version, nil, m.record.lease)
		if err := r.charge(kvs[i]); err != nil {
			return nil, err
		}
	}
	return kvs, nil
}
