package system

import (
	"testing"

	"kvd/internal/testkit"
)

// TestInterruptedInstallationCanBeCompleted kills it at several points.
func TestInterruptedInstallationCanBeCompleted(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	p := fixtures(t)
	h := newHost(t, "cutshort")
	whole := func() {
		h.t.Helper()
		h.expect("dpkg-query -W -f '${Status}' kvd; dpkg --audit", "install ok installed")
		h.expect("stat -c '%a %U:%G' /etc/kvd/kvd.toml; id kvd", "640 root:kvd")
	}
	h.step("power is cut after unpacking", func() {
		h.run("dpkg --unpack " + p.previousDeb + " && sync")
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
		h.waitForVersion(p.deb)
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
