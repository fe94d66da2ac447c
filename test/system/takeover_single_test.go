package system

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const yamlEtcdUnit = `[Service]
Type=notify
User=etcd
AmbientCapabilities=CAP_NET_BIND_SERVICE
ExecStart=/usr/local/bin/etcd --config-file=/etc/etcd.yml

[Install]
WantedBy=multi-user.target
`

// yamlEtcdConfig has a port that only a privileged process can bind.
const yamlEtcdConfig = `data-dir: /var/lib/etcd
listen-client-urls: http://127.0.0.1:2379,http://127.0.0.1:443
advertise-client-urls: http://127.0.0.1:2379
heartbeat-interval: 20
election-timeout: 200
enable-v2: true
`

// endOfMigration returns the blocks of commands with which the guide ends a migration.
func endOfMigration(t *testing.T) (all []string) {
	t.Helper()
	guide := string(testkit.Value(os.ReadFile("../../docs/guides/migrating-from-etcd.md"))(t))
	for _, part := range strings.Split(guide, "<!-- tested on a booted host after a takeover -->\n```sh\n")[1:] {
		block, _, _ := strings.Cut(part, "\n```")
		all = append(all, block)
	}
	if len(all) != 2 {
		t.Fatalf("%d blocks are marked, want 2", len(all))
	}
	return all
}

// TestTakeoverNeverServesOtherData takes a single member of etcd 3.5 from the first check to the end of the
// migration, with an administrator's mistake at each stage.
func TestTakeoverNeverServesOtherData(t *testing.T) {
	t.Parallel()
	needHosts(t)
	h := debian12.newHostIn(t, "single", "", "--bind-ro="+oracle.Etcd35Latest(t).Path+":/etcd")
	const kvctl = "kvctl --endpoints=127.0.0.1:443 --dial-timeout=60s --command-timeout=60s "
	h.write("/etc/etcd.yml", yamlEtcdConfig)
	h.write("/etc/systemd/system/etcd.service", yamlEtcdUnit)
	h.run("dpkg -i " + fixtures(t).deb + " && install /etcd /usr/local/bin/etcd && useradd --system etcd && install -d -o etcd -m 0700 /var/lib/etcd")
	h.run("chmod 644 /etc/etcd.yml && systemctl enable --now etcd && " + kvctl + "put greeting hello")
	expectServes := func() { h.expect(kvctl+"get greeting", "hello") }

	h.step("a copy that etcd does not use is rejected", func() {
		h.run("cp -a /var/lib/etcd /srv/etcd && sed -i s,/var/lib/etcd,/srv/etcd, /etc/etcd.yml")
		h.expectUnchanged(func() { h.expectTakeoverFailure("--yes --offline", "nothing was changed", "other data open") })
		h.write("/etc/etcd.yml", yamlEtcdConfig)
	})
	h.step("data that kvd rejects is found while etcd runs", func() {
		h.expect("kvd takeover --dry-run", "one v2 write", "What changes for clients")
		h.run("curl -fsS -X PUT -d value=1 http://127.0.0.1:2379/v2/keys/old")
		for _, flags := range []string{"--yes", "--yes --offline"} {
			h.expectUnchanged(func() { h.expectTakeoverFailure(flags, "nothing was changed", "on a copy of the data", "v2") })
		}
		h.run("systemctl stop etcd && rm -r /var/lib/etcd/member && mv /srv/etcd/member /var/lib/etcd && systemctl start etcd")
		h.run(kvctl + "put greeting hello")
	})
	h.step("kvd binds etcd's privileged port, whatever an earlier kvd has served", func() {
		h.write("/var/lib/kvd-rejoin/service.json", `{"member":1,"written":"2999-01-01T00:00:00Z","database":{"path":"/old/db","mount":"/old"}}`)
		h.run("sed -i 's,^User=etcd,&\\nEnvironmentFile=/etc/etcd.env,' /etc/systemd/system/etcd.service && systemctl daemon-reload")
		h.write("/etc/etcd.env", "GOMEMLIMIT=2G\n") // Go accepts only 2GiB, so etcd will not start again.
		h.expect("kvd takeover --yes", "This member now runs kvd")
		expectServes()
	})
	h.step("kvd stays down after a rollback in which etcd has not started", func() {
		h.run("systemctl stop kvd && systemctl disable etcd")
		h.expectTakeoverFailure("--rollback --yes", "etcd.service did not start")
		h.try("systemctl start kvd")
		h.expectFailure(1, "pgrep -ax 'etcd|kvd'")
	})
	h.step("a corrected setting permits the rollback, and only etcd is enabled", func() {
		h.write("/etc/etcd.env", "")
		h.expect("kvd takeover --rollback --yes", "This member now runs etcd")
		h.expect("systemctl is-enabled etcd", "enabled")
		h.expectFailure(1, "systemctl is-enabled kvd", "disabled")
		expectServes()
	})
	h.step("after --finish, a stopped member is not rolled back", func() {
		h.run("kvd takeover --yes && kvd takeover --finish --yes && systemctl stop kvd")
		h.expectUnchanged(func() { h.expectTakeoverFailure("--rollback --yes", "nothing was changed", "raised to 3.7") })
		h.run("systemctl start kvd")
	})
	h.step("the guide's commands remove what the takeover has left", func() {
		blocks := endOfMigration(t)
		h.keepsProcess(func() { h.run("set -e\n" + blocks[0]) })
		h.run("set -e\n" + blocks[1])
		h.run("userdel etcd")
		h.reboot()
		expectServes()
		h.expectKvdUser("kvd")
		h.expectFailure(1, "systemctl start etcd", "masked")
		if left := h.run("find /etc /usr/local /var/lib -name '*takeover*'; grep -rl takeover /etc/systemd /etc/tmpfiles.d /usr/local/lib || true"); left != "" {
			h.t.Errorf("these files remain:\n%s", left)
		}
	})
}

// killingSystemctl is a systemctl that kills its caller after a call whose arguments begin with $KILL_AFTER.
const killingSystemctl = `#!/bin/sh
/usr/bin/systemctl "$@"
status=$?
case "$*" in "$KILL_AFTER"*) kill -KILL $PPID ;; esac
exit $status
`

// TestTakeoverIsRolledBackOnlyIfEtcdFits changes a single member under kvd, and follows the remedies that
// the rollback prints.
func TestTakeoverIsRolledBackOnlyIfEtcdFits(t *testing.T) {
	t.Parallel()
	needHosts(t)
	h := debian12.newHostIn(t, "fits", "", "--bind-ro="+oracle.Etcd35Latest(t).Path+":/etcd", "--bind-ro="+oracle.Etcd(t).Path+":/etcd37")
	const kvctl = "kvctl --endpoints=127.0.0.1:2379 --dial-timeout=60s --command-timeout=60s "
	h.write("/etc/etcd.yml", yamlEtcdConfig+"quota-backend-bytes: 1000000\n")
	h.write("/etc/systemd/system/etcd.service", yamlEtcdUnit)
	h.write("/root/killing/systemctl", killingSystemctl)
	h.run("dpkg -i " + fixtures(t).deb + " && install /etcd /usr/local/bin/etcd && useradd --system etcd && install -d -o etcd -m 0700 /var/lib/etcd")
	h.run("chmod 644 /etc/etcd.yml && chmod +x killing/systemctl && systemctl enable --now etcd")
	kill := func(flags, after string) {
		h.expect(fmt.Sprintf("KILL_AFTER='%s' PATH=/root/killing:$PATH kvd takeover --yes %s; echo status $?", after, flags), "status 137")
	}
	expectRejected := func(parts ...string) { h.expectTakeoverFailure("--rollback --dry-run", parts...) }

	h.step("a resumed takeover keeps an edit", func() {
		kill("", "start --no-block kvd.service")
		h.run("sed -i -e /^data-dir/d -e 's/^quota-backend-bytes.*/quota-backend-bytes = 7654321/' " + configFile)
		// etcd does not know this gate, which stays set through all rollbacks below.
		h.run(`sed -i '/^quota-backend-bytes/a feature-gates = ["WatchEagerProgress=false"]' ` + configFile)
		h.expect("kvd takeover --yes && cat "+configFile, "This member now runs kvd", "7654321")
	})
	h.step("a stale copy is rejected", func() {
		h.write(dropInDir+"/moved.conf", "[Service]\nStateDirectory=other\nEnvironment=KVD_DATA_DIR=/var/lib/other\n")
		h.run("systemctl stop kvd && cp -a /var/lib/kvd /var/lib/other && systemctl daemon-reload && systemctl start kvd")
		h.run(kvctl + "put greeting hello && head -c 1200000 /dev/zero | " + kvctl + "put large && systemctl stop kvd")
		expectRejected("with its data in /var/lib/other", "older data")
		h.run("rm -r /var/lib/kvd/member " + dropInDir + "/moved.conf && mv /var/lib/other/member /var/lib/kvd")
	})
	h.step("etcd's quota must fit, and may be raised", func() {
		expectRejected("etcd's quota", "kvd defrag")
		h.run(enableBoth + " && systemctl start kvd")
		expectRejected("etcd's quota", "kvctl defrag")
		h.run("sed -i s/1000000/9000000/ /etc/etcd.yml")
	})
	h.step("a failed rollback leaves kvd as it was", func() {
		const state = "ls -li --full-time " + configFile + " " + dropInDir + " && systemctl is-enabled kvd kvd.socket kvd-peer.socket"
		before := h.run(state)
		h.run("install /bin/false /usr/local/bin/etcd")
		h.expectTakeoverFailure("--rollback --yes", "kvd is running again")
		if after := h.run(state); after != before {
			h.t.Errorf("before:\n%s\nafter:\n%s", before, after)
		}
	})
	h.step("data on another mount is moved while kvd cannot start", func() {
		h.run("kvd takeover --finish --yes && install /etcd37 /usr/local/bin/etcd && mount --bind /var/lib/etcd /var/lib/etcd")
		expectRejected("same mount", "systemctl stop kvd")
		h.run("systemctl stop kvd")
		const remedy = "mv /var/lib/kvd/member /var/lib/etcd/"
		h.expectTakeoverFailure("--rollback --yes", remedy)
		h.run(remedy)
		h.try("systemctl start kvd") // Like a reboot, this opens the sockets for the next step.
		h.run("test ! -e /var/lib/kvd/member")
	})
	h.step("a rollback that is killed at each step reaches an upgraded etcd", func() {
		for _, after := range []string{"stop kvd.service", "enable", "disable", "reset-failed"} {
			kill("--rollback", after)
		}
		h.expect("kvd takeover --rollback --yes", "etcd 3.7", "This member now runs etcd")
		h.expect(kvctl+"get greeting && "+kvctl+"put more data", "hello")
		h.expectEtcd()
		h.expect("kvd takeover --rollback --yes && cat /var/lib/kvd-takeover/kvd.toml.rolled-back", "already runs etcd", "7654321",
			"WatchEagerProgress=false")
	})
}
