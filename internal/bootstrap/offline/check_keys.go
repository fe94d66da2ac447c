package offline

import (
	"fmt"
	"maps"
	"slices"

	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// keyChecker checks the rows of the key bucket in revision order.
type keyChecker struct {
	c         *checker
	leases    *lease.Leases // nil if the leases are unreadable
	compacted int64         // rows up to this revision may have been removed; -1 if never compacted
	newest    map[string]latestRecord
	last      mvcc.Revision // revision of the previous row
	rows      int64
	errors    int
	orphaned  int // live keys whose lease does not exist
}

// latestRecord summarizes the newest row of a key.
type latestRecord struct {
	create, main, version, lease int64
	deleted                      bool
}

func newKeyChecker(c *checker, leases *lease.Leases) *keyChecker {
	return &keyChecker{c: c, leases: leases, compacted: -1, newest: map[string]latestRecord{}}
}

// readCompaction reads the compacted revision.
func (k *keyChecker) readCompaction(r store.Reader) error {
	for _, name := range []string{"scheduledCompactRev", "finishedCompactRev"} {
		v := r.Value(store.Meta, []byte(name))
		if v == nil {
			continue
		}
		rev, _, err := mvcc.ParseRowKey(v)
		if err != nil {
			return fmt.Errorf("record %s: %w", name, err)
		}
		k.compacted = max(k.compacted, rev.Main)
	}
	return nil
}

func (k *keyChecker) addError(format string, args ...any) {
	k.errors++
	if k.errors <= maxErrors {
		k.c.add(SeverityError, k.c.bucket(store.Key), k.c.remedy, format, args...)
	}
}

func (k *keyChecker) checkRow(row, value []byte) {
	k.rows++
	rev, deleted, err := mvcc.ParseRowKey(row)
	if err != nil {
		k.addError("%v", err)
		return
	}
	kv, err := mvcc.Parse(value)
	if err != nil {
		k.addError("revision %v: %v", rev, err)
		return
	}
	k.checkOrder(rev)
	k.last = rev
	switch {
	case len(value) == 0: // a restore wrote this row to bump the revision
		if k.compacted < rev.Main {
			k.addError("revision %v has no value but is not compacted", rev)
		}
	case len(kv.Key) == 0:
		k.addError("revision %v has no key", rev)
	case !deleted && (kv.Mod != rev.Main || kv.Create < 1 || kv.Create > kv.Mod || kv.Version < 1):
		k.addError("revision %v, key %q: create revision %d, mod revision %d and version %d are inconsistent",
			rev, kv.Key, kv.Create, kv.Mod, kv.Version)
	case rev.Main > k.compacted:
		k.checkSuccessor(rev, deleted, &kv)
	}
	k.newest[string(kv.Key)] = latestRecord{create: kv.Create, main: rev.Main, version: kv.Version, lease: kv.Lease, deleted: deleted}
}

// checkOrder checks that no revision after the compacted one is missing.
func (k *keyChecker) checkOrder(rev mvcc.Revision) {
	if rev.Main <= k.compacted {
		return
	}
	want := mvcc.Revision{Main: max(k.last.Main, k.compacted, 1) + 1}
	if rev.Main == k.last.Main {
		want = mvcc.Revision{Main: rev.Main, Sub: k.last.Sub + 1}
	}
	if rev != want {
		k.addError("revision %v follows %v: %v is missing", rev, k.last, want)
	}
}

// checkSuccessor checks that a change of a key is consistent with the key's previous change.
func (k *keyChecker) checkSuccessor(rev mvcc.Revision, deleted bool, kv *mvcc.KeyValue) {
	before, ok := k.newest[string(kv.Key)]
	alive := ok && !before.deleted
	switch {
	case deleted && !alive:
		k.addError("revision %v deletes %q, which did not exist", rev, kv.Key)
	case deleted:
	case alive && (kv.Create != before.create || kv.Version != before.version+1):
		k.addError("revision %v, key %q: version %d (created at %d) follows version %d (created at %d)",
			rev, kv.Key, kv.Version, kv.Create, before.version, before.create)
	case !alive && (kv.Create != rev.Main || kv.Version != 1):
		k.addError("revision %v, key %q: version %d (created at %d) has no previous version", rev, kv.Key, kv.Version, kv.Create)
	}
}

// end adds the summary findings and returns the number of live keys.
func (k *keyChecker) end() (alive int) {
	for _, n := range k.newest {
		if n.deleted {
			continue
		}
		alive++
		if n.lease != 0 && k.leases != nil {
			if _, ok := k.leases.Now().Lease(lease.ID(n.lease)); !ok {
				k.orphaned++
			}
		}
	}
	if k.errors > maxErrors {
		k.c.add(SeverityError, k.c.bucket(store.Key), k.c.remedy, "and %d more", k.errors-maxErrors)
	}
	if k.orphaned > 0 {
		k.c.add(SeverityWarning, k.c.bucket(store.Lease), "delete the keys or write them again; nothing else will remove them",
			"%d keys are attached to leases that do not exist", k.orphaned)
	}
	return alive
}

// checkIndex builds the key index as a member does, and compares it with the rows.
func (k *keyChecker) checkIndex(file *store.File, r store.Reader) error {
	result, err := mvcc.Load(mvcc.Options{}, file.Read, r, func(mvcc.Key, int64) {})
	if err != nil {
		return err
	}
	if result.Revision() != k.c.Revision || result.Compacted() != k.compacted {
		k.addError("the index is at revision %d, compacted at %d, but the records give %d and %d",
			result.Revision(), result.Compacted(), k.c.Revision, k.compacted)
	}
	names := slices.Sorted(maps.Keys(k.newest))
	names = slices.DeleteFunc(names, func(name string) bool { return k.newest[name].deleted })
	at := 0
	err = result.View().Items(mvcc.Span{Key: []byte{}, End: []byte{0}}, func(i mvcc.Item) bool {
		if at == len(names) {
			at++
			return false
		}
		n := k.newest[names[at]]
		if n.main != i.Mod() || n.create != i.Create() || n.version != i.Version() || n.lease != i.Lease() {
			k.addError("the index disagrees with the newest record of key %q", names[at])
		}
		at++
		return true
	})
	if err != nil {
		return err
	}
	if at != len(names) {
		k.addError("the index does not have the same keys as the records, which have %d", len(names))
	}
	return nil
}
