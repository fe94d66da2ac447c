package lease

import (
	"iter"
	"math"
	"sort"

	"github.com/tidwall/btree"
)

// View is an immutable snapshot of Leases. It is safe for concurrent use.
type View struct {
	leases *btree.Map[ID, Lease]
	keys   *btree.BTreeG[attachment]
}

// Lease returns the lease with the given ID, and whether it exists.
func (v View) Lease(id ID) (Lease, bool) { return v.leases.Get(id) }

// Attached yields the keys that are attached to a lease, in key order. It may include bulk-deleted
// keys, which are detached later; state.View.LeaseKeys filters those out.
func (v View) Attached(id ID) iter.Seq[Key] {
	return func(yield func(Key) bool) {
		v.keys.Ascend(attachment{id: id}, func(a attachment) bool { return a.id == id && yield(a.key) })
	}
}

// LastAttached returns the last key that Attached yields. The lease must have at least one key.
func (v View) LastAttached(id ID) (key Key) {
	stop := func(a attachment) bool {
		key = a.key
		return a.id != id
	}
	if id == math.MaxInt64 {
		v.keys.Reverse(stop)
	} else {
		v.keys.Descend(attachment{id: id + 1}, stop)
	}
	return key
}

// CountAttached returns the number of keys that Attached yields, without visiting them all.
func (v View) CountAttached(id ID) int {
	idAt := func(i int) ID {
		a, _ := v.keys.GetAt(i)
		return a.id
	}
	n := v.keys.Len()
	return sort.Search(n, func(i int) bool { return idAt(i) > id }) - sort.Search(n, func(i int) bool { return idAt(i) >= id })
}

// All returns all leases, sorted by ID.
func (v View) All() []Lease {
	all := make([]Lease, 0, v.leases.Len())
	v.leases.Scan(func(_ ID, l Lease) bool {
		all = append(all, l)
		return true
	})
	return all
}

// Checkpointed returns the IDs of the leases that have a checkpoint, in ascending order.
func (v View) Checkpointed() (ids []ID) {
	v.leases.Scan(func(id ID, l Lease) bool {
		if l.Remaining > 0 {
			ids = append(ids, id)
		}
		return true
	})
	return ids
}

// Len returns the number of leases.
func (v View) Len() int { return v.leases.Len() }
