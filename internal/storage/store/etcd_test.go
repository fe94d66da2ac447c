package store

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

// etcd 3.7.3 wrote these files: the database of a stopped member, and a snapshot that etcdctl saved
// shortly before. testdata/README.md describes how.
const (
	etcdFile     = "testdata/etcd-3.7.3.db.gz"
	etcdSnapshot = "testdata/etcd-3.7.3.snapshot.gz"

	etcdHash    = 3614821897 // as the running etcd reported it
	etcdHashAll = 2807196478 // as etcdutl snapshot status reported it
)

func TestHashOfEtcdFileMatchesEtcd(t *testing.T) {
	f := open(t, testkit.Gunzip(t, etcdFile))
	if hash, err := f.Hash(); err != nil || hash != etcdHash {
		t.Errorf("Hash %d, %v", hash, err)
	}
	f = open(t, testkit.Gunzip(t, etcdSnapshot))
	if hash, err := f.HashEach(nil); err != nil || hash != etcdHashAll {
		t.Errorf("HashEach %d, %v", hash, err)
	}
}

func TestReadingEtcdFileDoesNotChangeIt(t *testing.T) {
	path := testkit.Gunzip(t, etcdFile)
	before := testkit.Value(os.ReadFile(path))(t)
	f := open(t, path)
	r := testkit.Value(f.Read())(t)
	if at := r.ConsistentIndex(); at.Index < 70 || at.Term != 2 {
		t.Errorf("consistent index %v", at)
	}
	rows := map[Bucket]int{}
	for _, bucket := range buckets {
		r.Scan(bucket, nil, nil, func([]byte, []byte) bool {
			rows[bucket]++
			return true
		})
	}
	if rows[Key] < 20 || rows[Lease] != 4 || rows[Alarm] != 1 || rows[Members] != 2 || rows[MembersRemoved] != 1 || rows[Cluster] != 2 {
		t.Errorf("rows %v", rows)
	}
	testkit.Must(t, r.Close())
	testkit.Must(t, f.Close())
	after, err := os.ReadFile(path)
	if err != nil || !bytes.Equal(before, after) {
		t.Errorf("to open, read and close it changed it: %v", err)
	}
}

func TestDefragmentKeepsHashOfEtcdFile(t *testing.T) {
	f := open(t, testkit.Gunzip(t, etcdFile))
	testkit.Must(t, f.Defragment(t.Context()))
	if hash, err := f.Hash(); err != nil || hash != etcdHash {
		t.Errorf("Hash %d, %v", hash, err)
	}
}

// TestEtcdutlReadsOurFiles needs etcdutl 3.7.3, named by KVD_TEST_ETCDUTL.
func TestEtcdutlReadsOurFiles(t *testing.T) {
	testkit.Slow(t)
	etcdutl := os.Getenv("KVD_TEST_ETCDUTL")
	if etcdutl == "" {
		t.Skip("KVD_TEST_ETCDUTL names no etcdutl")
	}
	dir := t.TempDir()
	f := open(t, filepath.Join(dir, "db"))
	var b Batch
	b.Put(Meta, []byte("storageVersion"), []byte("3.7.0"))
	b.Put(Key, revision(2), []byte("\x0a\x03foo\x10\x02\x18\x02\x20\x01\x2a\x03bar"))
	b.Put(Key, revision(3), []byte("\x0a\x03baz\x10\x03\x18\x03\x20\x01\x2a\x03bar"))
	testkit.Must(t, f.Commit(ConsistentIndex{7, 2}, &b))
	for name, prepare := range map[string]func() error{
		"committed":    func() error { return nil },
		"defragmented": func() error { return f.Defragment(t.Context()) },
	} {
		testkit.Must(t, prepare())
		path := filepath.Join(dir, name)
		size := save(t, f, path)
		out, err := exec.CommandContext(t.Context(), etcdutl, "snapshot", "status", path, "-w", "json").CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		var status struct {
			Hash      uint32
			Revision  int64
			TotalKey  int
			TotalSize int64
			Version   string
		}
		if err := json.Unmarshal(out, &status); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		if status.Hash != mustHash(t, f) || status.Revision != 3 || status.TotalKey != 2 || status.TotalSize != size || status.Version != "3.7.0" {
			t.Errorf("%s: %s; our hash is %d, our size %d", name, out, mustHash(t, f), size)
		}
	}
}

// save writes a snapshot of f.
func save(t *testing.T, f *File, path string) (size int64) {
	t.Helper()
	c := testkit.Value(f.Copy())(t)
	defer c.Close()
	w := testkit.Value(os.Create(path))(t)
	defer w.Close()
	if _, err := c.WriteTo(w); err != nil {
		t.Fatal(err)
	}
	return c.Size()
}
