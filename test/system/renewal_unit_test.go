package system

import (
	"fmt"
	"strings"
	"testing"
)

// startsDaemon is a reload command that leaves a process behind, as "pg_ctl restart" and "podman restart" do.
const startsDaemon = "RELOAD_COMMAND=setsid sleep infinity & pid=$!; echo ${pid} >/run/app.pid\n"

// awaitReload waits until the reload that a renewal has requested has succeeded.
func (h *host) awaitReload(name string) {
	h.t.Helper()
	h.waitFor("test -e /var/lib/kvd-renew/"+name+".pending || systemctl is-active kvd-renew-reload@"+name, "inactive")
}

// expectDaemon checks that the process of startsDaemon runs, and that nothing ties it to the renewal unit.
func (h *host) expectDaemon() {
	h.t.Helper()
	h.awaitReload("app")
	h.expect(`cd /proc/$(cat /run/app.pid) && test "$(readlink ns/*)" = "$(readlink /proc/1/ns/*)" &&
		test "$(readlink cwd)" = / && cat cgroup`, ".scope")
}

func TestRenewalUnitReachesAnyDirectoryButNoOtherSecret(t *testing.T) {
	t.Parallel()
	onEachDebian(t, "sandbox", debian12, func(h *host) {
		h.installAndRun("kvd cluster create --address=127.0.0.1")
		h.run("kvctl client-certificate app --role=root --renewable --dir=/etc/kvctl/app")
		h.step("an application that the reload command starts keeps running", func() {
			h.write("/etc/kvctl/app.env", startsDaemon)
			h.run("touch /etc/kvctl/app/reload-pending && systemctl start kvd-renew@app && test ! -e /etc/kvctl/app/reload-pending")
			h.expectDaemon()
		})
		h.step("an application that is ordered after the renewal restarts", func() {
			h.write("/etc/kvctl/ordered.env", "RELOAD_COMMAND=systemctl try-restart ordered\n")
			h.write("/etc/systemd/system/ordered.service", "[Unit]\nWants=kvd-renew@ordered.service\nAfter=kvd-renew@ordered.service\n"+
				"[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -c 'echo started >>/run/starts'\n")
			h.run("cp -a /etc/kvctl/app /etc/kvctl/ordered && systemctl daemon-reload && systemctl start ordered")
			h.run("touch /etc/kvctl/ordered/reload-pending && timeout 100 systemctl start kvd-renew@ordered")
			h.awaitReload("ordered")
			h.expect("systemctl start kvd-renew@ordered && systemctl is-active ordered && echo [$(cat /run/starts)]", "[started started]")
		})
		h.step("a reload command that hangs ends at the timeout", func() {
			h.write("/etc/kvctl/hung.env", "RELOAD_COMMAND=flock /run/hung sleep infinity\n")
			h.write("/etc/systemd/system/kvd-renew-reload@hung.service.d/timeout.conf", "[Service]\nTimeoutStartSec=3\n")
			h.run("cp -a /etc/kvctl/app /etc/kvctl/hung && touch /etc/kvctl/hung/reload-pending && systemctl daemon-reload")
			h.waitFor("test -e /run/hung || systemctl start kvd-renew@hung; "+
				"systemctl is-failed kvd-renew-reload@hung && test -e /run/hung && flock -n /run/hung echo unlocked", "unlocked")
		})
		h.step("any directory keeps its owners and modes", h.checkRenewalDirectories)
		h.step("the sandbox has no other secret, and root's commands have the whole host", h.checkRenewalSandbox)
		h.step("a name with a backslash is rejected", func() {
			const unit = ` 'kvd-renew@my\x2dapp'`
			h.expectFailure(1, `cp -a /etc/kvctl/app '/etc/kvctl/my\x2dapp' && systemctl start`+unit)
			h.expectFailure(3, "systemctl status --full"+unit, "Active: failed", "must not have a backslash")
		})
		h.step("a command in a drop-in reaches only the paths that the drop-in mounts", h.checkRenewalDropIn)
		h.step("a drop-in that mounts another directory keeps its reload command", func() {
			h.write("/etc/kvctl/bound.env", "RELOAD_COMMAND=touch /run/bound\n")
			h.write("/etc/systemd/system/kvd-renew@bound.service.d/bind.conf", "[Service]\nBindPaths=/var/lib/bound:/etc/kvctl/bound\n")
			h.run("mkdir /etc/kvctl/bound && cp -a /etc/kvctl/app /var/lib/bound && touch /var/lib/bound/reload-pending")
			h.run("systemctl daemon-reload && systemctl start kvd-renew@bound && test ! -e /var/lib/bound/reload-pending")
			h.awaitReload("bound")
			h.run("ls /run/bound")
		})
	})
}

// checkRenewalDirectories makes the unit replace the endpoints, which it does like a certificate, but at any time.
func (h *host) checkRenewalDirectories() {
	for i, c := range []struct{ path, access string }{
		{"/etc/mixed", "chown daemon:adm * && chown bin app.key && chmod 640 endpoints"},
		{"/srv/read-only", "chown -R 4711:4712 . && chmod 400 * && chmod 500 ."},
		{"/var/lib/app/certificates", "chown -R daemon: .. && chmod 700 .."},
		{"/home/app/certificates", "chown -R daemon: .."},
		{"/etc/ssl/private/app", "true"},
		{"/usr/lib/app", "true"},
	} {
		h.run(fmt.Sprintf(`set -e; mkdir -p %[1]s; ln -s %[1]s /etc/kvctl/my-app%[2]d; cd %[1]s; cp -a /etc/kvctl/app/. .
			echo 127.0.0.1:1 >>endpoints; touch reload-pending; %[3]s
			access() { stat -c '%%n %%u:%%g %%a' . app.* endpoints; }; before=$(access)
			systemctl start kvd-renew@my-app%[2]d
			cmp endpoints /etc/kvctl/app/endpoints; test "$before" = "$(access)"; test ! -e reload-pending`, c.path, i, c.access))
	}
	h.expectFailure(1, "systemctl start kvd-renew@missing")
	h.waitFor("journalctl -t kvctl", "/etc/kvctl/missing: no such file or directory")
}

func (h *host) checkRenewalSandbox() {
	const secrets = "/etc/secret /etc/kvctl/secret /run/secret /dev/shm/secret /srv/secret /var/lib/secret /usr/local/etc/secret"
	h.run("touch " + secrets + " && echo 'nameserver 127.0.0.53' >/run/resolver && ln -sf ../run/resolver /etc/resolv.conf")
	h.write("/etc/kvctl/app/probe", `exec >/etc/kvctl/app/seen 2>/dev/null
		cat /etc/hosts /etc/resolv.conf
		for path in /etc/shadow /etc/kvd /run/initctl /proc/1/root/etc `+secrets+`; do test -e $path && echo exposed $path; done
		for path in / /usr/bin /usr/lib /etc/hosts /etc/resolv.conf; do touch $path && echo exposed $path; done
		echo finished`)
	h.write("/etc/systemd/system/kvd-renew@app.service.d/probe.conf", `[Service]
ExecStart=/bin/sh /etc/kvctl/app/probe
ExecStartPost=/bin/test -s /etc/kvctl/app/seen
ExecStartPost=+/bin/cp /etc/kvctl/app/seen /etc/seen
ExecStartPost=+/bin/sh -c '! mountpoint /etc/kvctl/app'
`)
	h.expect("systemctl daemon-reload && systemctl start kvd-renew@app && cat /etc/seen", "kvd1", "nameserver 127.0.0.53", "finished")
	h.expectNot("cat /etc/seen", "exposed")
}

// checkRenewalDropIn follows the guide, first without its mounts.
func (h *host) checkRenewalDropIn() {
	const path = "/etc/systemd/system/kvd-renew@app.service.d/override.conf"
	dropIn := codeBelow(h.t, "guides/applications.md", "### Add commands to the renewal", "ini")
	withoutMounts, _, _ := strings.Cut(dropIn, "Bind")
	h.write("/opt/app/bin/make-keystore", "test ! -e /etc/secret && test ! -e /srv/secret && cat $1/app.crt $1/app.key >$2/keystore\n")
	h.run("mkdir /var/lib/app/tls && rm /etc/systemd/system/kvd-renew@app.service.d/* /etc/kvctl/app.env")
	h.write(path, withoutMounts+"ReadWritePaths=/var/lib/app/tls\n")
	h.expectFailure(1, "systemctl daemon-reload && systemctl start kvd-renew@app")
	h.waitFor("journalctl -t sh", "open /opt/app/bin/make-keystore")

	h.write(path, dropIn+"ExecStartPost=+/bin/cp /var/lib/app/tls/keystore /srv/keystore\n")
	h.run("systemctl daemon-reload && systemctl start kvd-renew@app && cat /etc/kvctl/app/app.crt /etc/kvctl/app/app.key | cmp - /srv/keystore")
}

// 1.15.0 widens the sandbox with a generator, which an upgrade must remove with its output. Delete this test when
// that is no longer the previous release.
func TestAnUpgradeLeavesNoWiderRenewalSandbox(t *testing.T) {
	t.Parallel()
	p, h := fixtures(t), newHost(t, "narrowed")
	h.write("/etc/systemd/system/kvd-renew@app.service.d/override.conf", "[Service]\nExecStart=/bin/true\n")
	const rpm = "rpm --nodeps --force-debian "
	for _, c := range []struct{ install, upgrade, remove string }{
		{"dpkg -i " + p.previousDeb, "dpkg -i " + p.deb, "dpkg -P kvd"},
		{rpm + "-i " + p.previousRPM, rpm + "-U " + p.rpm, rpm + "-e kvd"},
	} {
		const showRoot = ` && echo "[$(systemctl show --value -p RootDirectory kvd-renew@app)]"`
		h.expect(c.install+showRoot, "[]")
		h.expect(c.upgrade+showRoot, "[/run/kvd.renew/app/root]")
		h.run(c.remove)
	}
}

func TestAPackageSwapDuringARenewalKeepsTheTimer(t *testing.T) {
	t.Parallel()
	p, h := fixtures(t), newHost(t, "swap")
	h.write("/etc/systemd/system/kvd-renew@.timer.d/fast.conf", fastTimer)
	h.write("/etc/systemd/system/kvd-renew@.service.d/slow.conf", "[Service]\nExecStartPre=/bin/sleep infinity\n")
	h.run("dpkg -i " + p.clientDeb + " && systemctl enable --now kvd-renew@app.timer")
	const running = "pgrep -af '^/bin/sleep infinity'"
	h.waitFor(running, "sleep")
	// The run must end as a successful one does. A failed service wakes its timer at the next reload, without the package's help.
	const endRun = "systemctl stop kvd-renew@app.service && systemctl reset-failed 'kvd-renew@*.service'"
	for _, swap := range []struct{ remove, install string }{
		{"dpkg -r kvctl", "dpkg -i " + p.deb},
		{"dpkg -P kvd", "rpm -i --nodeps " + p.rpm},
		{"rpm -e kvd", "dpkg -i " + p.clientDeb},
	} {
		h.run(swap.remove + " && systemctl daemon-reload && " + endRun + " && " + swap.install)
		h.waitFor(running, "sleep")
	}
}

func TestAPackageThatNeedsKvctlKeepsTheServer(t *testing.T) {
	t.Parallel()
	p, h := fixtures(t), newHost(t, "dependent")
	h.write("/root/site/DEBIAN/control", "Package: site\nVersion: 1\nArchitecture: all\nMaintainer: site\nDescription: site\n"+
		"Depends: kvctl (= "+h.run("dpkg-deb -f "+p.clientDeb+" Version")+")\n")
	h.run("dpkg -i " + p.deb + " && dpkg-deb -b site && apt-get install -y ./site.deb && kvd version")
}
