package system

import (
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
