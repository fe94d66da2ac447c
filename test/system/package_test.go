package system

import (
	"regexp"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// configure gives a host's member a name.
const configure = `sed -i 's/^# name = .*/name = "one"/' /etc/kvd/kvd.toml`

// install installs the package as apt does.
func (h *host) install() {
	h.t.Helper()
	p := fixtures(h.t)
	h.run("apt-get install -y " + p.deb)
}

// serve installs, configures and starts the service, which is ready then.
func (h *host) serve() {
	h.t.Helper()
	h.install()
	h.run(configure)
	h.run("systemctl start kvd")
}

// notices returns the notifications that kvd has sent to systemd since their logging was last enabled.
func (h *host) notices() []string {
	h.t.Helper()
	var all []string
	out := h.run(`journalctl -b _PID=1 -o cat --grep 'kvd.service: Got notification message'`)
	for line := range strings.SplitSeq(out, "\n") {
		_, text, _ := strings.Cut(line, " (")
		all = append(all, strings.TrimSuffix(text, ")"))
	}
	return all
}

// inOrder checks that the parts appear in the lines in the given order.
func inOrder(t *testing.T, lines []string, parts ...string) {
	t.Helper()
	next := 0
	for _, part := range parts {
		found := false
		for ; next < len(lines) && !found; next++ {
			found = strings.Contains(lines[next], part)
		}
		if !found {
			t.Fatalf("nothing of %q, or too early, in\n%s", part, strings.Join(lines, "\n"))
		}
	}
}

// TestThePackageFromInstallationToPurge follows one member on one host through its whole life cycle.
func TestThePackageFromInstallationToPurge(t *testing.T) {
	t.Parallel()
	h := newHost(t, "kvd1")
	h.step("apt installs it and starts nothing", h.checkInstall)
	h.step("it starts, and each phase has its line", h.checkStart)
	h.step("the status line follows", h.checkStatusLine)
	h.step("it knows who is on the host", h.checkLocalUsers)
	h.step("it has the limits, and the walls, of its unit", h.checkSandbox)
	h.step("it reloads, but no faulty configuration", h.checkReload)
	h.step("the journal has fields and explains", h.checkJournal)
	h.step("an operator's watchdog restarts a stopped process", h.checkWatchdog)
	h.step("a process that crashes is started again", h.checkCrashRestart)
	h.step("a stop has its lines, too", h.checkStop)
	h.step("a faulty configuration is refused once", h.checkBadConfig)
	h.step("a removal keeps configuration and data", h.checkRemove)
	h.step("a purge takes the configuration, and the data only on request", h.checkPurge)
}

func (h *host) checkInstall() {
	h.install()
	for _, unit := range []string{"kvd.service", "kvd.socket", "kvd-peer.socket", "kvd-backup.timer"} {
		if got := h.property(unit, "ActiveState"); got != "inactive" {
			h.t.Errorf("%s is %s", unit, got)
		}
		if got := h.property(unit, "UnitFileState"); got != "disabled" {
			h.t.Errorf("%s is %s", unit, got)
		}
	}
	h.expect("id kvd", "(kvd)")
	h.expect("stat -c '%a %U:%G' /etc/kvd/kvd.toml", "640 root:kvd")
	h.expectNot("journalctl -u kvd", "Starting kvd.service")
	h.expect("dpkg --verify kvd; dpkg --audit; echo end", "end")
}

func (h *host) checkStart() {
	h.run("systemctl log-level debug")
	h.run(configure)
	h.run("systemctl enable --now kvd")
	h.expect("systemctl status kvd", "Active: active (running)", `Status: "leader, term 2, 1 of 1 members up, `, " of 2.1 GB in use, revision 1")
	h.expect("stat -c '%a %U' /var/lib/kvd", "700 kvd")
	inOrder(h.t, h.notices(), "STATUS=opening the ports", "STATUS=creating the WAL and the database",
		"READY=1, STATUS=leader, term 2, 1 of 1 members up")
	h.expect("kvctl put greeting hello", "OK")
	h.expect("kvctl get greeting", "hello")
}

func (h *host) checkStatusLine() {
	h.run("for i in 1 2 3 4 5; do kvctl put key$i value; done")
	h.waitFor("systemctl status kvd", "revision 7")
}

// checkLocalUsers is what kvctl may do without a password once authentication is on.
func (h *host) checkLocalUsers() {
	h.expect("stat -c '%a %U:%G %N' /run/kvd/*", "660 kvd:kvd '/run/kvd/kvd.sock'", "'/run/kvd/127.0.0.1:2379' -> 'kvd.sock'")
	h.run("kvctl user add root:secret && kvctl user grant-role root root && kvctl auth enable")
	h.expect("kvctl get greeting", "hello")
	h.run("useradd -G kvd alice && useradd bob")
	for _, refused := range []string{"kvctl --endpoints=127.0.0.1:2379 get greeting", "runuser -u alice -- kvctl get greeting", "runuser -u bob -- kvctl get greeting"} {
		if out, status := h.try(refused); status == 0 || !strings.Contains(out, "user name is empty") {
			h.t.Errorf("%s: %d %s", refused, status, out)
		}
	}
	h.expect("runuser -u bob -- kvctl --user=root:secret --dial-timeout=1m get greeting", "hello")
	h.run("kvctl auth disable")
}

func (h *host) checkSandbox() {
	pid := h.property("kvd", "MainPID")
	// What the kernel makes of the limits depends on what the container may do.
	h.expect("systemctl show kvd", "LimitNOFILE=65536\n", "OOMScoreAdjust=-500\n", "Type=notify\n", "TimeoutStartUSec=infinity\n", "TimeoutStopUSec=1min 30s\n", "WatchdogUSec=0\n", "Restart=on-failure\n",
		"RestartPreventExitStatus=65 78\n", "StateDirectoryMode=0700\n", "NoNewPrivileges=yes\n", "ProtectSystem=strict\n")
	h.expect("grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/"+pid+"/status", "CapEff:\t0000000000000000", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2")
	// The queue of connections is as long as the kernel allows: kvd could read how long.
	if somaxconn := h.run("cat /proc/sys/net/core/somaxconn"); somaxconn == "128" {
		h.t.Error("this kernel allows 128, so nothing is shown")
	} else {
		h.expect("ss -ltnH 'sport = :2379' | awk '{ print \"queue\", $3 }'", "queue "+somaxconn)
	}
	h.run("systemd-analyze security --threshold=14 kvd")
	h.expect("kvd config explain", "/var/lib/kvd ")
}

func (h *host) checkReload() {
	pid := h.property("kvd", "MainPID")
	h.run(`sed -i 's/^# log-level = .*/log-level = "debug"/' /etc/kvd/kvd.toml`)
	h.run("systemctl reload kvd")
	h.waitFor("journalctl -u kvd", "reloaded the configuration", "log-level", "Reloaded kvd.service")
	h.waitFor("systemctl status kvd", "Active: active (running)", "Status: \"leader, term 2")
	inOrder(h.t, h.notices(), "READY=1", "RELOADING=1, MONOTONIC_USEC=", "READY=1, STATUS=leader")

	h.run(`cp /etc/kvd/kvd.toml /root/good.toml; echo 'max-txn-ops = "many"' >>/etc/kvd/kvd.toml`)
	h.expectFailure(1, "systemctl reload kvd")
	h.waitFor("journalctl -u kvd -p err", "failed to reload the configuration; the previous configuration stays in effect", "max-txn-ops")
	h.run("cat /root/good.toml >/etc/kvd/kvd.toml")
	h.expect("kvctl get greeting", "hello")
	if got := h.property("kvd", "MainPID"); got != pid {
		h.t.Errorf("process %s became %s", pid, got)
	}
}

func (h *host) checkJournal() {
	ready := h.waitFor("journalctl -u kvd -o verbose MESSAGE_ID=6e9a3b0c51f14c0e9d2d1f7f0a5b7c01", "MESSAGE=ready to serve client requests",
		"PRIORITY=6", "SYSLOG_IDENTIFIER=kvd", "_SYSTEMD_UNIT=kvd.service", "REVISION=", "TERM=2")
	for _, field := range []string{"MEMBER_ID", "CLUSTER_ID"} {
		if !regexp.MustCompile(`(?m)^ *` + field + `=[0-9a-f]{1,16}$`).MatchString(ready) {
			h.t.Errorf("no %s in\n%s", field, ready)
		}
	}
	h.waitFor("journalctl -u kvd --catalog MESSAGE_ID=6e9a3b0c51f14c0e9d2d1f7f0a5b7c05", "failed to reload the configuration",
		"Defined-By: kvd", "max-txn-ops: wrong type", `"kvd config check" reports no errors`)
}

// waitForNewProcess waits until a unit is active with a main process other than oldPID.
// It reads both properties at once, because the unit can change state between two reads.
func (h *host) waitForNewProcess(unit, oldPID string) {
	h.t.Helper()
	h.waitFor("state=$(systemctl show -p ActiveState -p MainPID "+unit+`); echo "$state"; echo "$state" | grep -qx MainPID=`+oldPID+" || echo replaced",
		"ActiveState=active", "replaced")
}

// waitRestarted waits until the service runs in another process than before, with all
// its data.
func (h *host) waitRestarted(before string, why ...string) {
	h.t.Helper()
	h.waitFor("journalctl -u kvd", append(why, "Scheduled restart job")...)
	h.waitForNewProcess("kvd", before)
	h.expect("kvctl get greeting", "hello")
}

func (h *host) checkWatchdog() {
	h.write("/etc/systemd/system/kvd.service.d/soon.conf", "[Service]\nWatchdogSec=5s\nRestartSec=1s\n")
	h.run("systemctl daemon-reload && systemctl restart kvd")
	pid := h.property("kvd", "MainPID")
	h.run("kill -STOP " + pid)
	h.waitRestarted(pid, "Watchdog timeout (limit 5s)!")
	h.run("rm -r /etc/systemd/system/kvd.service.d && systemctl daemon-reload")
	h.run("systemctl restart kvd")
}

func (h *host) checkCrashRestart() {
	h.run("journalctl --rotate && journalctl --vacuum-time=1us")
	pid := h.property("kvd", "MainPID")
	h.run("kill -KILL " + pid)
	h.waitRestarted(pid, "code=killed, status=9/KILL")
}

func (h *host) checkStop() {
	h.run("systemctl stop kvd")
	h.expect("systemctl status kvd || true", "Active: inactive (dead)", "status=0/SUCCESS", `Status: "stopped"`)
	inOrder(h.t, h.notices(), "STOPPING=1, STATUS=stopping", "STATUS=stopping: no longer accepting clients", "STATUS=stopping: clients", "STATUS=stopping: replica",
		"STATUS=stopping: closing the WAL and the database", "STATUS=stopped")
	h.run("systemctl log-level info")
}

func (h *host) checkBadConfig() {
	h.run(`cp -p /etc/kvd/kvd.toml /root/good.toml; echo 'listen-client-urls = "nowhere"' >>/etc/kvd/kvd.toml`)
	if out, status := h.try("systemctl start kvd"); status == 0 {
		h.t.Errorf("it starts: %s", out)
	}
	h.expect("systemctl status kvd || true", "Active: failed (Result: exit-code)", "status=78/CONFIG")
	h.waitFor("journalctl -u kvd -n 20", "listen-client-urls", "nowhere", "/etc/kvd/kvd.toml")
	h.waitFor("journalctl -u kvd --catalog MESSAGE_ID=6e9a3b0c51f14c0e9d2d1f7f0a5b7c0a", "listen-client-urls", "systemd does not retry", `"kvd config check"`)
	if out, status := h.try("kvd config check"); status != 78 || !strings.Contains(out, "nowhere") {
		h.t.Errorf("kvd config check: %d %s", status, out)
	}
	// Were it to be tried again, it would be in auto-restart.
	if state, restarts := h.property("kvd", "SubState"), h.property("kvd", "NRestarts"); state != "failed" || restarts != "0" {
		h.t.Errorf("state %s, %s restarts", state, restarts)
	}
	h.run("cat /root/good.toml >/etc/kvd/kvd.toml && systemctl start kvd")
}

func (h *host) checkRemove() {
	h.run("apt-get remove -y kvd")
	h.expect("systemctl is-active kvd || true; ls /etc/kvd/kvd.toml; ls -d /var/lib/kvd/member", "inactive", "/etc/kvd/kvd.toml", "/var/lib/kvd/member")
	h.expect("test -e /usr/bin/kvd || echo gone", "gone")
	h.install()
	h.expect("grep '^name' /etc/kvd/kvd.toml; systemctl is-enabled kvd", `name = "one"`, "enabled")
	h.run("systemctl start kvd")
	h.expect("kvctl get greeting", "hello")
}

func (h *host) checkPurge() {
	h.expect("apt-get purge -y kvd", "/var/lib/kvd")
	h.expect("test -e /etc/kvd || echo gone; ls -d /var/lib/kvd/member; id kvd; systemctl list-unit-files 'kvd*' || true", "gone", "/var/lib/kvd/member", "(kvd)", "0 unit files")
	h.install()
	h.run("touch /etc/kvd/purge-data && apt-get purge -y kvd")
	h.expect("test -e /etc/kvd || test -e /var/lib/kvd || echo gone", "gone")
}

// writer is a client on a host that writes one key after the other, and keeps
// those that were acknowledged in the file acknowledged. It rests between them: starting a
// client for each would take a whole processor from the hosts.
func (h *host) writer(endpoints string) (stop func() int) {
	h.t.Helper()
	h.write("/root/writer", `#!/bin/sh
export GOMAXPROCS=1 GOGC=off
i=0
while [ ! -e /root/enough ]; do
	i=$((i+1))
	kvctl --endpoints=`+endpoints+` put written/$i $i >/dev/null 2>&1 && echo $i >>/root/acknowledged
	sleep 0.1
done
`)
	h.run("rm -f /root/acknowledged /root/enough; systemd-run --unit=writer sh /root/writer")
	h.waitFor("wc -l </root/acknowledged || true; tail -n 1 /root/acknowledged", "5")
	return func() int {
		h.t.Helper()
		h.run("touch /root/enough")
		h.waitFor("systemctl is-active writer || true", "inactive")
		h.expectAcknowledgedWrites(endpoints)
		return h.acknowledged()
	}
}

// expectAcknowledgedWrites checks that the cluster has every write that a host's writer has had acknowledged so far.
func (h *host) expectAcknowledgedWrites(endpoints string) {
	h.t.Helper()
	lost := h.run("sort /root/acknowledged >/root/expected; kvctl --endpoints=" + endpoints +
		" get written/ --prefix --print-value-only | sort | comm -23 /root/expected -")
	if lost != "" {
		h.t.Fatalf("acknowledged and lost: %s", lost)
	}
}

// acknowledgedBeyond waits until a host's writer has had n more writes acknowledged.
func (h *host) acknowledgedBeyond(n int) {
	h.t.Helper()
	h.waitFor("test $(wc -l </root/acknowledged) -gt "+strconv.Itoa(n)+" && echo more || wc -l /root/acknowledged", "more")
}

// acknowledged is how many writes of the writer were.
func (h *host) acknowledged() int {
	h.t.Helper()
	n := testkit.Value(strconv.Atoi(h.run("wc -l </root/acknowledged")))(h.t)
	return n
}

// TestAnUpgradeLosesNoAcknowledgedWrite replaces the previous release while a client
// writes, and goes back.
func TestAnUpgradeLosesNoAcknowledgedWrite(t *testing.T) {
	t.Parallel()
	p := fixtures(t)
	h := newHost(t, "upgraded")
	h.run("apt-get install -y " + p.previousDeb)
	h.write("/etc/systemd/system/kvd.service.d/mine.conf", "[Service]\nNice=1\n")
	h.run(configure + "; systemctl daemon-reload; systemctl enable --now kvd")
	h.waitForVersion(p.previousDeb)
	stop := h.writer("127.0.0.1:2379")
	h.run("apt-get install -y " + p.deb)
	h.waitForVersion(p.deb)
	h.acknowledgedBeyond(h.acknowledged())
	out := h.run("journalctl -u kvd -t kvd -o cat --grep 'starting kvd'")
	if strings.Count(out, "starting kvd") != 2 {
		t.Errorf("not one restart:\n%s", out)
	}
	kept := func() {
		h.t.Helper()
		h.expect("grep '^name' /etc/kvd/kvd.toml; stat -c '%a %U:%G' /etc/kvd/kvd.toml", `name = "one"`, "640 root:kvd")
		h.expect("systemctl is-enabled kvd; systemctl show -p Nice kvd; systemctl is-system-running", "enabled", "Nice=1", "running")
	}
	kept()
	h.step("the previous release goes on with the data of this version", func() {
		h.run("apt-get install -y --allow-downgrades " + p.previousDeb)
		h.waitForVersion(p.previousDeb)
		h.acknowledgedBeyond(h.acknowledged())
		kept()
	})
	t.Logf("%d writes acknowledged", stop())
	h.step("a member whose file the new version refuses goes on as it is", func() {
		before := h.property("kvd", "MainPID")
		h.run("echo 'no-such-option = 1' >>/etc/kvd/kvd.toml")
		h.expect("apt-get install -y --reinstall "+p.deb+" 2>&1", "no-such-option", "systemctl restart kvd.service")
		if after := h.property("kvd", "MainPID"); after != before {
			t.Errorf("process %s became %s", before, after)
		}
		h.expect("kvctl put greeting hello", "OK")
	})
}
