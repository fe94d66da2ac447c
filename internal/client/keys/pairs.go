package keys

import (
	"bytes"
	"cmp"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Pair holds a key's state on two sides of a comparison. A field is nil if that side lacks the key.
type Pair struct{ Old, New *mvccpb.KeyValue }

// Changed reports whether both sides have the key, with different values.
func (p Pair) Changed() bool {
	return p.Old != nil && p.New != nil && !bytes.Equal(p.Old.GetValue(), p.New.GetValue())
}

// Pairs merges two sequences that are in key order, and yields every key that is in either of them.
// It ends with the first error of a sequence, so a failure never makes a key appear to be missing.
func Pairs(older, newer iter.Seq2[*mvccpb.KeyValue, error]) iter.Seq2[Pair, error] {
	return func(yield func(Pair, error) bool) {
		nextOld, stopOld := iter.Pull2(older)
		defer stopOld()
		nextNew, stopNew := iter.Pull2(newer)
		defer stopNew()
		a, errA, _ := nextOld()
		b, errB, _ := nextNew()
		for errA == nil && errB == nil {
			pair := Pair{a, b}
			switch order := bytes.Compare(a.GetKey(), b.GetKey()); {
			case a == nil && b == nil:
				return
			case a == nil || b == nil:
			case order < 0:
				pair.New = nil
			case order > 0:
				pair.Old = nil
			}
			if !yield(pair, nil) {
				return
			}
			if pair.Old != nil {
				a, errA, _ = nextOld()
			}
			if pair.New != nil {
				b, errB, _ = nextNew()
			}
		}
		yield(Pair{}, cmp.Or(errA, errB))
	}
}
