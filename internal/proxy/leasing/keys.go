package leasing

import (
	"container/list"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/base/wire"
)

const (
	maxOwned        = 10000           // limit on keys that are owned, being acquired or being released
	ownedBytes      = 64 << 20        // limit on the memory of the owned keys and their values
	maxPaused       = 10000           // limit on keys whose acquisition is paused
	pauseFor        = 2 * time.Second // pause after contention with another owner or writer; same as in etcd
	maxPastSessions = 16              // past sessions to remember, because their leases may outlive them
	maxReadBefore   = 4096            // limit on keys remembered as read once
	entrySize       = 256             // memory overhead per key
)

// ownedKeys is the table of keys that this proxy owns. The leasing protocol guarantees that no
// other client writes an owned key until the proxy releases it. The table is safe for concurrent
// use and makes no RPCs.
type ownedKeys struct {
	mu           sync.Mutex
	watching     bool    // the ownership keys are being watched, so revocation requests will be seen
	session      int64   // the lease attached to the ownership keys, or 0
	pastSessions []int64 // the leases of recently ended sessions
	validity     leaseValidity

	all        map[string]*entry
	order      *list.List // LRU list of *entry, most recently read first
	bytes      int
	acquiring  map[string]*acquisition
	deleting   map[string]int64     // released keys, with the create revision of the ownership key to delete
	wake       chan struct{}        // capacity 1; signals that deleting has grown
	paused     map[string]time.Time // when a key was released or could not be acquired; see pauseFor
	swept      time.Time            // when expired entries were last removed from paused
	readBefore map[string]bool      // keys that were read once and are not owned

	head     []byte // the encoded response header with the highest revision
	revision int64  // the revision in head
}

// entry is an owned key.
type entry struct {
	key     string
	created int64 // create revision of the ownership key
	place   *list.Element
	writes  int   // this proxy's writes in flight; the value is unknown until they finish
	changes int64 // incremented by each write
	known   bool  // kv and encoded hold the current value
	kv      *mvccpb.KeyValue
	encoded []byte // the encoded Range response for the key, without a header
}

func (e *entry) size() int { return 2*len(e.key) + 2*len(e.encoded) + entrySize }

// acquisition is an attempt to own a key.
type acquisition struct {
	key     string
	session int64
	lost    int64 // the highest revision at which the ownership key was revoked or deleted
}

// ReadToken lets a reader store the value that it read for an owned key, provided that the key has
// not been written in the meantime.
type ReadToken struct {
	entry   *entry
	changes int64
}

func newOwnedKeys() *ownedKeys {
	o := &ownedKeys{order: list.New(), wake: make(chan struct{}, 1)}
	o.resetLocked()
	return o
}

// resetLocked discards the session and its keys.
func (o *ownedKeys) resetLocked() {
	if o.session != 0 {
		o.pastSessions = append(o.pastSessions, o.session)
		o.pastSessions = o.pastSessions[max(0, len(o.pastSessions)-maxPastSessions):]
	}
	o.all = map[string]*entry{}
	o.acquiring = map[string]*acquisition{}
	o.deleting = map[string]int64{}
	o.paused = map[string]time.Time{}
	o.readBefore = map[string]bool{}
	o.order.Init()
	o.bytes = 0
	o.session = 0
	o.validity = leaseValidity{}
}

// startSession starts a session. Keys acquired from now on use its lease.
func (o *ownedKeys) startSession(session int64, v leaseValidity) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.session = session
	o.validity = v
}

// renewSession extends the validity of a session.
func (o *ownedKeys) renewSession(session int64, v leaseValidity) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.session == session {
		o.validity = v
	}
}

// endSession discards the session and all keys that it owned.
func (o *ownedKeys) endSession() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.resetLocked()
}

// setWatching records whether the ownership keys are being watched.
func (o *ownedKeys) setWatching(on bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.watching = on
}

// noteHeader keeps the response header with the highest revision. Responses served from owned keys
// use that header.
func (o *ownedKeys) noteHeader(head []byte) {
	revision := int64(wire.Find(head, headerRevision).Uint)
	o.mu.Lock()
	defer o.mu.Unlock()
	if revision > o.revision {
		o.head = append([]byte(nil), head...)
		o.revision = revision
	}
}

// read serves a single-key Range if the key is owned, its value is known and the session is still
// valid. If only the value is missing, it returns a token instead.
func (o *ownedKeys) read(key string, r *pb.RangeRequest) (resp []byte, revision int64, t *ReadToken) {
	o.mu.Lock()
	defer o.mu.Unlock()
	e := o.all[key]
	// The session's validity is checked after the request arrives and before the response is sent,
	// as linearizability requires.
	if e == nil || !o.validity.holds(time.Now()) {
		return nil, 0, nil
	}
	o.order.MoveToFront(e.place)
	switch {
	case e.writes > 0:
		return nil, 0, nil
	case !e.known:
		return nil, 0, &ReadToken{e, e.changes}
	case r.KeysOnly || r.CountOnly:
		return rangeResponse(o.head, requestedFields(e.kv, r), e.kv != nil), o.revision, nil
	}
	resp = make([]byte, 0, len(o.head)+len(e.encoded)+8)
	return append(wire.AppendBytes(resp, responseHeader, o.head), e.encoded...), o.revision, nil
}

// learn stores the value that the holder of a token has read, unless the key was written in the
// meantime.
func (o *ownedKeys) learn(t *ReadToken, kv *mvccpb.KeyValue) {
	o.mu.Lock()
	defer o.mu.Unlock()
	e := t.entry
	if o.all[e.key] == e && e.writes == 0 && e.changes == t.changes {
		o.storeLocked(e, kv)
	}
}

// storeLocked stores the value of a key. It releases the key instead if the value is too large or
// the key has a lease. The end of a lease deletes the key without a write, so the owner would not
// be asked first.
func (o *ownedKeys) storeLocked(e *entry, kv *mvccpb.KeyValue) {
	if kv.GetLease() != 0 {
		o.releaseLocked(e)
		return
	}
	o.bytes -= e.size()
	e.kv = kv
	e.encoded = rangeResponse(nil, kv, kv != nil)
	e.known = true
	o.bytes += e.size()
	if e.size() > ownedBytes/4 {
		o.releaseLocked(e)
		return
	}
	for o.bytes > ownedBytes {
		o.releaseLocked(o.order.Back().Value.(*entry))
	}
}

// tryAcquire starts acquiring a key, or returns nil if the key may not be acquired now. Acquiring
// costs a write, so a key is acquired only on its second read.
func (o *ownedKeys) tryAcquire(key string) *acquisition {
	o.mu.Lock()
	defer o.mu.Unlock()
	switch {
	case o.session == 0 || !o.watching || o.all[key] != nil || o.acquiring[key] != nil || !o.validity.holds(time.Now()):
		return nil
	case o.deleting[key] != 0, o.pausedLocked(key):
		return nil
	case !o.readBefore[key]:
		if len(o.readBefore) >= maxReadBefore {
			clear(o.readBefore)
		}
		o.readBefore[key] = true
		return nil
	case len(o.all)+len(o.acquiring)+len(o.deleting) >= maxOwned:
		if last := o.order.Back(); last != nil {
			o.releaseLocked(last.Value.(*entry))
		}
		return nil
	}
	delete(o.readBefore, key)
	a := &acquisition{key: key, session: o.session}
	o.acquiring[key] = a
	return a
}

// notAcquired records that a key could not be acquired, or that the outcome is unknown.
func (o *ownedKeys) notAcquired(a *acquisition) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.acquiring[a.key] == a {
		delete(o.acquiring, a.key)
		o.pauseLocked(a.key)
	}
}

// acquired records that the proxy now owns a key. The parameter created is the create revision of
// the ownership key, and kv is the key's value at that revision.
func (o *ownedKeys) acquired(a *acquisition, created int64, kv *mvccpb.KeyValue) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.acquiring[a.key] != a || o.session != a.session {
		return // the session has ended, and the ownership with it
	}
	delete(o.acquiring, a.key)
	if a.lost > created {
		o.deleteLocked(a.key, created)
		return
	}
	e := &entry{key: a.key, created: created}
	o.all[e.key] = e
	e.place = o.order.PushFront(e)
	o.bytes += e.size()
	o.storeLocked(e, kv)
}

// disown schedules the deletion of an ownership key that has this proxy's lease but no matching
// entry in the table.
func (o *ownedKeys) disown(key string, created int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.disownLocked(key, created)
}

func (o *ownedKeys) disownLocked(key string, created int64) {
	if e := o.all[key]; e != nil && e.created <= created {
		o.removeLocked(e)
	}
	if a := o.acquiring[key]; a != nil {
		a.lost = max(a.lost, created+1)
	}
	o.deleteLocked(key, created)
}

// revokeRequested releases a key because another writer has requested it.
func (o *ownedKeys) revokeRequested(key string, created, revision, lease int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if lease != o.session || o.session == 0 {
		return
	}
	if a := o.acquiring[key]; a != nil {
		a.lost = max(a.lost, revision)
	}
	o.disownLocked(key, created)
}

// ownershipDeleted records that an ownership key was deleted, for any reason.
func (o *ownedKeys) ownershipDeleted(key string, revision int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if e := o.all[key]; e != nil && e.created < revision {
		o.removeLocked(e)
		o.pauseLocked(key)
	}
	if a := o.acquiring[key]; a != nil {
		a.lost = max(a.lost, revision)
	}
}

// owns reports whether the table has an entry for the ownership key with the given create revision.
func (o *ownedKeys) owns(key string, created int64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	e := o.all[key]
	return e != nil && e.created == created
}

// isOurLease reports whether a lease belongs to the current session or a recent one.
func (o *ownedKeys) isOurLease(lease int64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return lease != 0 && (lease == o.session || slices.Contains(o.pastSessions, lease))
}

// pausedLocked reports whether acquiring a key is paused because another writer or owner recently
// wanted it.
func (o *ownedKeys) pausedLocked(key string) bool {
	now := time.Now()
	if len(o.paused) >= maxPaused && now.Sub(o.swept) > pauseFor {
		o.swept = now
		for k, since := range o.paused {
			if now.Sub(since) >= pauseFor {
				delete(o.paused, k)
			}
		}
	}
	since, ok := o.paused[key]
	return ok && now.Sub(since) < pauseFor || len(o.paused) >= maxPaused
}

func (o *ownedKeys) pauseLocked(key string) {
	if len(o.paused) < maxPaused { // when the map is full, pausedLocked pauses all keys
		o.paused[key] = time.Now()
	}
}

// releaseLocked gives up the ownership of a key.
func (o *ownedKeys) releaseLocked(e *entry) {
	o.removeLocked(e)
	o.deleteLocked(e.key, e.created)
}

// deleteLocked schedules the deletion of an ownership key.
func (o *ownedKeys) deleteLocked(key string, created int64) {
	o.pauseLocked(key)
	o.deleting[key] = max(o.deleting[key], created)
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

// removeLocked removes an entry from the table.
func (o *ownedKeys) removeLocked(e *entry) {
	if o.all[e.key] != e {
		return
	}
	delete(o.all, e.key)
	o.order.Remove(e.place)
	o.bytes -= e.size()
}

// toDelete returns at most limit ownership keys to delete, with their create revisions.
func (o *ownedKeys) toDelete(limit int) map[string]int64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	batch := map[string]int64{}
	for key, created := range o.deleting {
		if len(batch) == limit {
			break
		}
		batch[key] = created
	}
	return batch
}

// markDeleted records that ownership keys have been deleted.
func (o *ownedKeys) markDeleted(batch map[string]int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for key, created := range batch {
		if o.deleting[key] == created {
			delete(o.deleting, key)
		}
	}
}

// counts returns the number of owned keys and the number of keys that are being released.
func (o *ownedKeys) counts() (owned, released int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.all), len(o.deleting)
}
