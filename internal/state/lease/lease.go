// Package lease tracks the cluster's leases, their TTLs, and the keys that are deleted when a lease
// expires or is revoked. It reads no clock and starts no goroutines; callers pass in the time.
//
// Only the state machine may modify Leases, and any goroutine may use a View. The leader's loop
// owns the Deadlines.
package lease

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math"
	"sort"

	"github.com/tidwall/btree"

	"kvd/internal/base/wire"
	"kvd/internal/storage/store"
)

// MaxTTL is the longest TTL that is granted, in seconds.
const MaxTTL = 9_000_000_000

var (
	// ErrNotFound means that there is no lease with that ID.
	ErrNotFound = errors.New("requested lease not found")
	// ErrTooLarge means that the requested TTL exceeds MaxTTL.
	ErrTooLarge = errors.New("too large lease TTL")
	// ErrExists means that another lease has the ID.
	ErrExists = errors.New("lease already exists")
)

// ID identifies a lease. Zero means no lease. Negative IDs are valid.
type ID int64

// Lease is the replicated state of a lease. Only the leader knows its deadline.
type Lease struct {
	ID        ID
	TTL       int64 // seconds, as granted
	Remaining int64 // seconds left at the last checkpoint; 0 without a checkpoint
}

// Left returns the time in seconds that a new leader gives the lease.
func (l Lease) Left() int64 {
	if l.Remaining > 0 {
		return l.Remaining
	}
	return l.TTL
}

// Key is the caller's handle to a key. The caller gets it back when it revokes the lease, which
// saves a lookup by name.
type Key interface{ Name() string }

// attachment is a key of a lease. Attachments are ordered by lease, then by name.
type attachment struct {
	id  ID
	key Key // nil sorts before all keys of the lease
}

func attachmentLess(a, b attachment) bool {
	if a.id != b.id {
		return a.id < b.id
	}
	return b.key != nil && (a.key == nil || a.key.Name() < b.key.Name())
}

// Leases holds every lease and the keys attached to it.
type Leases struct {
	leases *btree.Map[ID, Lease]
	keys   *btree.BTreeG[attachment]
	view   View // cached result of View; reset by every change
}

// Load reads the leases. Their rows do not contain the keys: the caller attaches them
// while it reads the keyspace.
func Load(r store.Reader) (*Leases, error) {
	ls := &Leases{
		leases: btree.NewMap[ID, Lease](8), // small nodes, because the first change after a view copies a path
		keys:   btree.NewBTreeGOptions(attachmentLess, btree.Options{NoLocks: true}),
	}
	var err error
	r.Scan(store.Lease, nil, nil, func(key, value []byte) bool {
		var l Lease
		if l, err = decode(value); err != nil {
			err = fmt.Errorf("load lease %x: %w", key, err)
			return false
		}
		ls.leases.Set(l.ID, l)
		return true
	})
	if err != nil {
		return nil, err
	}
	return ls, nil
}

// Grant adds a lease of ttl seconds, or of minTTL if that is more.
func (ls *Leases) Grant(id ID, ttl, minTTL int64, rows *store.Batch) (Lease, error) {
	if id == 0 {
		return Lease{}, fmt.Errorf("grant lease 0: %w", ErrNotFound)
	}
	if ttl > MaxTTL {
		return Lease{}, fmt.Errorf("grant lease %x for %d s: %w", id, ttl, ErrTooLarge)
	}
	if _, ok := ls.leases.Get(id); ok {
		return Lease{}, fmt.Errorf("grant lease %x: %w", id, ErrExists)
	}
	l := Lease{ID: id, TTL: max(ttl, minTTL)}
	ls.set(l)
	key, value := l.encode()
	rows.Put(store.Lease, key, value)
	return l, nil
}

// Revoke removes a lease. Its keys stay attached; the caller must delete and detach them.
func (ls *Leases) Revoke(id ID, rows *store.Batch) error {
	if _, ok := ls.leases.Get(id); !ok {
		return fmt.Errorf("revoke lease %x: %w", id, ErrNotFound)
	}
	ls.leases.Delete(id)
	ls.view = View{}
	rows.Delete(store.Lease, rowKey(id))
	return nil
}

// Checkpoint records the remaining TTL of a lease in seconds, or clears it if remaining is 0. It
// ignores an unknown lease. If rows is nil, the checkpoint is kept only in memory.
func (ls *Leases) Checkpoint(id ID, remaining int64, rows *store.Batch) {
	l, ok := ls.leases.Get(id)
	if !ok {
		return
	}
	l.Remaining = remaining
	ls.set(l)
	if rows != nil {
		key, value := l.encode()
		rows.Put(store.Lease, key, value)
	}
}

func (ls *Leases) set(l Lease) {
	ls.leases.Set(l.ID, l)
	ls.view = View{}
}

// Attach attaches a key to a lease, so that it is deleted with the lease. It reports whether the
// lease exists. A key may belong to at most one lease, so the caller must detach it from its
// previous lease.
func (ls *Leases) Attach(id ID, key Key) bool {
	if _, ok := ls.leases.Get(id); !ok {
		return false
	}
	ls.keys.Set(attachment{id, key})
	ls.view = View{}
	return true
}

// Detach removes the key from the lease, if it is attached.
func (ls *Leases) Detach(id ID, key Key) {
	if _, ok := ls.keys.Delete(attachment{id, key}); ok {
		ls.view = View{}
	}
}

// Now returns a view of the live data without copying it. The view is valid only until the next
// change.
func (ls *Leases) Now() View { return View{leases: ls.leases, keys: ls.keys} }

// View returns an immutable snapshot of the leases and their keys. It takes constant time, and
// reuses the previous snapshot if nothing has changed.
func (ls *Leases) View() View {
	if ls.view.leases == nil {
		ls.view = View{leases: ls.leases.Copy(), keys: ls.keys.Copy()}
	}
	return ls.view
}

// rowKey returns the key of a lease's row.
func rowKey(id ID) []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(id))
}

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

// Fields of leasepb.Lease, the value of a lease's row.
const (
	fieldID        wire.Number = 1
	fieldTTL       wire.Number = 2
	fieldRemaining wire.Number = 3
)

// encode returns a lease's row, in one allocation.
func (l Lease) encode() (key, value []byte) {
	const idBytes = 8
	b := make([]byte, 0, idBytes+3*(1+binary.MaxVarintLen64))
	b = binary.BigEndian.AppendUint64(b, uint64(l.ID))
	b = wire.AppendInt(b, fieldID, uint64(l.ID))
	b = wire.AppendInt(b, fieldTTL, uint64(l.TTL))
	b = wire.AppendInt(b, fieldRemaining, uint64(l.Remaining))
	return b[:idBytes:idBytes], b[idBytes:]
}

// decode decodes a row that encode or etcd wrote. It skips unknown fields.
func decode(b []byte) (Lease, error) {
	var l Lease
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsVarint(fieldID):
			l.ID = ID(r.Uint)
		case r.IsVarint(fieldTTL):
			l.TTL = int64(r.Uint)
		case r.IsVarint(fieldRemaining):
			l.Remaining = int64(r.Uint)
		}
	}
	if err := r.Err(); err != nil {
		return Lease{}, fmt.Errorf("the row is damaged: %w", err)
	}
	if l.ID == 0 {
		return Lease{}, errors.New("the row is damaged: it has no lease ID")
	}
	return l, nil
}
