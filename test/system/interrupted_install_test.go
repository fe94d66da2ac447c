package system

import "testing"

// TestInterruptedInstallationCanBeCompleted kills it at several points.
func TestInterruptedInstallationCanBeCompleted(t *testing.T) {
	t.Parallel()
	p := fixtures(t)
	h := newHost(t, "cutshort")
	whole := func() {
		h.t.Helper()
		h.expect("dpkg-query -W -f '${Status}' kvd; dpkg --audit", "install ok installed")
		h.expect("stat -c '%a %U:%G' /etc/kvd/kvd.toml; id kvd", "640 root:kvd")
	}
	h.step("power is cut after unpacking", func() {
		h.run("dpkg --unpack " + p.olderDeb + " && sync")
		h.powerOff()
		h.boot()
		h.run("dpkg --configure -a")
		whole()
	})
	// By default, apt does not search the directory of this test's stubs.
	const apt = "apt-get -o DPkg::Path=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin install -y "
	// A command that the scripts call hangs, and the whole installation is killed.
	killed := func(install string) {
		h.t.Helper()
		h.write("/usr/local/sbin/systemd-sysusers", "#!/bin/sh\ntouch /root/there\nexec sleep 600\n")
		h.run("chmod +x /usr/local/sbin/systemd-sysusers; rm -f /root/there")
		h.run("systemd-run --unit=installing -E DEBIAN_FRONTEND=noninteractive " + install)
		h.waitFor("test -e /root/there && echo there", "there")
		h.run("systemctl kill -s KILL installing")
		h.waitFor("systemctl is-active installing || true", "failed")
		h.run("systemctl reset-failed installing; rm /usr/local/sbin/systemd-sysusers")
		h.expect("dpkg --audit", "kvd")
	}
	h.step("it is killed amid an upgrade, and the member goes on", func() {
		h.run(configure + "; systemctl start kvd; kvctl put greeting hello")
		killed(apt + p.deb)
		h.expect("kvctl get greeting", "hello")
		h.run("dpkg --configure -a")
		whole()
		h.waitFor("journalctl -u kvd -t kvd -o cat --grep 'starting kvd' | grep -vc version="+olderVersion, "1")
		h.expect("kvctl get greeting", "hello")
	})
	h.step("it is killed amid the first installation after a purge", func() {
		h.run("apt-get purge -y kvd")
		killed(apt + p.deb)
		h.run("apt-get install -y --fix-broken; dpkg --configure -a")
		whole()
		h.expect("systemctl is-active kvd || true", "inactive")
	})
	h.step("a script that fails says so, and its repetition does not", func() {
		h.run("printf '#!/bin/sh\\nexit 1\\n' >/usr/local/sbin/systemd-sysusers && chmod +x /usr/local/sbin/systemd-sysusers")
		if out, status := h.try(apt + "--reinstall " + p.deb); status == 0 {
			h.t.Errorf("it succeeds:\n%s", out)
		}
		h.run("rm /usr/local/sbin/systemd-sysusers; dpkg --configure -a")
		whole()
	})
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

// TestTheRPMRunsItsScripts installs, upgrades and removes the package with rpm. The host runs Debian, so rpm
// skips the dependency check.
func TestTheRPMRunsItsScripts(t *testing.T) {
	t.Parallel()
	p := fixtures(t)
	h := newHost(t, "rpm")
	h.run("rpm -i --nodeps --force-debian " + p.olderRPM)
	h.expect("id kvd", "(kvd)")
	h.expect("stat -c '%a %U:%G' /etc/kvd/kvd.toml", "640 root:kvd")
	h.expect("systemctl is-active kvd || true", "inactive")
	h.run(configure + "; systemctl enable --now kvd; kvctl put greeting hello")
	before := h.property("kvd", "MainPID")
	h.step("an upgrade restarts it and keeps the configuration", func() {
		h.run("rpm -U --nodeps --force-debian " + p.rpm)
		h.waitForNewProcess("kvd", before)
		h.expect("grep '^name' /etc/kvd/kvd.toml; kvctl get greeting; systemctl is-enabled kvd", `name = "one"`, "hello", "enabled")
		h.expectNot("rpm -V kvd --nodeps", "/usr/bin", "/usr/lib")
	})
	h.step("a removal stops it and keeps data and changed configuration", func() {
		h.run("rpm -e --force-debian kvd")
		h.expect("systemctl is-active kvd || true; test -e /usr/bin/kvd || echo gone", "inactive", "gone")
		h.expect("ls /etc/kvd/kvd.toml.rpmsave; ls -d /var/lib/kvd/member; id kvd", "rpmsave", "/var/lib/kvd/member", "(kvd)")
		h.expectNot("ls /etc/systemd/system/*.wants", "kvd")
	})
}
