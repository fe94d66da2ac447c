package daemon

import (
	"os"
	"strings"
	"testing"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/testkit"
)

// In a single-member cluster, no other member can send the writes of the last few seconds.
func TestShutdownUploadsPendingWritesToTheBackup(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	target := "file://" + t.TempDir()
	key := t.TempDir() + "/key"
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("5a", 32)), 0o600))
	keys := testkit.Value(backup.ReadKeys(key))(t)
	begins := "this member is uploading the backup and has started a new generation"
	for revision := int64(2); ; revision++ {
		d := start(t, flags(dir, "--backup="+target, "--backup-key-file="+key)...)
		d.log.wait(t, begins, 0)
		testkit.Eventually(t, "the backup has a snapshot", func() bool {
			h, err := backup.Open(t.Context(), target, keys)
			return err == nil && len(h.Generations) == 1 && len(h.Generations[0].Snapshots) == 1
		})
		testkit.Must(t, put(t, d.dial(t), "key", "of the last moment"))
		began := time.Now()
		testkit.Must(t, d.stop(t))
		took := time.Since(began)
		h := testkit.Value(backup.Open(t.Context(), target, keys))(t)
		plan := testkit.Value(restore.NewPlan(t.Context(), h, backup.PointInTime{}))(t)
		made := testkit.Value(plan.Rebuild(t.Context(), t.TempDir()+"/db", nil))(t)
		if made.Revision == revision {
			return
		}
		// Otherwise the upload was abandoned, because a stop does not wait longer.
		if took < 3*time.Second || revision == 9 {
			t.Fatalf("after %v the backup ends at revision %d, want %d", took, made.Revision, revision)
		}
		begins = "this member is uploading the backup and has resumed the newest generation"
	}
}

// Missing credentials must block only the backup, because a tool may rewrite their file on all
// members at once.
func TestMissingCredentialsBlockOnlyTheBackup(t *testing.T) {
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY"} {
		t.Setenv(name, "")
	}
	t.Setenv("HOME", t.TempDir())
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", t.TempDir()+"/none")
	d := start(t, flags(t.TempDir(), "--backup=s3://bucket/prefix?endpoint=http://"+testkit.FreeAddress(t))...)
	testkit.Must(t, put(t, d.dial(t), "key", "value"))
	testkit.Eventually(t, "the log names the credentials", func() bool { return strings.Contains(d.log.String(), "AWS_SHARED_CREDENTIALS_FILE") })
	testkit.Must(t, d.stop(t))
}

func TestMissingKeyBlocksOnlyTheBackup(t *testing.T) {
	t.Parallel()
	dir, key := t.TempDir(), t.TempDir()+"/key"
	d := start(t, flags(t.TempDir(), "--backup=file://"+dir, "--backup-key-file="+key)...)
	testkit.Must(t, put(t, d.dial(t), "key", "value"))
	for _, said := range []string{"cannot read backup-key-file; this member serves clients but sends no backup", "the backup is stalled"} {
		testkit.Eventually(t, "the log says so", func() bool { return strings.Contains(d.log.String(), said) })
	}
	if sent, err := os.ReadDir(dir); err != nil || len(sent) > 0 {
		t.Fatalf("without the key the target has %v: %v", sent, err)
	}
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("5a", 32)), 0o600))
	keys, err := backup.ReadKeys(key)
	testkit.Must(t, err)
	var h *backup.History
	testkit.Eventually(t, "the backup goes on", func() bool {
		h, err = backup.Open(t.Context(), "file://"+dir, keys)
		return err == nil && len(h.Generations) == 1 && len(h.Generations[0].Snapshots) == 1
	})
	testkit.Must(t, d.stop(t))
	// With a key, the plan accepts only encrypted objects.
	plan, err := restore.NewPlan(t.Context(), h, backup.PointInTime{})
	testkit.Must(t, err)
	if made, err := plan.Rebuild(t.Context(), t.TempDir()+"/db", nil); err != nil || made.Revision != 2 {
		t.Errorf("restored %+v: %v", made, err)
	}
}
