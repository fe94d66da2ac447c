package bootstrap

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// The indexes of a WAL and a database from different clusters may match by coincidence.
func TestDatabaseOfAnotherClusterIsRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 5, 3)
	putMember(t, o, `{"id":7,"peerURLs":["http://a:2380"],"name":"n7","clientURLs":["http://a:2379"]}`)
	expectRejection(t, o, ErrInconsistent, "belongs to a cluster without this member")
}

func TestMissingDatabaseBehindASnapshotIsRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 2)
	mark(t, o, 2)
	testkit.Must(t, os.Remove(o.Paths().Database))
	expectRejection(t, o, ErrInconsistent, o.Paths().Database, "missing", "starts after entry 2", "restore")
}

func TestDatabaseOlderThanWALIsRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 3, 1)
	old := testkit.Value(os.ReadFile(o.Paths().Database))(t)
	runMember(t, o, 0, 3)
	mark(t, o, 3)
	testkit.Must(t, os.WriteFile(o.Paths().Database, old, 0o600))
	expectRejection(t, o, ErrInconsistent, o.Paths().Database, "ends at 1", "starts after entry 3", "put back the newer database")
}

func TestDatabaseNewerThanWALIsRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 0, 7)
	expectRejection(t, o, ErrInconsistent, o.Paths().Database, "up to 7", "ends at 1", "acknowledged entries are missing")
}

func TestMissingWALIsNotRecreated(t *testing.T) {
	t.Run("the database knows", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 3, 2)
		testkit.Must(t, os.RemoveAll(o.Paths().Log))
		expectRejection(t, o, ErrInconsistent, o.Paths().Database, "up to 2", "put the WAL back")
	})
	t.Run("a snapshot knows", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 0, 0)
		testkit.Must(t, os.RemoveAll(o.Paths().Log))
		testkit.Must(t, os.WriteFile(filepath.Join(o.Paths().Snap, "0000000000000002-0000000000000003.snap"), nil, 0o600))
		expectRejection(t, o, ErrInconsistent, "0000000000000003.snap", "put the WAL back")
	})
}

func TestCorruptFilesAreRejectedUnchanged(t *testing.T) {
	spoil := func(t *testing.T, path string, at int64, with string) {
		f, err := os.OpenFile(path, os.O_RDWR, 0)
		testkit.Must(t, err)
		_, err = f.WriteAt([]byte(with), at)
		testkit.Must(t, errors.Join(err, f.Close()))
	}
	t.Run("database", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 3, 2)
		spoil(t, o.Paths().Database, 0, strings.Repeat("x", 3*os.Getpagesize()))
		_, err := Open(t.Context(), o)
		if _, ok := errors.AsType[*store.CorruptError](err); !ok {
			t.Fatal(err)
		}
		expectRejection(t, o, nil, o.Paths().Database, "corrupt", "if the other members are healthy, fetch the data from them (kvd member rejoin); restore the cluster from a snapshot (kvd snapshot restore) only if")
	})
	t.Run("truncated database", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 3, 2)
		testkit.Must(t, os.Truncate(o.Paths().Database, int64(os.Getpagesize())))
		expectRejection(t, o, nil, o.Paths().Database, "corrupt", "is truncated")
	})
	t.Run("log", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 5, 2)
		segments, err := filepath.Glob(filepath.Join(o.Paths().Log, "*.wal"))
		testkit.Must(t, err)
		spoil(t, segments[0], 150, "xxxx")
		_, err = Open(t.Context(), o)
		if _, ok := errors.AsType[*wal.CorruptError](err); !ok {
			t.Fatal(err)
		}
		expectRejection(t, o, nil, segments[0], "corrupt", "at offset", "restore")
	})
	t.Run("no segment is whole", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 5, 2)
		segments := testkit.Value(filepath.Glob(filepath.Join(o.Paths().Log, "*.wal")))(t)
		testkit.Must(t, os.Truncate(segments[0], 0))
		expectRejection(t, o, nil, segments[0], "corrupt")
	})
}

func TestOnlySupportedStorageVersionsAreAccepted(t *testing.T) {
	for version, ok := range map[string]bool{
		"": true, "3.5.0": true, "3.6.0": true, "3.7.0": true,
		"3.4.0": false, "3.8.0": false, "4.0.0": false, "new": false,
	} {
		t.Run(version, func(t *testing.T) {
			o := singleMember(t.TempDir())
			runMember(t, o, 2, 2)
			if version != "" {
				put(t, o, store.Meta, "storageVersion", version)
			}
			if !ok {
				expectRejection(t, o, ErrVersion, o.Paths().Database, `version "`+version+`" is not supported`, "start the version that wrote it")
				return
			}
			m := testkit.Value(Open(t.Context(), o))(t)
			testkit.Must(t, m.Close())
		})
	}
}

func TestDirectoryWithoutMemberIsRejected(t *testing.T) {
	for _, c := range []struct {
		name string
		make func(dir string) error
		kind error
		part string
	}{
		{"proxy", func(dir string) error { return os.Mkdir(filepath.Join(dir, "proxy"), 0o700) }, ErrNotAMember, "proxy"},
		{"both", func(dir string) error {
			return errors.Join(os.Mkdir(filepath.Join(dir, "proxy"), 0o700), os.Mkdir(filepath.Join(dir, "member"), 0o700))
		}, nil, "both member and proxy directories exist"},
		{"file", func(dir string) error { return os.WriteFile(filepath.Join(dir, "member"), nil, 0o600) }, nil, "not a directory"},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := singleMember(t.TempDir())
			testkit.Must(t, c.make(o.DataDir))
			expectRejection(t, o, c.kind, o.DataDir, c.part)
		})
	}
	t.Run("the data directory is a file", func(t *testing.T) {
		o := singleMember(filepath.Join(t.TempDir(), "data"))
		testkit.Must(t, os.WriteFile(o.DataDir, nil, 0o600))
		_, err := Open(t.Context(), o)
		if !errors.Is(err, syscall.ENOTDIR) || !strings.Contains(err.Error(), o.DataDir) {
			t.Error(err)
		}
	})
}

// fragmented creates a member whose database consists mostly of free pages, and returns the options
// to reopen it.
func fragmented(t *testing.T) Options {
	t.Helper()
	dir := t.TempDir()
	url := []string{"http://127.0.0.1:2380"}
	o := Options{
		DataDir: filepath.Join(dir, "data"), Name: "a", Token: "t",
		Cluster: []Seed{{Name: "a", PeerURLs: url}}, Advertised: url,
		Store: store.Options{InitialMmapBytes: 64 << 20},
	}
	m := testkit.Value(Open(t.Context(), o))(t)
	at := testkit.Value(m.consistentIndex())(t)
	var rows, gone store.Batch
	for i := range 4096 {
		key := fmt.Appendf(nil, "%8d", i)
		rows.Put(store.Lease, key, bytes.Repeat([]byte("x"), 1024))
		gone.Delete(store.Lease, slices.Clone(key))
	}
	testkit.Must(t, errors.Join(m.Store.Commit(at, &rows), m.Store.Commit(at, &gone), m.Close()))
	return o
}

func TestStartDefragmentsAboveThreshold(t *testing.T) {
	o := fragmented(t)
	for _, c := range []struct {
		threshold int64
		rewritten bool
	}{
		{0, false},
		{64 << 20, false},
		{4 << 20, true},
		{4 << 20, false}, // already defragmented
	} {
		var status []string
		var logged bytes.Buffer
		o.DefragmentFrom = c.threshold
		o.Progress = func(text string) { status = append(status, text) }
		o.Logger = slog.New(slog.NewTextHandler(&logged, nil))
		m := testkit.Value(Open(t.Context(), o))(t)
		size, free := m.Store.Size(), m.Store.Size()-m.Store.InUse()
		if err := m.Close(); err != nil {
			t.Error(err)
		}
		told := slices.ContainsFunc(status, func(s string) bool { return strings.HasPrefix(s, "defragmenting the database: ") })
		if told != c.rewritten {
			t.Errorf("threshold %d: status %q", c.threshold, status)
		}
		if c.rewritten && (size > 1<<20 || free > 1<<19) {
			t.Errorf("threshold %d: %d bytes, %d free", c.threshold, size, free)
		}
		if skipped := strings.Contains(logged.String(), "skipping defragmentation"); skipped != (c.threshold > 0 && !c.rewritten) {
			t.Errorf("threshold %d: %s", c.threshold, logged.String())
		}
	}
}

func TestDefragmentationAtStartCanBeCanceled(t *testing.T) {
	o := fragmented(t)
	o.DefragmentFrom = 1 << 20
	ctx, cancel := context.WithCancel(t.Context())
	o.Progress = func(text string) {
		if strings.HasPrefix(text, "defragmenting") {
			cancel()
		}
	}
	if _, err := Open(ctx, o); !errors.Is(err, context.Canceled) {
		t.Errorf("%v", err)
	}
	o.Progress, o.DefragmentFrom = nil, 0
	m := testkit.Value(Open(t.Context(), o))(t)
	if err := m.Close(); err != nil {
		t.Error(err)
	}
}

func TestStartSkipsDefragmentationWithoutFreeSpace(t *testing.T) {
	o := fragmented(t)
	m := testkit.Value(Open(t.Context(), o))(t)
	defer func() {
		if err := m.Close(); err != nil {
			t.Error(err)
		}
	}()
	size := m.Store.Size()
	o.DefragmentFrom, o.Progress, o.Logger = 1<<20, func(string) {}, slog.New(slog.DiscardHandler)
	testkit.FailSyscalls(t, func() {
		if err := m.defragment(t.Context(), &o); err != nil {
			t.Errorf("a full disk: %v", err)
		}
	}, testkit.SyscallRule{Call: unix.SYS_PWRITE64, Error: unix.ENOSPC})
	if got := m.Store.Size(); got != size {
		t.Errorf("%d bytes, %d before", got, size)
	}
}
