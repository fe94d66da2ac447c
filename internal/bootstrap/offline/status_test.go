package offline

import (
	"archive/zip"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

// sample unpacks a file that etcd 3.7.3 wrote, and returns its path.
func sample(t testing.TB, name string) string {
	t.Helper()
	packed := testkit.Value(os.Open(filepath.Join("..", "..", "storage", "store", "testdata", name+".gz")))(t)
	defer packed.Close()
	in := testkit.Value(gzip.NewReader(packed))(t)
	b := testkit.Value(io.ReadAll(in))(t)
	path := filepath.Join(t.TempDir(), name)
	testkit.Must(t, os.WriteFile(path, b, 0o600))
	return path
}

// snapshot returns the path of the sample snapshot with a digest appended, as when it is saved.
func snapshot(t testing.TB) string {
	t.Helper()
	path := sample(t, "etcd-3.7.3.snapshot")
	b := testkit.Value(os.ReadFile(path))(t)
	sum := sha256.Sum256(b)
	testkit.Must(t, os.WriteFile(path, append(b, sum[:]...), 0o600))
	return path
}

func TestStatusMatchesEtcdutl(t *testing.T) {
	s := testkit.Value(StatusOf(sample(t, "etcd-3.7.3.snapshot"), Options{}))(t)
	if want := (Status{Hash: 2807196478, Revision: 55, TotalKey: 10, TotalSize: 28672, Version: "3.7.0", RowBytes: 2664}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
}

func TestSnapshotWithWrongDigestIsRejected(t *testing.T) {
	path := snapshot(t)
	b := testkit.Value(os.ReadFile(path))(t)
	if _, err := StatusOf(path, Options{}); err != nil {
		t.Fatal(err)
	}
	b[len(b)-1] ^= 1
	testkit.Must(t, os.WriteFile(path, b, 0o600))
	if _, err := StatusOf(path, Options{}); !errors.Is(err, ErrDigest) || !strings.Contains(err.Error(), path) {
		t.Errorf("error %v", err)
	}
}

func TestRemedyForTruncatedSnapshotIsAnotherCopy(t *testing.T) {
	path := snapshot(t)
	testkit.Must(t, os.Truncate(path, 16384))
	_, status := StatusOf(path, Options{})
	_, restore := (&Restore{Snapshot: path, Member: options(t.TempDir())}).Run(t.Context(), Options{})
	for _, err := range []error{status, restore} {
		if text := fmt.Sprint(err); !strings.Contains(text, "truncated") || !strings.HasSuffix(text, "copy the snapshot again, or use another one") {
			t.Errorf("error %v", err)
		}
	}
}

func TestFileLockedByAnotherProcessIsRejected(t *testing.T) {
	path := sample(t, "etcd-3.7.3.db")
	file, err := os.Open(path)
	testkit.Must(t, err)
	defer file.Close()
	testkit.Must(t, unix.Flock(int(file.Fd()), unix.LOCK_EX))
	_, err = StatusOf(path, Options{Timeout: time.Millisecond})
	if !errors.Is(err, datadir.ErrHeld) || !strings.Contains(err.Error(), fmt.Sprint("process ", os.Getpid(), " ")) {
		t.Errorf("error %v", err)
	}
}

func TestNonDatabaseFilesAreDiagnosed(t *testing.T) {
	dir := t.TempDir()
	empty := filepath.Join(dir, "empty")
	testkit.Must(t, os.WriteFile(empty, nil, 0o600))
	text := filepath.Join(dir, "text")
	testkit.Must(t, os.WriteFile(text, []byte(strings.Repeat("hello ", 3000)), 0o600))
	var archive bytes.Buffer
	writer := zip.NewWriter(&archive)
	testkit.Must(t, writer.AddFS(os.DirFS(filepath.Dir(snapshot(t)))))
	testkit.Must(t, writer.Close())
	zipped := filepath.Join(dir, "snapshot.zip")
	testkit.Must(t, os.WriteFile(zipped, archive.Bytes(), 0o600))
	for path, want := range map[string]string{
		filepath.Join(dir, "none"): "no such file",
		dir:                        "is not a file",
		empty:                      "is empty",
		text:                       "is not a snapshot or a database, or its beginning is damaged",
		zipped:                     "decompress it first: unzip",
		filepath.Join("..", "..", "storage", "store", "testdata", "etcd-3.7.3.db.gz"): "decompress it first: gunzip",
	} {
		_, status := StatusOf(path, Options{})
		_, hash := HashKVOf(path, 0, Options{})
		_, restore := (&Restore{Snapshot: path, Member: options(t.TempDir())}).Run(t.Context(), Options{})
		for _, err := range []error{status, hash, restore} {
			if text := fmt.Sprint(err); !strings.Contains(text, want) || strings.Contains(text, "corrupt") {
				t.Errorf("%s: %v", path, err)
			}
		}
	}
}
