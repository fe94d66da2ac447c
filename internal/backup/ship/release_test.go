package ship

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/state"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// testdata/1.4.0 holds the backup and the WAL (without trailing zeros) of a single-member cluster
// that ran that version. The member set "key" to "first" and then, as root, to "second". The last
// entry is a login that includes its token.
func TestBackupFromVersion140IsRestoredAndResumed(t *testing.T) {
	for name, keys := range map[string]backup.Keys{"plain": nil, "encrypted": {backuptest.NewKey(1)}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := &dataDir{backuptest.DataDir{Dir: t.TempDir(), SegmentBytes: 64 << 10, KeepSegments: -1}}
				testkit.Must(t, os.CopyFS(h.Dir, os.DirFS(filepath.Join("../testdata", "1.4.0", name))))
				testkit.Must(t, os.Mkdir(filepath.Join(h.Dir, "snap"), 0o700))
				dir := filepath.Join(h.Dir, "backup")
				check := func(values ...string) {
					t.Helper()
					history := backuptest.History(t, dir, keys...)
					for i, want := range values {
						if got := restored(t, history, backup.PointInTime{Revision: int64(2 + i)}); got != want {
							t.Errorf("revision %d has %q, want %q", 2+i, got, want)
						}
					}
					if _, err := restore.Verify(t.Context(), history, t.TempDir(), nil); err != nil || len(history.Generations) != 1 {
						t.Errorf("%v, %d generations", err, len(history.Generations))
					}
				}
				check("first", "second")

				n, o := h.start(t), fastOptions()
				o.Keys, o.SnapshotInterval = keys, 1<<62 // The restore must start from the old snapshot.
				n.Do(&state.Request{
					Header: &pb.RequestHeader{Username: "root", AuthRevision: n.View().Users.Revision()},
					Put:    &pb.PutRequest{Key: []byte("key"), Value: []byte("third")},
				})
				n.sendRest(dir, o)
				check("first", "second", "third")
			})
		})
	}
}
