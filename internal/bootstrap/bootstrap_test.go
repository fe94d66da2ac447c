package bootstrap

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sys/unix"

	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

func appendEmpty(t testing.TB, l *wal.Log) {
	t.Helper()
	last := testkit.Value(l.LastIndex())(t)
	index, term := last+1, uint64(1)
	testkit.Must(t, l.Append(&raftpb.HardState{Term: &term, Vote: new(uint64), Commit: &index},
		[]*raftpb.Entry{{Index: &index, Term: &term, Type: raftpb.EntryNormal.Enum()}}, true))
}

func TestOpenInitializesEmptyDirectory(t *testing.T) {
	o := singleMember(filepath.Join(t.TempDir(), "not", "there", "yet"))
	m, err := Open(t.Context(), o)
	testkit.Must(t, err)
	if !m.New {
		t.Error("it is not new")
	}
	last, err := m.Log.LastIndex()
	testkit.Must(t, err)
	if last != 1 {
		t.Errorf("the log has %d entries, want 1: the addition of the member", last)
	}
	id := m.ID
	testkit.Must(t, m.Close())
	for _, dir := range []string{o.DataDir, o.Paths().Member, o.Paths().Snap, o.Paths().Own, o.Paths().Log} {
		info := testkit.Value(os.Stat(dir))(t)
		if info.Mode().Perm() != 0o700 {
			t.Errorf("%s has mode %s", dir, info.Mode())
		}
	}
	o.Cluster, o.Name = nil, "other" // These options are ignored from now on.
	m, err = Open(t.Context(), o)
	testkit.Must(t, err)
	defer m.Close()
	if m.New || m.ID != id {
		t.Errorf("reopened: new %v, member %s, want %s", m.New, m.ID, id)
	}
}

// The test recreates the state that a first start leaves if it crashes, for each step of the start.
func TestInterruptedFirstStartIsRepeated(t *testing.T) {
	want := func() *Member {
		m := testkit.Value(Open(t.Context(), singleMember(t.TempDir())))(t)
		testkit.Must(t, m.Close())
		return m
	}()
	mkdirs := func(t *testing.T, o Options) {
		for _, dir := range []string{o.Paths().Snap, o.Paths().Own} {
			testkit.Must(t, os.MkdirAll(dir, 0o700))
		}
	}
	write := func(t *testing.T, path, text string) { testkit.Must(t, os.WriteFile(path, []byte(text), 0o600)) }
	makeStore := func(t *testing.T, o Options) {
		f := testkit.Value(store.Open(o.Paths().Database, o.Store))(t)
		testkit.Must(t, f.Close())
	}
	for _, c := range []struct {
		name string
		make func(t *testing.T, o Options)
	}{
		{"data directory", func(t *testing.T, o Options) { testkit.Must(t, os.MkdirAll(o.DataDir, 0o700)) }},
		{"member directory", func(t *testing.T, o Options) { testkit.Must(t, os.MkdirAll(o.Paths().Member, 0o700)) }},
		{"all directories", mkdirs},
		{"lock", func(t *testing.T, o Options) {
			mkdirs(t, o)
			l := testkit.Value(datadir.Acquire(o.Paths().Own))(t)
			testkit.Must(t, l.Release())
		}},
		{"half a database", func(t *testing.T, o Options) {
			mkdirs(t, o)
			write(t, filepath.Join(o.Paths().Snap, "tmp.db"), strings.Repeat("x", 5000))
		}},
		{"an empty database, as etcd leaves it", func(t *testing.T, o Options) { mkdirs(t, o); write(t, o.Paths().Database, "") }},
		{"a database", func(t *testing.T, o Options) { mkdirs(t, o); makeStore(t, o) }},
		{"half a log", func(t *testing.T, o Options) {
			mkdirs(t, o)
			makeStore(t, o)
			testkit.Must(t, os.Mkdir(o.Paths().Log+".tmp", 0o700))
			write(t, filepath.Join(o.Paths().Log+".tmp", "0000000000000000-0000000000000000.wal"), strings.Repeat("x", 5000))
		}},
		{"an empty log directory", func(t *testing.T, o Options) { mkdirs(t, o); testkit.Must(t, os.Mkdir(o.Paths().Log, 0o700)) }},
		{"a log without entries", func(t *testing.T, o Options) {
			mkdirs(t, o)
			makeStore(t, o)
			l := testkit.Value(wal.Create(o.Paths().Log, wal.Identity{Member: uint64(want.ID), Cluster: uint64(want.Cluster)}, o.Log))(t)
			testkit.Must(t, l.Close())
		}},
		{"a log without entries and half of the next segment", func(t *testing.T, o Options) {
			mkdirs(t, o)
			makeStore(t, o)
			l := testkit.Value(wal.Create(o.Paths().Log, wal.Identity{Member: uint64(want.ID), Cluster: uint64(want.Cluster)}, o.Log))(t)
			testkit.Must(t, l.Close())
			write(t, filepath.Join(o.Paths().Log, "0.tmp"), "x")
		}},
		{"half of the first entries", func(t *testing.T, o Options) {
			o.Name = strings.Repeat("n", 1000) // The entries span more than one sector.
			o.Cluster = []Seed{{o.Name, []string{peerURL}}}
			runMember(t, o, 0, 0)
			tear(t, o)
		}},
		{"everything", func(t *testing.T, o Options) { runMember(t, o, 0, 0) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := singleMember(filepath.Join(t.TempDir(), "data"))
			c.make(t, o)
			m, err := Open(t.Context(), o)
			testkit.Must(t, err)
			last, err := m.Log.LastIndex()
			testkit.Must(t, err)
			if m.ID != want.ID || m.Cluster != want.Cluster || last != 1 {
				t.Errorf("member %s of cluster %s with %d entries, want %s of %s with 1", m.ID, m.Cluster, last, want.ID, want.Cluster)
			}
			testkit.Must(t, m.Close())
			left, err := filepath.Glob(filepath.Join(o.Paths().Snap, "tmp*"))
			testkit.Must(t, err)
			if _, err := os.Stat(o.Paths().Log + ".tmp"); err == nil || len(left) > 0 {
				t.Errorf("left over: %v, %v", left, err)
			}
			m, err = Open(t.Context(), o)
			testkit.Must(t, err)
			testkit.Must(t, m.Close())
		})
	}
}

// tear simulates a torn write of the WAL's last batch by clearing its last sector.
func tear(t *testing.T, o Options) {
	t.Helper()
	segments := testkit.Value(filepath.Glob(filepath.Join(o.Paths().Log, "*.wal")))(t)
	b := testkit.Value(os.ReadFile(segments[0]))(t)
	end := len(strings.TrimRight(string(b), "\x00"))
	clear(b[end&^511:])
	testkit.Must(t, os.WriteFile(segments[0], b, 0o600))
}

func TestInterruptedFirstStartRejectsChangedConfiguration(t *testing.T) {
	o := singleMember(t.TempDir())
	testkit.Must(t, os.MkdirAll(o.Paths().Snap, 0o700))
	l := testkit.Value(wal.Create(o.Paths().Log, wal.Identity{Member: 1, Cluster: 2}, o.Log))(t)
	testkit.Must(t, l.Close())
	// The failed start creates only an empty database.
	m, err := Open(t.Context(), o)
	if !errors.Is(err, ErrInconsistent) || !strings.Contains(err.Error(), "was interrupted") {
		t.Errorf("%v, %v", m, err)
	}
}

func TestOpenAcceptsRestoredDirectory(t *testing.T) {
	o := singleMember(t.TempDir())
	o.Name = "m1"
	unpack(t, o.DataDir)
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if got := m.ID.String(); m.New || got != "fa52afcbfa8a8338" {
		t.Errorf("new %v, member %s", m.New, got)
	}
	if rev := m.Machine.Revision(); rev != 6 {
		t.Errorf("revision %d, want 6", rev)
	}
	for key, want := range map[string]string{"a": "3", "b": "(none)", "c": "4"} {
		if got := value(t, m, key); !strings.Contains(got, want) {
			t.Errorf("%s is %s, want %s", key, got, want)
		}
	}
	if n := m.Machine.View().Leases.Len(); n != 1 {
		t.Errorf("%d leases, want 1", n)
	}
	if index, term := m.Machine.Applied(); index != 1 || term != 1 {
		t.Errorf("at entry %d of term %d, want 1 of 1", index, term)
	}
	if members := m.Machine.Members().Members(); len(members) != 1 || members[0].ID != m.ID {
		t.Errorf("members %v", members)
	}
}

func TestWALMayBeInSeparateDirectory(t *testing.T) {
	o := singleMember(t.TempDir())
	o.WALDir = filepath.Join(t.TempDir(), "fast", "disk", "wal")
	runMember(t, o, 3, 2)
	if !wal.Exists(o.WALDir) || wal.Exists(o.Paths().defaultWAL()) {
		t.Error("the log is not where it should be")
	}
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
	o.WALDir = ""
	expectRejection(t, o, ErrInconsistent, o.Paths().Database, "no WAL in "+o.Paths().defaultWAL())
}

// The WAL must be on the disk that the operator's symlink points to.
func TestWALDirectoryMayBeSymlink(t *testing.T) {
	o, disk := singleMember(t.TempDir()), filepath.Join(t.TempDir(), "disk")
	testkit.Must(t, os.Mkdir(disk, 0o700))
	o.WALDir = filepath.Join(t.TempDir(), "wal")
	testkit.Must(t, os.Symlink(disk, o.WALDir))
	for range 2 {
		runMember(t, o, 1, 0)
	}
	if !wal.Exists(disk) {
		t.Error("the log is not there")
	}
}

func TestWALDirIsRejectedIfDataDirectoryHasWAL(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 0) // Nothing is applied to the database yet.
	o.WALDir = filepath.Join(t.TempDir(), "wal")
	expectRejection(t, o, ErrInconsistent, "wal-dir", o.Paths().defaultWAL())
}

func TestMissingDatabaseIsRebuiltFromCompleteWAL(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 2)
	testkit.Must(t, os.Remove(o.Paths().Database))
	out := &testkit.Log{}
	o.Logger = out.Logger()
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if index, _ := m.Machine.Applied(); index != 0 || m.New {
		t.Errorf("at entry %d, new %v", index, m.New)
	}
	if last, err := m.Log.LastIndex(); last != 4 || err != nil {
		t.Errorf("the log ends at %d: %v", last, err)
	}
	if !strings.Contains(out.String(), "the database is missing") {
		t.Error(out.String())
	}
}

func TestUnusualDataDirectoriesCauseWarnings(t *testing.T) {
	o := singleMember(t.TempDir())
	testkit.Must(t, os.Chmod(o.DataDir, 0o755))
	testkit.Must(t, os.WriteFile(filepath.Join(o.DataDir, "notes"), nil, 0o600))
	out := &testkit.Log{}
	o.Logger = out.Logger()
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
	for _, part := range []string{"check file permission", "rwxr-xr-x", "found invalid file under data directory", "notes"} {
		if !strings.Contains(out.String(), part) {
			t.Errorf("%s\nlacks %q", out, part)
		}
	}
}

func TestLockErrorNamesHolderOfDirectory(t *testing.T) {
	o := singleMember(t.TempDir())
	m := testkit.Value(Open(t.Context(), o))(t)
	self := "process " + processID() + " ("
	if _, err := Open(t.Context(), o); !errors.Is(err, datadir.ErrHeld) || !strings.Contains(err.Error(), self) {
		t.Errorf("%v\nis not datadir.ErrHeld by %q", err, self)
	}
	testkit.Must(t, m.Close())

	// etcd does not use kvd's lock file. It locks only the database.
	db := testkit.Value(os.OpenFile(o.Paths().Database, os.O_RDWR, 0))(t)
	defer db.Close()
	testkit.Must(t, unix.Flock(int(db.Fd()), unix.LOCK_EX))
	if _, err := Open(t.Context(), o); !errors.Is(err, datadir.ErrHeld) || !strings.Contains(err.Error(), self) {
		t.Errorf("%v\nis not datadir.ErrHeld by %q", err, self)
	}
}

func TestWALInUseIsRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	o.WALDir = filepath.Join(t.TempDir(), "wal")
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	other := singleMember(t.TempDir())
	other.WALDir = o.WALDir
	if _, err := Open(t.Context(), other); !errors.Is(err, datadir.ErrHeld) || !strings.Contains(err.Error(), o.WALDir) {
		t.Errorf("%v", err)
	}
}

// fullDisk is a file system without free space.
type fullDisk struct{ vfs.OS }

func (f fullDisk) Open(name string, flag int, perm os.FileMode) (vfs.File, error) {
	file, err := f.OS.Open(name, flag, perm)
	return noSpace{file, name}, err
}

type noSpace struct {
	vfs.File
	name string
}

func (f noSpace) Allocate(int64) error {
	return &os.PathError{Op: "fallocate", Path: f.name, Err: syscall.ENOSPC}
}

func TestFirstStartReportsFullDiskAndCanBeRepeated(t *testing.T) {
	o := singleMember(t.TempDir())
	o.Log.Files = fullDisk{}
	_, err := Open(t.Context(), o)
	if !errors.Is(err, syscall.ENOSPC) || !strings.Contains(err.Error(), o.Paths().Log) || !strings.Contains(err.Error(), "the disk is full") {
		t.Errorf("%v", err)
	}
	m := testkit.Value(Open(t.Context(), singleMember(o.DataDir)))(t)
	if !m.New {
		t.Error("not a first start")
	}
	testkit.Must(t, m.Close())
}

func TestOpenReturnsOnCancellation(t *testing.T) {
	o := singleMember(t.TempDir())
	ctx, cancel := context.WithCancel(t.Context())
	o.Progress = func(string) { cancel() }
	if _, err := Open(ctx, o); !errors.Is(err, context.Canceled) {
		t.Errorf("%v", err)
	}
	m := testkit.Value(Open(t.Context(), singleMember(o.DataDir)))(t)
	testkit.Must(t, m.Close())
}

func TestDataDirectoryMayHaveAnyName(t *testing.T) {
	for _, name := range []string{"a[b", "[ab]", `a\b*?`, "a b\n", "-"} {
		o := singleMember(filepath.Join(t.TempDir(), name))
		testkit.Must(t, os.MkdirAll(o.Paths().Snap, 0o700))
		half := filepath.Join(o.Paths().Snap, "tmp.db") // left by a first start that crashed
		testkit.Must(t, os.WriteFile(half, []byte("half a database"), 0o600))
		m, err := Open(t.Context(), o)
		if err != nil {
			t.Errorf("%q: %v", name, err)
			continue
		}
		testkit.Must(t, m.Close())
		runMember(t, o, 3, 2)
	}
}
