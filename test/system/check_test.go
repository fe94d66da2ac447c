package system

import (
	"fmt"
	"testing"
)

// TestThePackageAndTheCheckRespectTheHost covers presets, owners, ports and the start timeout.
func TestThePackageAndTheCheckRespectTheHost(t *testing.T) {
	t.Parallel()
	h := newHost(t, "respect")
	h.step("a first installation follows the site's presets, and starts nothing", h.checkPresets)
	h.run(configure + "; cp -p /etc/kvd/kvd.toml base.toml; systemctl start kvd; kvctl put greeting hello")
	h.step("the check finds a port that cannot be bound", h.checkUnbindablePorts)
	h.step("the check changes no directory", h.checkWithoutSideEffects)
	h.step("an upgrade keeps the files of another user, and a disabled unit", h.checkUpgradeKeepsOwners)
	h.step("a start timeout ends the wait for quorum", h.checkStartTimeout)
}

func (h *host) checkPresets() {
	p := fixtures(h.t)
	h.write("/etc/systemd/system-preset/50-site.preset", "enable kvd.service\nenable kvd.socket\nenable kvd@.service east\n")
	expectPresets := func() {
		h.t.Helper()
		h.expect("systemctl is-enabled kvd kvd.socket kvd@east kvd-peer.socket kvd-backup.timer | xargs", "enabled enabled enabled disabled disabled")
		h.expectNot("systemctl list-units --state=active,activating", "kvd")
	}
	h.run("rpm -i --nodeps --force-debian " + p.rpm)
	expectPresets()
	h.run("rpm -e --nodeps --force-debian kvd; dpkg -i " + p.deb)
	expectPresets()
	h.run("systemctl disable kvd kvd@east")
}

// checkUnbindablePorts runs while kvd.socket is in use.
func (h *host) checkUnbindablePorts() {
	const check = "systemctl daemon-reload; kvd config check --unit" // The reload updates kvd.socket.
	metricsOn := func(port int) { h.setConfig(fmt.Sprintf(`listen-metrics-urls = "http://127.0.0.1:%d"`, port)) }
	for user, port := range map[string]int{"root": 9100, "kvd": 9101} {
		h.run(fmt.Sprintf("systemd-run --uid=%s systemd-socket-activate -l 127.0.0.1:%d true", user, port))
		h.waitFor("ss -ltn", fmt.Sprint(":", port))
		metricsOn(port)
		h.expectFailure(78, check, "another process listens on this port")
	}
	h.keepsProcess(func() { h.expectFailure(1, "kvctl cluster restart", "another process listens on this port") })

	metricsOn(443)
	h.expect(check, "valid")
	h.run("systemctl stop kvd; systemctl start kvd.socket")
	h.expect(check, "valid") // The socket unit holds the ports of the stopped service.
	h.run("systemctl disable --now kvd.socket")
	h.expectFailure(78, check, "not permitted to bind")
	h.setConfig()
	h.run("systemctl start kvd")
}

const otherUser = "[Service]\nUser=daemon\nGroup=daemon\n"

func (h *host) checkWithoutSideEffects() {
	const directories = `find /var/lib/kvd* /run/kvd* -maxdepth 1 -type d -printf '%p %u:%g %m\n' | sort`
	h.write(serviceDropIn, otherUser+"StateDirectory=kvd/more\n")
	h.run("systemctl daemon-reload; chgrp -R daemon /etc/kvd")
	before := h.run(directories)
	h.expect("kvd config check --unit", "valid", "not checked, because systemd gives the directory")
	h.expectFailure(78, "kvd config check --unit=kvd@mistyped", "mistyped.toml")
	if after := h.run(directories); after != before {
		h.t.Fatalf("the check has changed\n%s\ninto\n%s", before, after)
	}
	h.run("kvctl defrag")
}

func (h *host) checkUpgradeKeepsOwners() {
	h.write(serviceDropIn, otherUser)
	h.run("chmod 0600 /etc/kvd/backup.env; systemctl daemon-reload; systemctl restart kvd")
	h.upgradeRestarts("dpkg -i " + fixtures(h.t).deb)
	h.expect("stat -c '%U:%G %a' /etc/kvd /etc/kvd/kvd.toml /etc/kvd/backup.env /var/lib/kvd | xargs",
		"root:daemon 750 root:daemon 640 root:daemon 600 daemon:daemon 700")
	h.expectFailure(1, "systemctl is-enabled kvd", "disabled") // The presets are not applied again.
}

func (h *host) checkStartTimeout() {
	h.write("/etc/kvd/waits.toml", instance("waits", 12379)+`initial-cluster = "waits=http://127.0.0.1:12380,absent=http://127.0.0.1:1"`+"\n")
	h.write("/etc/systemd/system/kvd@waits.service.d/timeout.conf", otherUser+"TimeoutStartSec=2\nRestart=no\n")
	h.expectFailure(1, "systemctl daemon-reload; timeout 60 systemctl start kvd@waits", "timeout was exceeded")
}

func TestOnlyTheUnitsOwnTimeoutEndsTheWaitForQuorum(t *testing.T) {
	t.Parallel()
	h := newHost(t, "timeout")
	h.install()
	h.write("/etc/systemd/system.conf.d/timeout.conf", "[Manager]\nDefaultTimeoutStartSec=10\n")
	unit := func(name, args, settings string) {
		h.write("/etc/systemd/system/"+name+".service", "[Service]\nType=notify\nExecStart=/usr/bin/kvd "+args+"\n"+settings)
	}
	for name, port := range map[string]int{"first": 12379, "second": 22379} {
		h.write("/etc/"+name+".toml", instance(name, port)+`initial-cluster = "first=http://127.0.0.1:12380,second=http://127.0.0.1:22380"`)
		unit(name, "--config-file=/etc/"+name+".toml", "StateDirectory="+name)
	}
	const gateway = "gateway start --endpoints=127.0.0.1:22379 --retry-delay=1s --listen-addr=127.0.0.1:"
	unit("gateway", gateway+"1001", "")
	unit("limited", gateway+"1002", "TimeoutSec=10")
	unit("unreadable", gateway+"1103", "TimeoutStartSec=12\nUser=daemon")
	const inNamespace = "ExecStart=\nExecStart=/usr/bin/unshare --cgroup /usr/bin/kvd " + gateway
	unit("namespaced", "", inNamespace+"1004\nTimeoutStartSec=10")
	unit("contained", "", inNamespace+"1005\nTimeoutStartSec=10\nInaccessiblePaths=/run/systemd/units")
	unit("patient", "", inNamespace+"1006")
	h.run("chmod 600 /etc/systemd/system/unreadable.service; systemctl daemon-reload; systemctl start --no-block first gateway patient")
	const timedOut = ".service failed because a timeout"
	h.expectFailure(1, "timeout 100 systemctl start limited unreadable namespaced contained",
		"limited"+timedOut, "unreadable"+timedOut, "namespaced"+timedOut, "contained"+timedOut)
	h.expect("systemctl is-active patient | xargs", "activating")
	h.expect("systemctl is-active first gateway | xargs", "activating activating")
	h.run("systemctl start second")
	h.waitFor("systemctl is-active first gateway | xargs", "active active")
}

func TestAnEditAfterCreateTakesEffectAndNamesBothFiles(t *testing.T) {
	t.Parallel()
	h := newHost(t, "edited")
	h.installAndRun("kvd cluster create --address=127.0.0.1 --auto-compaction-retention=1h")
	h.run("cp -p /etc/kvd/kvd.toml base.toml")
	h.setConfig(`auto-compaction-retention = "24h"`, `advertise-client-urls = "https://localhost:2379"`)
	both := []string{"/etc/kvd/kvd.toml:", "auto-compaction-retention overrides the value in /etc/kvd/kvd.toml.d/cluster.toml:"}
	h.expect("kvd config check", both...)
	for _, operation := range []string{"reload", "restart"} {
		h.run("systemctl " + operation + " kvd")
		h.waitFor("journalctl -p warning _PID="+h.property("kvd", "MainPID"), both...)
	}
	h.expect("kvctl member list", "https://localhost:2379")
	h.expect(localMetrics+" | grep auto-compaction-retention", "24h")
}

const localMetrics = "curl -s --unix-socket /run/kvd/kvd.sock http://localhost/metrics"

func TestAFailedCheckStaysVisible(t *testing.T) {
	t.Parallel()
	h := newHost(t, "visible")
	h.install()
	h.run(configure + "; cp -p /etc/kvd/kvd.toml base.toml; systemctl start kvd; kvctl put greeting hello")
	const statusLine = "systemctl show -p StatusText kvd"
	expectReported := func(cause string) {
		h.waitFor("kvctl status", "DEGRADED", cause)
		h.expectFailure(1, "kvctl doctor", cause)
	}
	for _, c := range []struct {
		name, cause string
		damage      func()
	}{
		{"a broken file", "max-walls", func() { h.setConfig("max-walls = 1") }},
		{"an upgrade", "KVD_MAX_WALS", func() {
			h.write(serviceDropIn, "[Service]\nEnvironment=KVD_MAX_WALS=many\n")
			h.upgradeIsHeldBack("KVD_MAX_WALS")
		}},
	} {
		h.step(c.name, func() {
			h.keepsProcess(func() {
				c.damage()
				expectReported(c.cause)
				h.waitFor(statusLine, c.cause)
				h.expect(localMetrics+" | grep ^kvd_config_check_failed", c.cause, "} 1")
				h.run("rm -f " + serviceDropIn + "; systemctl daemon-reload")
				h.setConfig()
				h.waitFor("kvctl status", "healthy")
				h.expectNot(localMetrics, c.cause)
			})
		})
	}
	h.expectNot("journalctl _PID=1", "Failed to start")
	h.step("a dynamic user is no fault", func() {
		h.write("/etc/systemd/system/kvd.service.d/dynamic.conf", "[Service]\nDynamicUser=yes\n")
		h.run("systemctl daemon-reload && systemctl restart kvd && kvd config check --unit")
	})
}
