package clients

import (
	"crypto/sha256"
	"io/fs"
	"maps"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// etcd does not know the gate. It rejects it before it changes any data, and starts once the gate is removed.
func TestNoClientDoesWorseAfterADowngradeWithTheEagerProgressGate(t *testing.T) {
	etcd := oracle.Etcd(t)
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--feature-gates=WatchEagerProgress=false"}})
	written := mustPut(t, m.Client(), key)
	m.Stop()
	before := checksums(t, m.DataDir)
	oracle.Launch(t, etcd, m.Options).WantFailure(t, oracle.AnyStatus, "unrecognized feature gate: WatchEagerProgress")
	if after := checksums(t, m.DataDir); len(before) == 0 || !maps.Equal(before, after) {
		t.Errorf("the files were %x, and are now %x", before, after)
	}
	m.Args = nil
	response := testkit.Value(oracle.Start(t, etcd, m.Options).Client().Get(t.Context(), key))(t)
	if len(response.Kvs) != 1 || response.Kvs[0].ModRevision < written {
		t.Errorf("found %v, want revision %d", response.Kvs, written)
	}
}

func checksums(t *testing.T, dir string) map[string][sha256.Size]byte {
	sums := map[string][sha256.Size]byte{}
	testkit.Must(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			sums[path] = sha256.Sum256([]byte(testkit.Read(t, path)))
		}
		return err
	}))
	return sums
}
