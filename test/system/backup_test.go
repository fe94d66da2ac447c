package system

import (
	"os"
	"regexp"
	"testing"

	"kvd/internal/testkit"
)

// checkBackupVerification makes the service send a continuous backup to a directory, as docs/guides/backup.md
// describes, and verify it with an automatic restore. That restore runs with the privileges, sandbox and
// limits of the unit, and the memory of a small host.
func (h *host) checkBackupVerification() {
	h.run("install -d -o kvd -g kvd /mnt/backup/kvd")
	h.write("/etc/systemd/system/kvd.service.d/backup.conf", "[Service]\nReadWritePaths=-/mnt/backup/kvd\nMemoryMax=256M\n")
	h.run(`echo 'backup = ["file:///mnt/backup/kvd"]' >>/etc/kvd/kvd.toml; systemctl daemon-reload && systemctl restart kvd`)
	h.waitFor("kvctl status; journalctl -u kvd", "backup: up to date, last verified ", "the backup was verified: a test restore has the same keys as the cluster")
	h.expectNot("journalctl -u kvd; ls -R /var/lib/kvd", "NOT VERIFIED", "kvd-verify")
	h.expect("kvd restore file:///mnt/backup/kvd --preview", "previewed: ")
	h.run("mv /mnt/backup /mnt/away; systemctl restart kvd") // as if it was not mounted
	h.expect("kvctl get greeting", "hello")
}

// TestTheTimerSavesSnapshots starts the backup unit through its timer.
func TestTheTimerSavesSnapshots(t *testing.T) {
	t.Parallel()
	h := newHost(t, "backup")
	h.serve()
	h.run("kvctl put greeting hello; echo KVD_BACKUP_KEEP=2 >>/etc/kvd/backup.env")
	h.write("/etc/systemd/system/kvd-backup.timer.d/soon.conf", "[Timer]\nOnCalendar=\nOnCalendar=*:*:0/3\nRandomizedDelaySec=0\nAccuracySec=1s\n")
	h.run("systemctl daemon-reload && systemctl enable --now kvd-backup.timer")
	h.expect("systemctl list-timers --no-pager", "kvd-backup.timer", "kvd-backup.service")
	h.waitFor("journalctl -u kvd-backup", "is verified", "is removed; the newest 2 stay", "Deactivated successfully")
	h.run("systemctl stop kvd-backup.timer")
	h.waitFor("systemctl is-active kvd-backup.service || true", "inactive") // one that is stopped halfway may leave a third file
	h.expect("ls /var/backups/kvd/*.db | wc -l; stat -c '%a %U' /var/backups/kvd/*.db", "2", "600 kvd")
	h.step("the service verifies its continuous backup", h.checkBackupVerification)
	h.step("without a member it fails, says so, and removes nothing", func() {
		h.run("systemctl stop kvd")
		if _, status := h.try("systemctl start kvd-backup"); status == 0 {
			h.t.Error("it succeeds")
		}
		h.waitFor("journalctl -u kvd-backup -n 20", "no snapshot was taken")
		h.expect("ls /var/backups/kvd/*.db | wc -l", "2")
	})
}

func TestAHungBackupMountBlocksNeitherARestartNorARecovery(t *testing.T) {
	t.Parallel()
	h := newHost(t, "hung")
	h.installAndRun("kvd cluster create --address=127.0.0.1")
	setting := regexp.MustCompile(`(?m)^ReadWritePaths=.*`).FindString(testkit.Read(t, "../../docs/guides/backup.md"))
	h.write("/etc/systemd/system/kvd.service.d/backup.conf", "[Service]\n"+setting+"\n")
	h.run("mkdir /mnt/backup && mount -t tmpfs nas /mnt/backup && install -d -o kvd /mnt/backup/kvd")
	h.run(`echo 'backup = ["file:///mnt/backup/kvd"]' >>/etc/kvd/kvd.toml; systemctl daemon-reload && systemctl restart kvd`)
	h.run("kvctl put greeting hello")
	h.waitFor("kvctl status", "backup: up to date")

	// FUSE without a server hangs like a hard NFS mount, until the device is closed.
	device := testkit.Value(os.OpenFile("/dev/fuse", os.O_RDWR, 0))(t)
	defer device.Close()
	mount := h.command(t.Context(), "mount -i -c -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other nas /mnt/backup")
	mount.ExtraFiles = []*os.File{device}
	testkit.Must(t, mount.Run())

	h.expect("kvctl member may-stop && systemctl restart kvd && kvctl get greeting", "hello")
	h.run("kvctl member add absent --peer-urls=https://127.0.0.2:2480") // This loses quorum.
	h.waitFor("kvctl status || true", "leaderless")
	h.expect("kvd cluster recover --yes && kvctl get greeting", "Waiting for the backup", "cannot be read", "hello")
}
