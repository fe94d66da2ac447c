package system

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
