package mvcc

import (
	"slices"
	"unsafe"

	"kvd/internal/prefetch"
)

// Meter counts the memory of an answer while it is read. An error from it ends the answer.
type Meter interface {
	// Gathered counts bytes that the answer holds. It must not block.
	Gathered(bytes int) error
	// Visited counts keys of the index that were looked at, deleted ones included. It may
	// block: the store is not open meanwhile.
	Visited(keys int) error
}

// Grower is a Meter that has memory for RangeResult.KVs.
type Grower interface {
	// Grow is slices.Grow.
	Grow(kvs [][]byte, n int) [][]byte
}

// WithMeter returns the view for a single answer, which m measures.
func (v *View) WithMeter(m Meter) *View {
	one := *v
	one.meter = m
	return &one
}

// meterKeys is about how many keys are visited between two calls of Meter.Visited.
const meterKeys = 256

// walk visits the entries of span in key order until visit returns false, and tells the meter.
func (s *valueReader) walk(span Span, visit func(*keyEntry) bool) error {
	if span.Single() {
		walk(s.view.index, s.view.hashIndex, span, visit)
		return nil
	}
	long := false // most walks that end soon do so in their first leaf
	return s.scan(span, nil, func(leaf *node, from, to int) (int, bool) {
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

// prefetchSlots has the processor fetch the keys of a leaf and their newest records, all at the same time.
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

// scan is node.scan that tells the meter how many keys visit says that it has looked at.
func (s *valueReader) scan(span Span, skip func(*node) bool, visit func(leaf *node, from, to int) (keys int, more bool)) (err error) {
	unreported := 0
	s.view.index.scan(span, skip, func(leaf *node, from, to int) bool {
		if unreported >= meterKeys {
			if unreported, err = 0, s.visited(unreported); err != nil {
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
	return s.visited(unreported)
}

func (s *valueReader) visited(keys int) error {
	if s.view.meter == nil {
		return nil
	}
	s.close() // an open reader holds up commits that grow the file
	return s.view.meter.Visited(keys)
}

// grow makes room for n more KeyValues.
func (s *valueReader) grow(kvs [][]byte, n int) [][]byte {
	if g, ok := s.view.meter.(Grower); ok {
		return g.Grow(kvs, n)
	}
	return slices.Grow(kvs, n)
}

// kvOverhead is what a KeyValue takes in an answer in addition to its bytes.
const kvOverhead = 32

// charge counts the bytes of a KeyValue that the answer will hold.
func (s *valueReader) charge(kv []byte) error {
	if s.view.meter == nil {
		return nil
	}
	return s.view.meter.Gathered(len(kv) + kvOverhead)
}
