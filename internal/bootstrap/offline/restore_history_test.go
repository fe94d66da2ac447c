package offline

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/bootstrap"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func restore(t *testing.T, o bootstrap.Options, bump uint64) {
	t.Helper()
	r := Restore{Snapshot: snapshot(t), Member: o, Bump: bump}
	testkit.Value(r.Run(t.Context(), Options{}))(t)
}

// appendLeaderEntry appends a new leader's first entry to a member's WAL. If flushed is true, it also applies
// the entry to the database.
func appendLeaderEntry(t *testing.T, o bootstrap.Options, flushed bool) {
	t.Helper()
	m := testkit.Value(bootstrap.Open(t.Context(), o))(t)
	last := testkit.Value(m.Log.LastIndex())(t)
	index, term := last+1, uint64(2)
	testkit.Must(t, m.Log.Append(&raftpb.HardState{Term: &term, Vote: new(uint64), Commit: &index}, []*raftpb.Entry{{Index: &index, Term: &term}}, true))
	if flushed {
		testkit.Must(t, m.Store.Commit(store.ConsistentIndex{Index: index, Term: term}))
	}
	testkit.Must(t, m.Close())
}

func wantOpens(t *testing.T, o bootstrap.Options) {
	t.Helper()
	m := testkit.Value(bootstrap.Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
	report := testkit.Value(CheckMember(t.Context(), o, Options{}))(t)
	if !report.Intact() {
		t.Errorf("%+v", report.Findings)
	}
}

// wantMismatch checks that both a start and a check reject the member.
func wantMismatch(t *testing.T, o bootstrap.Options, parts ...string) {
	t.Helper()
	for range 2 { // A rejected start leaves nothing that lets the next start succeed.
		m, err := bootstrap.Open(t.Context(), o)
		if err == nil {
			m.Close()
			t.Fatal("it starts")
		}
		for _, part := range append(parts, o.Paths().Database, o.Paths().Log) {
			if !errors.Is(err, bootstrap.ErrInconsistent) || !strings.Contains(err.Error(), part) {
				t.Errorf("%v\nlacks %q", err, part)
			}
		}
	}
	report := testkit.Value(CheckMember(t.Context(), o, Options{}))(t)
	if report.Intact() {
		t.Error("the check calls it intact")
	}
}

func TestRestoredDatabaseIsRejectedWithOldWAL(t *testing.T) {
	for name, begin := range map[string]func(*testing.T, bootstrap.Options){
		"belongs to a cluster that was bootstrapped empty": func(*testing.T, bootstrap.Options) {},
		"of an earlier restore":                            func(t *testing.T, o bootstrap.Options) { restore(t, o, 10) },
	} {
		t.Run(name, func(t *testing.T) {
			service := options(filepath.Join(t.TempDir(), "data"))
			service.WALDir = filepath.Join(t.TempDir(), "disk")
			begin(t, service)
			appendLeaderEntry(t, service, true)
			testkit.Must(t, os.RemoveAll(service.DataDir))
			restore(t, options(service.DataDir), 10)
			below := filepath.Join(service.DataDir, "member", "wal")
			wantMismatch(t, service, "have diverged", "it would undo the restore", "there is another WAL in "+below)

			// as the error advises
			testkit.Must(t, errors.Join(os.RemoveAll(service.WALDir), os.Rename(below, service.WALDir)))
			wantOpens(t, service)
		})
	}
}

func TestRestoredMemberThatHasRunIsRejectedWithOldWAL(t *testing.T) {
	service := options(filepath.Join(t.TempDir(), "data"))
	service.WALDir = filepath.Join(t.TempDir(), "disk")
	appendLeaderEntry(t, service, true)
	testkit.Must(t, os.RemoveAll(service.DataDir))
	restore(t, options(service.DataDir), 10)
	appendLeaderEntry(t, options(service.DataDir), true) // a manual trial run without wal-dir
	wantMismatch(t, service, "the WAL belongs to a cluster that was bootstrapped empty")
}

func TestDatabaseWithDivergedHistoryIsRejected(t *testing.T) {
	here, there := options(filepath.Join(t.TempDir(), "data")), options(filepath.Join(t.TempDir(), "data"))
	restore(t, there, 10)
	appendLeaderEntry(t, there, true)
	appendLeaderEntry(t, here, true)
	testkit.Must(t, os.Rename(there.Paths().Database, here.Paths().Database))
	wantMismatch(t, here, "began with revision 1 at entry 1", "revision 65 at entry 2")
}

func TestRestoredMemberRestartsAfterCrashBeforeFirstFlush(t *testing.T) {
	o := options(filepath.Join(t.TempDir(), "data"))
	restore(t, o, 10)
	o.WALDir = filepath.Join(t.TempDir(), "disk") // The WAL is copied there, so there are two.
	testkit.Must(t, os.CopyFS(o.WALDir, os.DirFS(filepath.Join(o.DataDir, "member", "wal"))))
	appendLeaderEntry(t, o, false)
	wantOpens(t, o)
	appendLeaderEntry(t, o, true)
	testkit.Must(t, os.RemoveAll(o.Paths().Own)) // as in the data of etcd and of earlier versions
	wantOpens(t, o)
}

// The directory may be a mount point, which cannot be replaced.
func TestRestoreUsesExistingWALDirectoryInPlace(t *testing.T) {
	o := options(filepath.Join(t.TempDir(), "data"))
	o.WALDir = filepath.Join(t.TempDir(), "disk")
	// The last is left over from a restore that crashed.
	for _, name := range []string{"lost+found", "disk.bad-old", "wal.restoring"} {
		testkit.Must(t, os.MkdirAll(filepath.Join(o.WALDir, name), 0o700))
	}
	before := testkit.Value(os.Stat(o.WALDir))(t)
	restore(t, o, 10)
	after := testkit.Value(os.Stat(o.WALDir))(t)
	if left, _ := os.ReadDir(o.WALDir); !os.SameFile(before, after) || len(left) != 3 {
		t.Errorf("the directory was replaced, or holds %v", left)
	}
	wantOpens(t, o)
}

// An operator undoes a restore by moving the old data directory back, but forgets wal-dir.
func TestOldDataDirectoryIsRejectedWithRestoredWAL(t *testing.T) {
	service := options(filepath.Join(t.TempDir(), "data"))
	service.WALDir = filepath.Join(t.TempDir(), "disk")
	aside := filepath.Join(t.TempDir(), "aside")
	restore(t, service, 10)
	appendLeaderEntry(t, service, true)
	testkit.Must(t, os.Rename(service.DataDir, aside))
	segments := testkit.Value(filepath.Glob(filepath.Join(service.WALDir, "*.wal")))(t)
	for _, segment := range segments { // Other files stay in place.
		testkit.Must(t, os.Remove(segment))
	}
	restore(t, service, 1000)
	appendLeaderEntry(t, service, true)
	wantOpens(t, service)
	testkit.Must(t, errors.Join(os.RemoveAll(service.DataDir), os.Rename(aside, service.DataDir)))
	wantMismatch(t, service, "the WAL began with revision 1055 at entry 1")
}
