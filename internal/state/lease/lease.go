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

	"github.com/tidwall/btree"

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
