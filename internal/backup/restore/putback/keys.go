package putback

import (
	"bytes"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/client/apiclient"
)

// Keys returns the keys with a prefix in order, as apiclient.Pages reads them.
func Keys(read apiclient.RangeFunc, prefix string) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		for page, err := range apiclient.Pages(read, prefix) {
			if err != nil {
				yield(nil, err)
				return
			}
			for _, kv := range page.GetKvs() {
				if !yield(kv, nil) {
					return
				}
			}
		}
	}
}

// Pair holds a key's past and current state. A field is nil if the key did not exist at that time.
type Pair struct{ Then, Now *mvccpb.KeyValue }

// Changed reports whether the key exists at both times with different values.
func (p Pair) Changed() bool {
	return p.Then != nil && p.Now != nil && !bytes.Equal(p.Then.GetValue(), p.Now.GetValue())
}

// Pairs returns, in key order, every key with the prefix that exists in the past state, the current
// state, or both. The functions then and now read those two states.
func Pairs(then, now apiclient.RangeFunc, prefix string) iter.Seq2[Pair, error] {
	return func(yield func(Pair, error) bool) {
		nextNow, stop := iter.Pull2(Keys(now, prefix))
		defer stop()
		current, err, _ := nextNow()
		// added yields the current keys that sort before its argument. If the argument is nil, it
		// yields all remaining keys.
		added := func(before []byte) bool {
			for ; current != nil && (before == nil || bytes.Compare(current.GetKey(), before) < 0); current, err, _ = nextNow() {
				if !yield(Pair{Now: current}, nil) {
					return false
				}
			}
			if err != nil {
				yield(Pair{}, err)
			}
			return err == nil
		}
		for old, failed := range Keys(then, prefix) {
			if failed != nil {
				yield(Pair{}, failed)
				return
			}
			if !added(old.GetKey()) {
				return
			}
			pair := Pair{Then: old}
			if current != nil && bytes.Equal(current.GetKey(), old.GetKey()) {
				pair.Now = current
				current, err, _ = nextNow()
			}
			if !yield(pair, nil) {
				return
			}
		}
		added(nil)
	}
}
