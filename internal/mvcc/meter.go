package mvcc

// Meter is told what an answer takes while it is read. An error from it ends the answer.
type Meter interface {
	// Gathered counts bytes that the answer holds. It must not block.
	Gathered(bytes int) error
	// Visited counts keys of the index that were looked at, deleted ones included. It may
	// block: the store is not open meanwhile.
	Visited(keys int) error
}

// WithMeter returns the view for a single answer, which m measures.
func (v *View) WithMeter(m Meter) *View {
	one := *v
	one.meter = m
	return &one
}

// meterKeys is how many keys are visited between two calls of Meter.Visited.
const meterKeys = 256

// walk visits the entries of span in key order until visit returns false, and tells the meter.
func (s *valueReader) walk(span Span, visit func(*keyEntry) bool) (err error) {
	v := s.view
	if v.meter == nil || span.Single() {
		walk(v.index, v.hashIndex, span, visit)
		return nil
	}
	end, open, n := string(span.End), span.Open(), 0
	v.index.Ascend(&keyEntry{key: string(span.Key)}, func(e *keyEntry) bool {
		if !open && e.key >= end {
			return false
		}
		if n == meterKeys {
			if n, err = 0, s.visited(n); err != nil {
				return false
			}
		}
		n++
		return visit(e)
	})
	if err != nil {
		return err
	}
	return s.visited(n)
}

func (s *valueReader) visited(keys int) error {
	s.close() // an open reader holds up commits that grow the file
	return s.view.meter.Visited(keys)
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
