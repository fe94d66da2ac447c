package offline

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/bootstrap"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func TestRestoreRemovesLeftoversOfCrashedRestore(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	left := filepath.Join(dir, "member.restoring", "snap")
	testkit.Must(t, os.MkdirAll(left, 0o700))
	testkit.Must(t, os.WriteFile(filepath.Join(left, "db"), []byte("half"), 0o600))
	// old data from a rejoin, certificates, and another member
	beside := []string{"member.bad-1", "tls", "authority", "instance/member"}
	for _, name := range beside {
		testkit.Must(t, os.MkdirAll(filepath.Join(dir, name), 0o700))
	}
	r := Restore{Snapshot: snapshot(t), Member: options(dir)}
	result := testkit.Value(r.Run(t.Context(), Options{}))(t)
	if result.From != 55 || result.Revision != 55 || result.Alarms != 1 {
		t.Errorf("%+v", result)
	}
	wantStarts(t, dir)
	if entries, _ := os.ReadDir(dir); len(entries) != 1+len(beside) {
		t.Errorf("left: %v", entries)
	}
}

// Members of the old cluster that are still running must not mistake the new cluster for their own.
func TestRestoredClusterGetsNewID(t *testing.T) {
	seeds := []bootstrap.Seed{{Name: "n1", PeerURLs: []string{"http://127.0.0.1:1"}}, {Name: "n2", PeerURLs: []string{"http://127.0.0.1:2"}}}
	restore := func(file string, as bootstrap.Seed) (Outcome, string) {
		t.Helper()
		o := options(filepath.Join(t.TempDir(), "data"))
		o.Name, o.Cluster, o.Advertised = as.Name, seeds, as.PeerURLs
		r := Restore{Snapshot: file, Member: o, Unverified: true}
		result := testkit.Value(r.Run(t.Context(), Options{}))(t)
		return result, o.Paths().Database
	}
	old, database := restore(snapshot(t), seeds[0])
	one, _ := restore(database, seeds[0]) // with the old cluster's token
	two, _ := restore(database, seeds[1])
	if one.Cluster == old.Cluster || one.ID == old.ID || one.Cluster != two.Cluster || old.Token != "token" || one.Token == old.Token {
		t.Errorf("the old cluster is %v, new ones are %v and %v", old, one, two)
	}
}

// The restore checks the destination before it reads a possibly large snapshot. Certificates and CA
// keys in the data directory are kept.
func TestRestoreChecksDestinationFirst(t *testing.T) {
	dir := t.TempDir()
	r := Restore{Snapshot: "none", Member: options(dir)}
	for _, name := range []string{"tls", "authority"} {
		testkit.Must(t, os.Mkdir(filepath.Join(dir, name), 0o700))
	}
	if _, err := r.Run(t.Context(), Options{}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("with no member there: %v", err)
	}
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "member"), 0o700))
	if _, err := r.Run(t.Context(), Options{}); !errors.Is(err, bootstrap.ErrOccupied) {
		t.Errorf("with a member there: %v", err)
	}
}

func TestConcurrentRestoreIsRejected(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	building := filepath.Join(dir, "member.restoring")
	testkit.Must(t, os.MkdirAll(building, 0o700))
	other := testkit.Value(os.Open(building))(t)
	defer other.Close()
	testkit.Must(t, unix.Flock(int(other.Fd()), unix.LOCK_EX))
	r := Restore{Snapshot: snapshot(t), Member: options(dir)}
	if _, err := r.Run(t.Context(), Options{}); !errors.Is(err, datadir.ErrHeld) {
		t.Errorf("error %v", err)
	}
}

// A restore that is interrupted at any row changes nothing.
func TestInterruptedRestoreLeavesNothing(t *testing.T) {
	parent := t.TempDir()
	dir := filepath.Join(parent, "data")
	ctx, cancel := context.WithCancel(t.Context())
	o := Options{Progress: func(what string, _, _ int64) {
		if strings.HasPrefix(what, "copying") {
			cancel()
		}
	}}
	r := Restore{Snapshot: snapshot(t), Member: options(dir)}
	if _, err := r.Run(ctx, o); !errors.Is(err, context.Canceled) {
		t.Errorf("error %v", err)
	}
	if left, _ := os.ReadDir(parent); len(left) > 0 {
		t.Errorf("left: %v", left)
	}
	testkit.Must(t, os.Mkdir(dir, 0o700)) // as systemd creates it
	r.Member.Name = "nobody"
	if _, err := r.Run(t.Context(), Options{}); !errors.Is(err, bootstrap.ErrCluster) {
		t.Errorf("error %v", err)
	}
	r.Member = options(dir)
	r.Bump = 1 << 63
	if _, err := r.Run(t.Context(), Options{}); err == nil || !strings.Contains(err.Error(), "cannot raise revision") {
		t.Errorf("error %v", err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("left: %v %v", left, err)
	}
}

func TestRestoredFilesBelongToTheOwnerOfTheDirectory(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can give files away")
	}
	dir := filepath.Join(t.TempDir(), "data")
	testkit.Must(t, os.Mkdir(dir, 0o700))
	testkit.Must(t, os.Chown(dir, 12345, 12346))
	r := Restore{Snapshot: snapshot(t), Member: options(dir)}
	testkit.Value(r.Run(t.Context(), Options{}))(t)
	testkit.Must(t, filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info := testkit.Value(d.Info())(t)
		if s := info.Sys().(*syscall.Stat_t); s.Uid != 12345 || s.Gid != 12346 {
			t.Errorf("%s belongs to %d:%d", path, s.Uid, s.Gid)
		}
		return nil
	}))
}

func TestDatabaseOfLaterVersionIsNotRestored(t *testing.T) {
	path := filepath.Join(t.TempDir(), "other.db")
	from := testkit.Value(store.Open(sample(t, "etcd-3.7.3.db"), store.Options{InitialMmapBytes: 1 << 20}))(t)
	later := &store.Batch{}
	later.Put(store.Meta, []byte("storageVersion"), []byte("9.9.0"))
	testkit.Must(t, from.CopyInto(t.Context(), path, store.CopyOptions{Rows: later}))
	testkit.Must(t, from.Close())
	r := Restore{Snapshot: path, Member: options(filepath.Join(t.TempDir(), "data")), Unverified: true}
	if _, err := r.Run(t.Context(), Options{}); !errors.Is(err, bootstrap.ErrVersion) {
		t.Errorf("a layout of version 9.9: %v", err)
	}
	report := testkit.Value(CheckFile(t.Context(), path, Options{}))(t)
	if report.Intact() {
		t.Errorf("a layout of version 9.9 is intact: %+v", report)
	}
}

// A failure in the last step also changes nothing. Here the WAL cannot be moved into place.
func TestRestoreLeavesNothingIfWALCannotBeMoved(t *testing.T) {
	parent := t.TempDir()
	dir := filepath.Join(parent, "data")
	r := Restore{Snapshot: snapshot(t), Member: options(dir)}
	r.Member.WALDir = filepath.Join(parent, "log")
	testkit.Must(t, os.Symlink("nowhere", r.Member.WALDir))
	if _, err := r.Run(t.Context(), Options{}); !errors.Is(err, syscall.ENOTDIR) {
		t.Errorf("error %v", err)
	}
	if left, _ := os.ReadDir(parent); len(left) != 1 {
		t.Errorf("left: %v", left)
	}
}

// The restore has a separate wal-dir, and is interrupted between its last two steps.
func TestPartlyInstalledRestoreReportsRemedy(t *testing.T) {
	r := Restore{Snapshot: snapshot(t), Member: options(filepath.Join(t.TempDir(), "data"))}
	r.Member.WALDir = filepath.Join(t.TempDir(), "log")
	_, err := r.Run(t.Context(), Options{})
	testkit.Must(t, err)
	built := r.Member.WALDir + ".restoring"
	testkit.Must(t, os.Rename(r.Member.WALDir, built))
	_, err = bootstrap.Open(t.Context(), r.Member)
	if !errors.Is(err, bootstrap.ErrInconsistent) || !strings.Contains(err.Error(), "renaming "+built+" to "+r.Member.WALDir) {
		t.Fatalf("error %v", err)
	}
	testkit.Must(t, os.Rename(built, r.Member.WALDir))
	m := testkit.Value(bootstrap.Open(t.Context(), r.Member))(t)
	testkit.Must(t, m.Close())
}

func TestDirectoriesCreatedByRestoreBelongToParentsOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can give files away")
	}
	home := filepath.Join(t.TempDir(), "home")
	testkit.Must(t, os.Mkdir(home, 0o700))
	testkit.Must(t, os.Chown(home, 12345, 12346))
	r := Restore{Snapshot: snapshot(t), Member: options(filepath.Join(home, "a", "b"))}
	r.Member.WALDir = filepath.Join(home, "c", "d")
	testkit.Value(r.Run(t.Context(), Options{}))(t)
	testkit.Must(t, filepath.WalkDir(home, func(path string, d os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info := testkit.Value(d.Info())(t)
		if s := info.Sys().(*syscall.Stat_t); s.Uid != 12345 || s.Gid != 12346 {
			t.Errorf("%s belongs to %d:%d", path, s.Uid, s.Gid)
		}
		return nil
	}))
}

// The service user has put a symlink where root is going to build the member, or in place of the
// directory that root names for the WAL.
func TestRestoreFollowsNoSymlinkOfServiceUser(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root has something to lose")
	}
	const service = 12345
	top := t.TempDir()
	data, precious := filepath.Join(top, "data"), filepath.Join(top, "precious")
	// regardless of the umask
	testkit.Must(t, errors.Join(os.Mkdir(data, 0o700), os.Chown(data, service, service), os.Mkdir(precious, 0o755), os.Chmod(precious, 0o755)))
	leave := func(path string) {
		t.Helper()
		testkit.Must(t, errors.Join(os.Symlink(precious, path), os.Lchown(path, service, service)))
	}
	r := Restore{Snapshot: snapshot(t), Member: options(data)}
	refused := func(path string) {
		t.Helper()
		_, err := r.Run(t.Context(), Options{})
		if err == nil || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "a link") || !strings.Contains(err.Error(), "remove") {
			t.Errorf("error %v", err)
		}
		info := testkit.Value(os.Stat(precious))(t)
		if s := info.Sys().(*syscall.Stat_t); s.Uid != 0 || info.Mode().Perm() != 0o755 {
			t.Errorf("the directory elsewhere belongs to %d now, mode %v", s.Uid, info.Mode())
		}
	}
	r.Member.WALDir = filepath.Join(data, "log") // precious is empty, so a WAL could be created in it.
	leave(r.Member.WALDir)
	refused(r.Member.WALDir)
	testkit.Must(t, os.Remove(r.Member.WALDir))

	testkit.Must(t, os.WriteFile(filepath.Join(precious, "file"), []byte("precious"), 0o600))
	building := filepath.Join(data, "member.restoring")
	r.Member.WALDir = ""
	leave(building)
	refused(building)
	if text, err := os.ReadFile(filepath.Join(precious, "file")); err != nil || string(text) != "precious" {
		t.Errorf("the file elsewhere holds %q, %v", text, err)
	}
	testkit.Must(t, os.Remove(building))

	r.Member.WALDir = filepath.Join(top, "log")
	leave(r.Member.WALDir + ".restoring")
	refused(r.Member.WALDir + ".restoring")
	if left, _ := os.ReadDir(data); len(left) > 0 {
		t.Errorf("left: %v", left)
	}
}
