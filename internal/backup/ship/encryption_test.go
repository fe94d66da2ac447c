package ship

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"kvd/internal/backup"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

func TestPlaintextNeverFollowsAnEncryptedObject(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const want = "backup-key-file is not set"
		d, dir, key := newRealisticDataDir(t), t.TempDir(), backuptest.NewKey(1)
		d.start(t).backUpAndStop(dir, "plain")
		d.start(t).backUpAndStop(dir, "encrypted", key)
		// Neither a damaged object nor an empty generation hides the encryption.
		newest, _ := backuptest.History(t, dir).Generations[0].Newest()
		testkit.Must(t, os.Truncate(filepath.Join(dir, newest.Name()), 20))
		testkit.Must(t, os.Mkdir(filepath.Join(dir, backup.GenerationName(3, 0)), 0o700))
		files := func() int { return len(testkit.Value(filepath.Glob(dir + "/*/*"))(t)) }
		before := files()

		for _, start := range []func() *node{func() *node { return d.start(t) }, func() *node { return d.startSuccessor(t) }} {
			if w, _ := start().backUpAndStop(dir, "secret"); files() != before || w.logs.Count(want) == 0 {
				t.Errorf("cluster %s has added %d objects:\n%s", w.cluster, files()-before, &w.logs)
			}
		}
		_, err := NewRecorder(t.Context(), "file://"+dir, backuptest.ClusterID.String(), Options{}, slog.New(slog.DiscardHandler))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("a recorder: %v, want a rejection", err)
		}
		d.start(t).backUpAndStop(dir, "resumed", key)
		if got := restored(t, backuptest.History(t, dir, key), backup.PointInTime{}); got != "resumed" {
			t.Errorf("with the key again, the backup has %q", got)
		}
	})
}

func TestTimeBeforeEncryptionIsRestoredWithoutTheKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := newRealisticDataDir(t), t.TempDir()
		_, at := d.start(t).backUpAndStop(dir, "plain")
		d.start(t).backUpAndStop(dir, "encrypted", backuptest.NewKey(1))
		if got := restored(t, backuptest.History(t, dir), backup.PointInTime{Time: at}); got != "plain" {
			t.Errorf("the backup has %q", got)
		}
	})
}
