package system

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// onEachDebian runs a test on a host of the usual release, and in the long run on each release.
func onEachDebian(t *testing.T, name string, usual debian, test func(h *host)) {
	t.Helper()
	for _, d := range debians {
		t.Run(d.name, func(t *testing.T) {
			testkit.LongIf(t, d.name != usual.name)
			t.Parallel()
			h := d.newHost(t, name+d.systemd)
			h.expect("systemctl --version", "systemd "+d.systemd)
			test(h)
		})
	}
}

// addAddresses gives a host addresses beyond loopback, which lead nowhere.
const addAddresses = `ip link add d0 type veth peer name d1 && ip link set d0 up && ip link set d1 up &&
	ip address add 10.9.0.1/24 dev d0 && ip address add fd00:9::1/64 dev d0 nodad`

// TestSocketActivation covers what systemd opens: it is served from the first connection
// on and across restarts, and it follows the configuration.
func TestSocketActivation(t *testing.T) {
	t.Parallel()
	onEachDebian(t, "sockets", debian11, func(h *host) {
		h.install()
		h.run(configure + "; cp -p /etc/kvd/kvd.toml base.toml; " + addAddresses)
		h.run("systemctl enable --now kvd.socket kvd-peer.socket")
		h.step("the first connection starts the service and is answered", h.checkFirstConnection)
		h.step("clients that come during restarts are served, not refused", h.checkRestartsRefuseNothing)
		h.step("a member that was stopped stays stopped", h.checkStopClosesSockets)
		h.step("an invalid configuration starts nothing in a loop", h.checkInvalidConfigClosesSockets)
		h.step("the sockets follow the configuration", h.checkSocketsFollow)
		h.step("the administrator's own socket units keep working", h.checkOwnSockets)
		h.step("a mismatch is reported, and the member is left alone", h.checkMismatch)
		h.step("a socket does not bypass the certificates", h.checkSocketKeepsTLS)
		h.step("a socket does not bypass the network restrictions", h.checkSocketRestrictions)
		h.step("an instance has sockets, too", h.checkInstanceSockets)
		h.step("a serving member becomes the first of a cluster, and is reset", h.checkCreateWithSockets)
	})
}

// setConfig replaces the configuration by the initial one with more lines.
func (h *host) setConfig(lines ...string) {
	h.t.Helper()
	h.write("/root/more.toml", strings.Join(lines, "\n")+"\n")
	h.run("cat base.toml more.toml >/etc/kvd/kvd.toml")
}

// expectSockets checks that systemd holds the addresses, as ss prints them, and no others.
func (h *host) expectSockets(addresses ...string) {
	h.t.Helper()
	h.waitFor(`echo "[$(ss -ltnpH | awk '/"systemd",pid=1,/ { print $4 }' | LC_ALL=C sort | xargs)]"`, "["+strings.Join(addresses, " ")+"]")
}

// expectFailure runs a script that must exit with a status and print all the parts.
func (h *host) expectFailure(status int, script string, parts ...string) {
	h.t.Helper()
	out, got := h.try(script)
	if got != status {
		h.t.Fatalf("%s: %s: status %d, want %d\n%s", h.name, script, got, status, out)
	}
	for _, part := range parts {
		if !strings.Contains(out, part) {
			h.t.Fatalf("%s: %s: nothing of %q in\n%s", h.name, script, part, out)
		}
	}
}

// keepsProcess checks that the service has the same process after do as before.
func (h *host) keepsProcess(do func()) {
	h.t.Helper()
	before := h.property("kvd", "MainPID")
	do()
	if after := h.property("kvd", "MainPID"); after != before || after == "0" {
		h.t.Fatalf("%s: process %s became %s", h.name, before, after)
	}
}

func (h *host) checkFirstConnection() {
	if got := h.property("kvd", "ActiveState"); got != "inactive" {
		h.t.Fatalf("it is %s before the first connection", got)
	}
	h.expect("kvctl --command-timeout=60s put greeting hello", "OK")
	h.waitFor("systemctl status kvd", "Active: active (running)", "TriggeredBy:", "kvd.socket", `Status: "leader`)
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380")
}

func (h *host) checkRestartsRefuseNothing() {
	// Each request is a connection of its own, and is not repeated.
	h.write("/root/caller", `#!/bin/sh
n=0
while [ ! -e /root/enough ]; do
	if out=$(kvctl --command-timeout=60s put greeting hello 2>&1) && [ "$out" = OK ]; then
		n=$((n+1))
	else
		echo "refused: $out"
	fi
done
echo "$n calls answered"
`)
	h.run("systemd-run --unit=caller sh /root/caller")
	h.run("systemd-run --unit=raw sh -c 'while [ ! -e /root/enough ]; do curl -sS --max-time 60 -o /dev/null http://127.0.0.1:2379/health || echo refused: curl $?; done; echo done'")
	for _, restart := range strings.Split(strings.Repeat("systemctl restart kvd,", 8)+"kvctl cluster restart", ",") {
		before := h.property("kvd", "MainPID")
		h.run(restart)
		if after := h.property("kvd", "MainPID"); after == before {
			h.t.Errorf("process %s was not replaced", before)
		}
	}
	h.run("touch /root/enough")
	h.waitFor("journalctl -u caller -o cat", "calls answered")
	h.waitFor("journalctl -u raw -o cat", "done")
	h.expectNot("journalctl -t sh -o cat", "refused")
	h.expectNot("journalctl -u caller -o cat", "\n0 calls answered")
}

func (h *host) checkStopClosesSockets() {
	h.run("systemd-run --unit=insistent sh -c 'while :; do curl -s --max-time 1 -o /dev/null http://127.0.0.1:2380/version; done'")
	h.run("systemctl stop kvd")
	h.expectSockets()
	h.expect("systemctl stop insistent; systemctl is-active kvd kvd.socket kvd-peer.socket || true", "inactive\ninactive\ninactive")
	h.run("systemctl start kvd")
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380")

	h.run("systemctl restart --no-block kvd; systemctl stop kvd")
	h.waitFor("systemctl list-jobs", "No jobs running")
	h.expectSockets()
	h.run("systemctl start kvd")

	// A connection waits while the service has a start job and no process.
	h.write("/etc/systemd/system/slow.service", "[Service]\nType=oneshot\nExecStart=sleep infinity\n")
	h.write(serviceDropIn, "[Unit]\nWants=slow.service\nAfter=slow.service\n")
	h.run("systemctl daemon-reload; systemctl restart --no-block kvd")
	h.waitFor("systemctl is-active kvd slow; systemctl list-jobs kvd-sockets.service", "inactive\nactivating", "No jobs")
	h.run("systemd-run --collect curl -s http://127.0.0.1:2380/version")
	h.waitFor(`ss -ltnH 'sport = :2380' | awk '{ print "waiting", $2 }'`, "waiting 1")
	h.run("systemctl stop kvd.socket kvd-peer.socket kvd && systemctl stop slow")
	h.expectSockets()
	h.expect("systemctl list-jobs; systemctl is-active kvd || true", "No jobs", "inactive")

	// systemd runs no hook for the stop of a service that waits for its automatic restart.
	h.write(serviceDropIn, "[Unit]\nRequires=kvd.socket\n[Service]\nRestartSec=1h\n")
	h.run("systemctl daemon-reload; cd /var/lib/kvd/member; mv wal wal.away; touch wal; ! systemctl start kvd")
	h.expectSockets()
	h.expect("systemctl show -p SubState kvd", "auto-restart")
	h.run("systemctl stop kvd; cd /var/lib/kvd/member; rm wal " + serviceDropIn + "; mv wal.away wal; systemctl daemon-reload; systemctl start kvd")
}

func (h *host) checkInvalidConfigClosesSockets() {
	h.setConfig("max-txn-op = 5")
	h.run("systemctl stop kvd; systemctl start kvd.socket kvd-peer.socket")
	h.try("curl -s --max-time 60 http://127.0.0.1:2379/health") // waits at the socket
	h.expectSockets()
	h.run("test $(journalctl -u kvd -o cat | grep -c 'did you mean') -le 5")
	h.setConfig()
	h.run("systemctl restart kvd")
	h.expect("systemctl is-active kvd.socket kvd-peer.socket kvd", "active\nactive\nactive")
	h.expect("kvctl --command-timeout=60s get greeting", "hello")
}

const advertise = `advertise-client-urls = "http://10.9.0.1:2379"`

func (h *host) checkSocketsFollow() {
	h.setConfig(advertise, `listen-client-urls = "http://0.0.0.0:2379"`, `listen-metrics-urls = "http://[fd00:9::1]:2381"`,
		`listen-ui-urls = "http://localhost:2382"`, `listen-peer-urls = "http://10.9.0.1:2380"`)
	h.expect("kvd config check", "kvd.socket listens on 127.0.0.1:2379", "systemctl restart kvd", "the configuration is valid")
	h.run("systemctl restart kvd")
	h.expectSockets("*:2379", "10.9.0.1:2380", "127.0.0.1:2382", "[fd00:9::1]:2381")
	h.expect("kvctl --endpoints='[fd00:9::1]:2379' get greeting; kvctl --endpoints=10.9.0.1:2379 get greeting", "hello\ngreeting\nhello")
	h.expect("curl -sg 'http://[fd00:9::1]:2381/metrics'", "kvd_build_info")
	h.expect("curl -sL http://127.0.0.1:2382/", "<html")

	// After a daemon-reload systemd shows the new address without having bound it. The host lacks the second one.
	h.setConfig(advertise, `listen-client-urls = "http://10.9.0.1:2379,http://10.9.0.7:2379"`)
	h.run("systemctl daemon-reload; systemctl start kvd; systemctl restart kvd")
	h.expectSockets("10.9.0.1:2379", "10.9.0.7:2379", "127.0.0.1:2380")
	h.waitFor("journalctl -u kvd -p warning", "this host does not have the address of a socket", "10.9.0.7:2379")
}

const (
	socketDropIn = "/etc/systemd/system/kvd.socket.d/address.conf"
	metricsUnit  = "[Socket]\nListenStream=127.0.0.1:2381\nFileDescriptorName=metrics\nService=kvd.service\n[Install]\nWantedBy=sockets.target\n"
)

func (h *host) checkOwnSockets() {
	h.setConfig(advertise, `listen-metrics-urls = "http://127.0.0.1:2381"`)
	h.write("/etc/systemd/system/scrape.socket", metricsUnit)
	h.run("systemctl enable scrape.socket; systemctl restart kvd")
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380", "127.0.0.1:2381")
	h.run("systemctl stop kvd")
	h.expectSockets()

	h.setConfig(advertise, `listen-client-urls = "http://10.9.0.1:2379,http://127.0.0.1:2379"`)
	h.write(socketDropIn, "[Socket]\nListenStream=10.9.0.1:2379\n") // in addition to the default
	h.run("systemctl disable scrape.socket; kvd config check; systemctl start kvd")
	h.expectSockets("10.9.0.1:2379", "127.0.0.1:2379", "127.0.0.1:2380")
}

func (h *host) checkMismatch() {
	h.setConfig(advertise, `listen-client-urls = "http://10.9.0.1:4001"`)
	report := []string{socketDropIn, "10.9.0.1:2379", "10.9.0.1:4001", "systemctl revert kvd.socket"}
	h.keepsProcess(func() {
		h.expectFailure(78, "kvd config check", report...)
		h.expect("dpkg -i "+fixtures(h.t).deb, report...)
		h.expectFailure(1, "kvctl cluster restart", report...)
		h.waitFor("systemctl status kvd", `Status: "leader`) // the request was canceled
		h.setConfig()
		h.expectFailure(78, "kvd cluster create --address=10.9.0.1 --client-port=4001 --yes", report...)
		h.run("cmp base.toml /etc/kvd/kvd.toml -n $(stat -c %s base.toml) && ! grep -r ^cert-file /etc/kvd")
	})
	h.setConfig(advertise, `listen-client-urls = "http://10.9.0.1:4001"`)
	h.expectFailure(1, "systemctl restart kvd")
	h.expect("systemctl status kvd || true", "status=78/CONFIG")
	h.waitFor("journalctl -u kvd -n 20", ":2379", "listen-client-urls", "ListenStream=")
	h.run("systemctl revert kvd.socket && systemctl restart kvd")
	h.expectSockets("10.9.0.1:4001", "127.0.0.1:2380")
}

func (h *host) checkSocketKeepsTLS() {
	h.run(`openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3 -subj /CN=one -addext subjectAltName=IP:10.9.0.1 \
		-keyout /etc/kvd/one.key -out /etc/kvd/one.crt && chown kvd /etc/kvd/one.key`)
	h.setConfig(`cert-file = "/etc/kvd/one.crt"`, `key-file = "/etc/kvd/one.key"`, `trusted-ca-file = "/etc/kvd/one.crt"`)
	h.write(socketDropIn, "[Socket]\nListenStream=\nListenStream=10.9.0.1:2379\n")
	h.expectFailure(78, "systemctl daemon-reload; kvd config check", "without TLS", `listen-client-urls = "https://10.9.0.1:2379"`)
	h.expectFailure(1, "systemctl restart kvd")
	h.expectSockets()
	h.setConfig()
	h.run("systemctl revert kvd.socket && systemctl restart kvd")
}

func (h *host) checkInstanceSockets() {
	h.write("/etc/kvd/east.toml", instance("east", 12379))
	h.run("systemctl enable --now kvd@east.socket kvd-peer@east.socket")
	h.expect("kvctl --endpoints=127.0.0.1:12379 --command-timeout=60s put whose east", "OK")
	h.run("sed -i s/12379/22379/ /etc/kvd/east.toml; kvd config check --unit=kvd@east; systemctl restart kvd@east")
	h.expectSockets("127.0.0.1:12380", "127.0.0.1:22379", "127.0.0.1:2379", "127.0.0.1:2380")
	h.run("systemctl stop kvd@east")
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380")
}

func (h *host) checkCreateWithSockets() {
	h.expect("kvd cluster create --address=10.9.0.1 --yes", "kvd cluster join")
	h.expectSockets("10.9.0.1:2379", "10.9.0.1:2380")
	h.expect("kvctl get greeting", "hello")
	h.run("kill $(systemctl show --value -p MainPID kvd)") // it exits with 0, as a removed member does
	h.expectSockets()
	h.run("systemctl start kvd")
	h.expect("kvd cluster reset --yes", "This host is no longer in a cluster.")
	h.expectSockets()
}
