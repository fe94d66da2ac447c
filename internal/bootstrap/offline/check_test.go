package offline

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// altered copies a database with the given options, which change its rows, and returns the copy's
// path.
func altered(t *testing.T, path string, a store.CopyOptions) string {
	t.Helper()
	from := testkit.Value(store.Open(path, store.Options{InitialMmapBytes: 1 << 20, ReadOnly: true}))(t)
	to := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, from.CopyInto(t.Context(), to, a))
	testkit.Must(t, from.Close())
	return to
}

func wantFinding(t *testing.T, r *Report, w Severity, word string) {
	t.Helper()
	for _, f := range r.Findings {
		if f.Severity == w && strings.Contains(f.Where+": "+f.Problem, word) {
			if w == SeverityError && f.Remedy == "" {
				t.Errorf("no remedy: %+v", f)
			}
			return
		}
	}
	t.Errorf("no %s %q: %+v", w, word, r.Findings)
}

func TestEachPartOfADatabaseIsChecked(t *testing.T) {
	whole := sample(t, "etcd-3.7.3.db")
	rev := func(main int64) []byte { return mvcc.Revision{Main: main}.AppendRowKey(nil) }
	id := func(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }
	for name, c := range map[string]struct {
		change func(rows *store.Batch)
		weight Severity
		word   string
	}{
		"a revision is missing":   {func(b *store.Batch) { b.Delete(store.Key, rev(40)) }, SeverityError, "40_0 is missing"},
		"a row is no key-value":   {func(b *store.Batch) { b.Put(store.Key, rev(41), []byte{0xff}) }, SeverityError, "revision 41_0"},
		"a row is of no revision": {func(b *store.Batch) { b.Put(store.Key, []byte("zz"), nil) }, SeverityError, "is not a revision"},
		"a key out of nothing": {
			func(b *store.Batch) { b.Put(store.Key, rev(56), []byte("\x0a\x03new\x10\x05\x18\x38\x20\x07")) }, SeverityError,
			`key "new": version 7 (created at 5) has no previous version`,
		},
		"a change of nothing":   {func(b *store.Batch) { b.Put(store.Key, append(rev(56), 't'), []byte("\x0a\x03new")) }, SeverityError, `deletes "new"`},
		"a lease is unreadable": {func(b *store.Batch) { b.Put(store.Lease, id(5), []byte{0xff}) }, SeverityError, "bucket lease"},
		"a lease is another's":  {func(b *store.Batch) { b.Put(store.Lease, id(5), []byte{8, 6, 16, 9}) }, SeverityError, "contains a different lease"},
		"a lease is gone":       {func(b *store.Batch) { b.Delete(store.Lease, id(1001)) }, SeverityNote, ""},
		"a member is no member": {func(b *store.Batch) { b.Put(store.Members, []byte("zz"), []byte("{}")) }, SeverityError, "bucket members"},
		"an alarm":              {func(*store.Batch) {}, SeverityWarning, "the alarm NOSPACE of member 4d is active"},
		"an alarm is none":      {func(b *store.Batch) { b.Put(store.Alarm, []byte{0xff}, nil) }, SeverityError, "bucket alarm"},
		"a role is none":        {func(b *store.Batch) { b.Put(store.AuthRoles, []byte("r"), []byte{0xff}) }, SeverityError, "bucket authRoles"},
		"a user has no role":    {func(b *store.Batch) { b.Put(store.AuthUsers, []byte("u"), []byte("\x0a\x01u\x1a\x01x")) }, SeverityWarning, `user "u" has the role "x"`},
		"a role is not UTF-8":   {func(b *store.Batch) { b.Put(store.AuthUsers, []byte("u"), []byte("\x0a\x01u\x1a\x01\xff")) }, SeverityWarning, `user "u" has the role "\xff"`},
		"nobody is root":        {func(b *store.Batch) { b.Put(store.Auth, []byte("authEnabled"), []byte{1}) }, SeverityError, "no user has the root role"},
		"a later version":       {func(b *store.Batch) { b.Put(store.Cluster, []byte("clusterVersion"), []byte("3.9.0")) }, SeverityError, "the cluster version is 3.9.0"},
		"an unknown bucket":     {func(b *store.Batch) { b.Put("strange", []byte("a"), []byte("b")) }, SeverityNote, "bucket strange"},
		"a compaction of none":  {func(b *store.Batch) { b.Put(store.Meta, []byte("scheduledCompactRev"), []byte("x")) }, SeverityError, "scheduledCompactRev"},
	} {
		t.Run(name, func(t *testing.T) {
			rows := &store.Batch{}
			c.change(rows)
			r, err := CheckFile(t.Context(), altered(t, whole, store.CopyOptions{Rows: rows, ConsistentIndex: store.ConsistentIndex{Index: 60, Term: 2}}), Options{})
			testkit.Must(t, err)
			wantFinding(t, r, c.weight, c.word)
			if r.Intact() != (c.weight != SeverityError) {
				t.Errorf("intact: %t, %+v", r.Intact(), r.Findings)
			}
		})
	}
}

func TestCheckDetectsGapBetweenWALAndDatabase(t *testing.T) {
	dir := newUsedMember(t)
	db, log := filepath.Join(dir, "member/snap/db"), filepath.Join(dir, "member/wal")
	good := testkit.Value(os.ReadFile(db))(t)
	check := func(w Severity, word string) {
		t.Helper()
		r := testkit.Value(CheckMember(t.Context(), options(dir), Options{}))(t)
		wantFinding(t, r, w, word)
		if w == SeverityError && r.Intact() {
			t.Errorf("%q is intact", word)
		}
	}
	put := func(a store.CopyOptions) {
		t.Helper()
		testkit.Must(t, os.Rename(altered(t, db, a), db))
	}
	put(store.CopyOptions{ConsistentIndex: store.ConsistentIndex{Index: 500, Term: 1}})
	check(SeverityError, "acknowledged entries are missing")
	testkit.Must(t, os.WriteFile(db, good, 0o600))
	put(store.CopyOptions{ConsistentIndex: store.ConsistentIndex{Index: 90, Term: 7}})
	check(SeverityError, "does not belong to the same member")
	testkit.Must(t, os.WriteFile(db, good, 0o600))
	put(store.CopyOptions{ConsistentIndex: store.ConsistentIndex{Index: 0}, SkipRows: []store.Bucket{store.Key}})
	check(SeverityError, "whether the WAL still has the entries in between")
	testkit.Must(t, os.Remove(db))
	check(SeverityError, "it is missing")
	testkit.Must(t, os.WriteFile(db, good, 0o600))
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "member/snap/tmp12"), nil, 0o600))
	check(SeverityNote, "the next start removes it")
	segments := testkit.Value(filepath.Glob(filepath.Join(log, "*.wal")))(t)
	if len(segments) < 3 {
		t.Fatalf("segments %q", segments)
	}
	testkit.Must(t, os.Rename(segments[1], segments[1]+".away"))
	check(SeverityError, "is missing between")
	testkit.Must(t, os.RemoveAll(log))
	check(SeverityError, "the WAL is missing")
}
