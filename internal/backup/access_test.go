package backup_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest/shiptest"
)

// The test simulates an NFS export with root_squash by using a root thread that lacks the
// capabilities to bypass file permissions.
func TestRootReadsARootSquashedDirectoryAsItsOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can read as another user")
	}
	dir := shiptest.Backup(t)
	testkit.Must(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		return errors.Join(err, os.Chown(path, 12345, 12345))
	}))
	testkit.Must(t, os.Chmod(filepath.Dir(dir), 0o755))
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // The thread exits with the goroutine.
		header, sets := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, [2]unix.CapUserData{}
		err := unix.Capget(&header, &sets[0])
		const override = 1<<unix.CAP_DAC_OVERRIDE | 1<<unix.CAP_DAC_READ_SEARCH
		sets[0].Effective, sets[0].Permitted = sets[0].Effective&^override, sets[0].Permitted&^override
		if err = errors.Join(err, unix.Capset(&header, &sets[0])); err != nil {
			done <- err
			return
		}
		if _, err := os.ReadFile(filepath.Join(dir, backup.IdentityName)); !errors.Is(err, os.ErrPermission) {
			done <- errors.Join(errors.New("root is not rejected"), err)
			return
		}
		h, err := backup.Open(t.Context(), "file://"+dir, nil)
		if err == nil {
			_, err = restore.NewPlan(t.Context(), h, backup.PointInTime{}) // reads headers
		}
		if uid, _ := unix.SetfsuidRetUid(0); uid != 0 {
			err = errors.Join(err, errors.New("it has stayed the owner"))
		}
		done <- err
	}()
	testkit.Must(t, <-done)
}
