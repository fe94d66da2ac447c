package mvcc

import (
	"slices"
	"unsafe"

	"kvd/internal/base/prefetch"
)

// Meter accounts for the memory and the work of a read while it runs. If a method returns an error,
// the read is aborted with that error.
type Meter interface {
	// Gathered accounts for bytes that were added to the result. It must not block.
	Gathered(bytes int) error
	// Visited accounts for index keys that were examined, including deleted ones. It may block,
	// because no store reader is open during the call.
	Visited(keys int) error
}

// Grower is optionally implemented by a Meter that supplies the memory for RangeResult.KVs.
type Grower interface {
	// Grow behaves like slices.Grow.
	Grow(kvs [][]byte, n int) [][]byte
}

// WithMeter returns a copy of the view that reports to m. The copy is meant for a single request.
func (v *View) WithMeter(m Meter) *View {
	metered := *v
	metered.meter = m
	return &metered
}

// meterKeys is the approximate number of keys visited between two calls to Meter.Visited.
const meterKeys = 256

// walk visits the entries in span in key order until visit returns false, and reports the visits to
// the meter.
func (r *valueReader) walk(span Span, visit func(*keyEntry) bool) error {
	if span.Single() {
		walk(r.view.index, r.view.hashIndex, span, visit)
		return nil
	}
	long := false // most short walks end in their first leaf, which is therefore not prefetched
	return r.scan(span, nil, func(leaf *node, from, to int) (int, bool) {
		if long {
			prefetchSlots(leaf.slots[from:to])
		}
		long = true
		for i := range to - from {
			if !visit(leaf.slots[from+i].read()) {
				return i + 1, false
			}
		}
		return to - from, true
	})
}

// prefetchSlots prefetches the keys of a leaf and their newest records.
func prefetchSlots(slots []slot) {
	for i := range slots {
		prefetch.Line(slots[i].load().p)
	}
	for i := range slots {
		if e := slots[i].load().entry(); e != nil {
			prefetch.Line(unsafe.Pointer(e.newest.Load()))
		}
	}
}

// scan is like node.scan, but visit also returns the number of keys that it examined, which scan
// reports to the meter.
func (r *valueReader) scan(span Span, skip func(*node) bool, visit func(leaf *node, from, to int) (keys int, more bool)) (err error) {
	unreported := 0
	r.view.index.scan(span, skip, func(leaf *node, from, to int) bool {
		if unreported >= meterKeys {
			err = r.visited(unreported)
			unreported = 0
			if err != nil {
				return false
			}
		}
		keys, more := visit(leaf, from, to)
		unreported += keys
		return more
	})
	if err != nil {
		return err
	}
	return r.visited(unreported)
}

func (r *valueReader) visited(keys int) error {
	if r.view.meter == nil {
		return nil
	}
	r.close() // an open reader blocks commits that grow the file
	return r.view.meter.Visited(keys)
}

// grow ensures that kvs has capacity for n more KeyValues.
func (r *valueReader) grow(kvs [][]byte, n int) [][]byte {
	if g, ok := r.view.meter.(Grower); ok {
		return g.Grow(kvs, n)
	}
	return slices.Grow(kvs, n)
}

// kvOverhead is the memory that a KeyValue uses in a result in addition to its length.
const kvOverhead = 32

// charge reports to the meter that the result will hold kv.
func (r *valueReader) charge(kv []byte) error {
	if r.view.meter == nil {
		return nil
	}
	return r.view.meter.Gathered(len(kv) + kvOverhead)
}
