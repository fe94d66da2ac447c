package bootstrap

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const peerURL = "http://127.0.0.1:2380"

// singleMember returns the options of a single-member cluster.
func singleMember(dir string) Options {
	return Options{
		DataDir: dir, Name: "n1", Token: "token",
		Cluster: []Seed{{"n1", []string{peerURL}}}, Advertised: []string{peerURL},
		Store: store.Options{InitialMmapBytes: 1 << 20, Timeout: 1},
		Log:   wal.Options{SegmentBytes: 64 << 10},
	}
}

// runMember opens a member, appends n entries to its WAL, sets its consistent index to stored, and
// closes it.
func runMember(t testing.TB, o Options, n int, stored uint64) {
	t.Helper()
	m := testkit.Value(Open(t.Context(), o))(t)
	for range n {
		appendEmpty(t, m.Log)
	}
	if stored > 0 {
		testkit.Must(t, m.Store.Commit(store.ConsistentIndex{Index: stored, Term: 1}))
	}
	testkit.Must(t, m.Close())
}

// mark writes a snapshot record to the WAL of a closed member.
func mark(t testing.TB, o Options, index uint64) {
	t.Helper()
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Log.MarkSnapshot(wal.Snapshot{Index: index, Term: 1, ConfState: m.Machine.Members().ConfState()}))
	testkit.Must(t, m.Close())
}

// put writes a row into the database of a closed member.
func put(t testing.TB, o Options, bucket store.Bucket, key, value string) {
	t.Helper()
	f := testkit.Value(store.Open(o.Paths().Database, o.Store))(t)
	reader := testkit.Value(f.Read())(t)
	at := reader.ConsistentIndex()
	testkit.Must(t, reader.Close())
	b := &store.Batch{}
	b.Put(bucket, []byte(key), []byte(value))
	testkit.Must(t, errors.Join(f.Commit(at, b), f.Close()))
}

// contents returns the contents of all files below dir by name, except for kvd's own files.
func contents(t testing.TB, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	testkit.Must(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name, err := filepath.Rel(dir, path)
		if err != nil || strings.HasPrefix(name, filepath.Join("member", "kvd")) {
			return err
		}
		all[name] = ""
		if d.Type().IsRegular() {
			b, err := os.ReadFile(path)
			all[name] = string(b)
			return err
		}
		return nil
	}))
	return all
}

// differences returns the names of the files that differ between two results of contents.
func differences(before, after map[string]string) (names []string) {
	for name, was := range before {
		if is, ok := after[name]; !ok || is != was {
			names = append(names, name)
		}
	}
	for name := range after {
		if _, ok := before[name]; !ok {
			names = append(names, "new: "+name)
		}
	}
	return names
}

// expectRejection checks that opening a member fails with an error that contains all parts, and that its
// data directory is unchanged.
func expectRejection(t *testing.T, o Options, kind error, parts ...string) {
	t.Helper()
	before := contents(t, o.DataDir)
	m, err := Open(t.Context(), o)
	if err == nil {
		m.Close()
		t.Fatal("opened")
	}
	if kind != nil && !errors.Is(err, kind) {
		t.Errorf("%v\nis no %v", err, kind)
	}
	for _, part := range parts {
		if !strings.Contains(err.Error(), part) {
			t.Errorf("%v\nlacks %q", err, part)
		}
	}
	if d := differences(before, contents(t, o.DataDir)); len(d) > 0 {
		t.Errorf("the rejected start changed %q", d)
	}
}

// unpack extracts the data directory in testdata/restored.tar.gz, which "etcdutl snapshot restore"
// 3.7.5 created for member m1 at peerURL with the token "restored". The WAL file gets the size that
// etcd preallocates.
func unpack(t testing.TB, dir string) {
	t.Helper()
	file := testkit.Value(os.Open(filepath.Join("testdata", "restored.tar.gz")))(t)
	defer file.Close()
	zip := testkit.Value(gzip.NewReader(file))(t)
	for in := tar.NewReader(zip); ; {
		head, err := in.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		testkit.Must(t, err)
		path := filepath.Join(dir, head.Name)
		testkit.Must(t, os.MkdirAll(filepath.Dir(path), 0o700))
		b := testkit.Value(io.ReadAll(in))(t)
		testkit.Must(t, os.WriteFile(path, b, 0o600))
		if strings.HasSuffix(path, ".wal") {
			testkit.Must(t, os.Truncate(path, 64_000_000))
		}
	}
}

// value reads a key from a member's state machine.
func value(t testing.TB, m *Member, key string) string {
	t.Helper()
	page := testkit.Value(m.Machine.View().Keys.Range(mvcc.Query{Span: mvcc.Span{Key: []byte(key)}}))(t)
	if page.Count == 0 {
		return "(none)"
	}
	return fmt.Sprintf("%q", page.KVs[0])
}
