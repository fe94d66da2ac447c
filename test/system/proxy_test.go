package system

import (
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestProxyRunsAsAServiceInstance runs a proxy as an instance beside the member
// that it passes calls to.
func TestProxyRunsAsAServiceInstance(t *testing.T) {
	t.Parallel()
	h := newHost(t, "proxied")
	h.install()
	h.run(configure)
	h.write("/etc/kvd/front.toml", `proxy = "on"
initial-cluster = "one=http://127.0.0.1:2380"
listen-client-urls = "http://127.0.0.1:12379"
advertise-client-urls = "http://127.0.0.1:12379"
`)
	h.run("chgrp kvd /etc/kvd/front.toml && chmod 0640 /etc/kvd/front.toml && kvd config check --config-file=/etc/kvd/front.toml")
	const front = "kvctl --endpoints=127.0.0.1:12379 "
	h.step("it is ready when a member is", func() {
		h.run("systemctl enable --now --no-block kvd@front")
		h.waitFor("systemctl status kvd@front", "Active: activating (start)", `Status: "proxy, looking for the members"`)
		h.run("systemctl start kvd")
		h.waitFor("systemctl status kvd@front", "Active: active (running)", `Status: "proxy, 1 of 1 endpoints connected"`)
		h.expect(front+"put greeting hello", "OK")
		h.expect("kvctl get greeting", "hello")
	})
	h.step("its timers have slack, which the unit lets it take", func() {
		h.expect("cat /proc/$(systemctl show --value -p MainPID kvd@front)/timerslack_ns", "1000000")
	})
	h.step("its status line follows the members", func() {
		h.run("systemctl stop kvd")
		h.waitFor("systemctl status kvd@front", "Active: active (running)", `Status: "proxy, 0 of 1 endpoints connected"`)
		h.run("systemctl start kvd")
		h.waitFor(front+"get greeting; systemctl status kvd@front", "hello", `Status: "proxy, 1 of 1 endpoints connected"`)
	})
	h.step("it reloads", func() {
		h.run(`echo 'log-level = "debug"' >>/etc/kvd/front.toml; systemctl reload kvd@front`)
		h.waitFor("journalctl -u kvd@front", "reloaded the configuration", "log-level")
		h.expect("systemctl is-active kvd@front", "active")
	})
	h.step("one that hangs is killed and started again", func() {
		h.write("/etc/systemd/system/kvd@front.service.d/soon.conf", "[Service]\nWatchdogSec=5s\nRestartSec=1s\n")
		h.run("systemctl daemon-reload && systemctl restart kvd@front")
		pid := h.property("kvd@front", "MainPID")
		h.run("kill -STOP " + pid)
		h.waitFor("journalctl -u kvd@front", "Watchdog timeout (limit 5s)!", "Scheduled restart job")
		h.waitForNewProcess("kvd@front", pid)
		h.waitFor(front+"get greeting", "hello")
	})
	h.step("the gateway's unit is as docs/guides/proxy.md has it", func() {
		text := testkit.Value(os.ReadFile("../../docs/guides/proxy.md"))(h.t)
		_, unit, _ := strings.Cut(string(text), "```ini\n")
		unit, _, _ = strings.Cut(unit, "```")
		h.write("/etc/systemd/system/kvd-gateway.service", strings.NewReplacer("0.0.0.0:2379", "127.0.0.1:13790", "--discovery-srv=example.com", "--endpoints=127.0.0.1:2379").Replace(unit))
		h.run("mkdir /etc/kvd/tls; openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout /dev/null -out /etc/kvd/tls/ca.crt; systemctl start --no-block kvd-gateway")
		h.waitFor("journalctl -u kvd-gateway", "127.0.0.1:2379") // which shows no certificate
		h.expect("systemctl is-active kvd-gateway || true", "activating")
	})
	h.step("it stops in order", func() {
		h.run("systemctl stop kvd@front")
		h.expect("systemctl status kvd@front || true", "Active: inactive (dead)", "status=0/SUCCESS", `Status: "stopped"`)
	})
}
