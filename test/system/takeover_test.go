package system

import (
	"fmt"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// plainEtcdEnvironment configures member $N of a cluster without TLS.
const plainEtcdEnvironment = `ETCD_NAME="kvd$N"
ETCD_LISTEN_CLIENT_URLS="http://10.78.0.$N:2379,http://127.0.0.1:2379"
ETCD_ADVERTISE_CLIENT_URLS="http://10.78.0.$N:2379"
ETCD_LISTEN_PEER_URLS="http://10.78.0.$N:2380"
ETCD_INITIAL_ADVERTISE_PEER_URLS="http://10.78.0.$N:2380"
ETCD_INITIAL_CLUSTER="kvd1=http://10.78.0.1:2380,kvd2=http://10.78.0.2:2380,kvd3=http://10.78.0.3:2380"
ETCD_INITIAL_CLUSTER_STATE="new"
ETCD_INITIAL_CLUSTER_TOKEN="takeover"
`

// etcdPackages returns the option that shows Debian's etcd packages to a host as /etcd.
func (d debian) etcdPackages(t *testing.T) string {
	t.Helper()
	return "--bind-ro=" + d.download(t, "etcd-server", "etcd-client") + ":/etcd"
}

// newPackagedCluster installs and configures Debian's etcd packages, and leaves etcd stopped.
func newPackagedCluster(t *testing.T, d debian, version string) *etcdCluster {
	t.Helper()
	c := newEtcdCluster(t, d, d.etcdPackages(t))
	// The package starts a single-member cluster, whose data has to be removed.
	c.runConcurrently("apt-get install -y /etcd/*.deb && systemctl stop etcd && rm -r /var/lib/etcd/default")
	c.hostGroup[0].expect("etcd --version", "etcd Version: "+version)
	c.writeEach("/etc/default/etcd", plainEtcdEnvironment)
	return c
}

// dependentUnit is a service that depends on etcd. Its arguments are the dependencies and a check.
const dependentUnit = `[Unit]
%s

[Service]
ExecStartPre=%s
ExecStart=/usr/bin/sleep infinity

[Install]
WantedBy=multi-user.target
`

const dependents = "wants-etcd requires-etcd after-etcd"

// startDependents starts a service for each kind of dependency on etcd.service. Those that are ordered
// after it fail, and so fail the boot, if they are started before the member listens.
func (g hostGroup) startDependents() {
	g[0].t.Helper()
	const connect = "/usr/bin/curl -fsS http://127.0.0.1:2379/version"
	g.writeEach("/etc/systemd/system/wants-etcd.service", fmt.Sprintf(dependentUnit, "Wants=etcd.service", "/usr/bin/true"))
	g.writeEach("/etc/systemd/system/requires-etcd.service", fmt.Sprintf(dependentUnit, "Requires=etcd.service\nAfter=etcd.service", connect))
	g.writeEach("/etc/systemd/system/after-etcd.service", fmt.Sprintf(dependentUnit, "After=etcd.service", connect))
	g.runConcurrently("systemctl enable --now " + dependents)
}

// dependentProcesses identifies the processes of the dependent services, which must all be running.
func (h *host) dependentProcesses() string {
	h.t.Helper()
	out := h.run("systemctl show -p Id,SubState,MainPID,InvocationID " + dependents)
	if strings.Count(out, "SubState=running") != len(strings.Fields(dependents)) {
		h.t.Fatalf("%s: a dependent service is not running:\n%s", h.name, out)
	}
	return out
}

// keepsDependents checks that do neither stops nor restarts a dependent service.
func (g hostGroup) keepsDependents(do func()) {
	g[0].t.Helper()
	before := map[*host]string{}
	for _, h := range g {
		before[h] = h.dependentProcesses()
	}
	do()
	for _, h := range g {
		if after := h.dependentProcesses(); after != before[h] {
			h.t.Fatalf("%s: a dependent service was restarted; before:\n%s\nafter:\n%s", h.name, before[h], after)
		}
	}
}

// etcdctlScript stands for an administrator's script that uses Debian's etcdctl.
const etcdctlScript = `set -e
export ETCDCTL_API=3 ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
value=$(date +%s%N)
/usr/bin/etcdctl put script/kvd$N "$value"
test "$(/usr/bin/etcdctl get script/kvd$N --print-value-only)" = "$value"
test "$(/usr/bin/etcdctl member list | grep -c ', started, kvd[123], ')" = 3
/usr/bin/etcdctl endpoint health
/usr/bin/etcdctl snapshot save /root/script.db
`

// TestTakeoverOfDebianPackage moves Debian 13's etcd 3.5 to kvd and back, and then to kvd for good.
func TestTakeoverOfDebianPackage(t *testing.T) {
	if !testkit.IsLong() { // See expectNoPause.
		t.Parallel()
	}
	c := newPackagedCluster(t, debian13, "3.5.")
	all := c.hostGroup
	one, two, three := all[0], all[1], all[2]
	c.start(clientv3.Config{})
	c.measureEtcdPause()
	c.startDependents()
	c.writeEach("/root/script", etcdctlScript)
	c.runConcurrently("sh script")
	expectWorking := func(h *host) {
		h.expectKvd()
		h.dependentProcesses()
		h.run("sh script")
	}
	const version = "curl -fsS http://127.0.0.1:2379/version"

	c.step("the takeover does not disturb dependent services or scripts", func() {
		c.keepsDependents(func() { c.takeOver("etcd", all...) })
		c.runConcurrently("sh script")
	})
	c.step("a rolling reboot does not bring etcd back or raise the cluster version", func() {
		c.rebootEach(expectWorking, all...)
		one.expect(version, `"etcdcluster":"3.5.`)
	})
	c.step("the rollback keeps all writes", func() {
		c.keepsDependents(c.rollBack)
		c.runConcurrently("sh script")
	})
	c.step("the takeover can be repeated after a rollback", func() {
		c.keepsDependents(func() { c.takeOver("etcd", all...) })
	})
	c.step("upgrading and purging etcd's package does not affect kvd", func() {
		for _, command := range []string{"dpkg -i /etcd/etcd-server_*.deb", "apt-get purge -y etcd-server"} {
			c.keepsDependents(func() {
				three.keepsProcess(func() { three.run(command) })
			})
			expectWorking(three)
		}
		c.rebootEach(expectWorking, three)
	})
	c.step("finishing raises the cluster version and ends the rollback", func() {
		one.run("kvd takeover --finish --yes")
		for _, h := range all {
			h.waitFor(version, `"etcdcluster":"3.7.`)
		}
		for _, h := range []*host{one, two} {
			h.expectUnchanged(func() { h.expectTakeoverFailure("--rollback --yes", "nothing was changed") })
			expectWorking(h)
		}
		c.load.expectNoLoss(c.test())
	})
}

// TestTakeoverOfALinkedDataDirectory moves a single member whose data is on another file system, behind
// a link that a purge of etcd's package deletes.
func TestTakeoverOfALinkedDataDirectory(t *testing.T) {
	t.Parallel()
	h := debian13.newHostIn(t, "linked", "", debian13.etcdPackages(t), "--bind="+t.TempDir()+":/data")
	const etcdctl = "etcdctl --dial-timeout=60s --command-timeout=60s "
	h.write("/etc/systemd/system/etcd.service.d/filter.conf", "[Service]\nIPAddressDeny=any\nIPAddressAllow=localhost\n")
	h.run("apt-get install -y /etcd/*.deb " + fixtures(t).deb)
	h.run(etcdctl + "put greeting hello")
	h.write("/etc/default/etcd", "ETCD_LOG_OUTPUTS=/var/lib/etcd/log\n")
	h.run("systemctl restart etcd")
	h.expectTakeoverFailure("--yes", "nothing was changed", "/var/lib/etcd/log", "--accept-purge-risk")
	h.run("rm /etc/default/etcd && systemctl stop etcd && chmod 755 /data && mv /var/lib/etcd/default /data/etcd && ln -s /data/etcd /var/lib/etcd/default && systemctl start etcd")

	h.expect("kvd takeover --yes", "with the data in /data/etcd", "This member now runs kvd")
	h.expect("systemctl show kvd", "IPAddressAllow=", "127.0.0.0/8", "0.0.0.0/0")
	h.run("systemctl stop kvd && apt-get purge -y etcd-server && ! id etcd")
	h.reboot()
	h.waitFor(etcdctl+"get greeting", "hello")

	h.run("apt-get install -y /etcd/etcd-server_*.deb && rm /etc/default/etcd")
	h.expectTakeoverFailure("--rollback --yes", "nothing was changed", "restore the symbolic link")
	h.run("ln -s /data/etcd /var/lib/etcd/default")
	h.expectTakeoverFailure("--rollback --yes --unit=etcd-events", "nothing was changed", "not etcd-events.service")
	const override = "/etc/systemd/system/etcd.service"
	h.run("sed s/default/other/ /usr/lib/systemd/system/etcd.service >" + override)
	h.expectTakeoverFailure("--rollback --yes", "nothing was changed", override+" was added")
	h.run("rm " + override)
	h.expect("kvd takeover --rollback --yes", "This member now runs etcd")
	h.expectEtcd()
	h.expect(etcdctl+"get greeting", "hello")
}

// TestTakeoverOfAWrapperNeverLeavesEtcdOnOtherData changes etcd's data directory after the takeover, first
// in the wrapper script and then in a file that the script reads.
func TestTakeoverOfAWrapperNeverLeavesEtcdOnOtherData(t *testing.T) {
	t.Parallel()
	h := debian13.newHostIn(t, "wrapped", "", debian13.etcdPackages(t))
	const etcdctl = "etcdctl --dial-timeout=60s --command-timeout=60s "
	h.run("apt-get install -y /etcd/*.deb " + fixtures(t).deb)
	h.write("/etc/start-etcd", "#!/bin/sh\n. /etc/more-settings\nexec /usr/bin/etcd\n")
	h.write("/etc/systemd/system/etcd.service.d/wrapper.conf", "[Service]\nExecStart=\nExecStart=/etc/start-etcd\n")
	h.run("install -m 644 /dev/null /etc/more-settings && chmod 755 /etc/start-etcd && systemctl daemon-reload && systemctl restart etcd")
	h.run(etcdctl + "put greeting hello")
	h.expect("kvd takeover --yes", "This member now runs kvd")

	h.run("echo '# changed' >>/etc/start-etcd")
	h.expectTakeoverFailure("--rollback --yes", "nothing was changed", "/etc/start-etcd has changed")
	h.run("cp /var/lib/kvd-takeover/originals/etc/start-etcd /etc && echo ETCD_DATA_DIR=/var/lib/etcd/other >/etc/more-settings && systemctl stop kvd")
	h.expectTakeoverFailure("--rollback --yes", "etcd was stopped again", "does not use /var/lib/etcd/default")
	h.try("systemctl start etcd")
	h.expectFailure(1, "pgrep -ax etcd")

	h.run(": >/etc/more-settings")
	h.expect("kvd takeover --rollback --yes", "This member now runs etcd")
	h.expect(etcdctl+"get greeting", "hello")
}

// TestTakeoverOfAnIdleClusterSurvivesAReinstallation moves a cluster that was compacted at its current
// revision, and rolls one host back after etcd's package was purged and installed again.
func TestTakeoverOfAnIdleClusterSurvivesAReinstallation(t *testing.T) {
	t.Parallel()
	c := newPackagedCluster(t, debian13, "3.5.")
	one := c.hostGroup[0]
	const etcdctl = "etcdctl --dial-timeout=60s --command-timeout=60s "
	c.runConcurrently("systemctl enable --now etcd")
	one.run(etcdctl + "put greeting hi && " + etcdctl + "put greeting hello && " + etcdctl + "compact --physical 3")

	c.step("all hosts can run the command at once", func() {
		c.runConcurrently("kvd takeover --yes")
		for _, h := range c.hostGroup {
			h.expectKvd()
		}
	})
	c.step("a stopped member's quota must fit the data of the running ones", func() {
		one.run("systemctl stop kvd && echo ETCD_QUOTA_BACKEND_BYTES=1000000 >>/etc/default/etcd")
		c.hostGroup[1].run("head -c 1200000 /dev/zero | " + etcdctl + "put large")
		one.waitFor("kvd takeover --rollback --dry-run || true", "once this member has caught up")
		one.run("sed -i /^ETCD_QUOTA/d /etc/default/etcd && systemctl start kvd")
	})
	c.step("the rollback requires etcd's old settings", func() {
		one.run("apt-get purge -y etcd-server && apt-get install -y /etcd/etcd-server_*.deb")
		one.write("/etc/systemd/system/etcd.service.d/new.conf", "[Service]\nEnvironment=ETCD_DATA_DIR=/var/lib/etcd/new\n")
		one.run("systemctl daemon-reload")
		one.expectTakeoverFailure("--rollback --yes", "nothing was changed", "/etc/default/etcd has changed", "new.conf was added")
		one.run("rm /etc/systemd/system/etcd.service.d/new.conf && systemctl daemon-reload && cp /var/lib/kvd-takeover/originals/etc/default/etcd /etc/default")
		one.expect("kvd takeover --rollback --yes", "This member now runs etcd")
		one.expectEtcd()
		one.expect(etcdctl+"get greeting", "hello")
	})
}

const kubesprayUnit = `[Unit]
Description=etcd
After=network.target

[Service]
Type=notify
User=root
EnvironmentFile=/etc/etcd.env
ExecStart=/usr/local/bin/etcd
NotifyAccess=all
Restart=always
RestartSec=10s
LimitNOFILE=40000

[Install]
WantedBy=multi-user.target
`

// kubesprayEnvironment has Kubespray's election timeout of 5 seconds, so an election fails expectNoPause.
const kubesprayEnvironment = `ETCD_NAME=etcd$N
ETCD_DATA_DIR=/var/lib/etcd
ETCD_LISTEN_CLIENT_URLS=https://10.78.0.$N:2379,https://127.0.0.1:2379
ETCD_ADVERTISE_CLIENT_URLS=https://10.78.0.$N:2379
ETCD_LISTEN_PEER_URLS=https://10.78.0.$N:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.78.0.$N:2380
ETCD_INITIAL_CLUSTER=etcd1=https://10.78.0.1:2380,etcd2=https://10.78.0.2:2380,etcd3=https://10.78.0.3:2380
ETCD_INITIAL_CLUSTER_STATE=new
ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd
ETCD_ELECTION_TIMEOUT=5000
ETCD_HEARTBEAT_INTERVAL=250
ETCD_METRICS=basic
ETCD_PROXY=off
ETCD_AUTO_COMPACTION_RETENTION=8
ETCD_SNAPSHOT_COUNT=100000
ETCD_QUOTA_BACKEND_BYTES=2147483648
ETCD_MAX_REQUEST_BYTES=1572864
ETCD_LOG_LEVEL=info
ETCD_MAX_SNAPSHOTS=5
ETCD_MAX_WALS=5

ETCD_TRUSTED_CA_FILE=/etc/ssl/etcd/ssl/ca.pem
ETCD_CERT_FILE=/etc/ssl/etcd/ssl/member-kvd$N.pem
ETCD_KEY_FILE=/etc/ssl/etcd/ssl/member-kvd$N-key.pem
ETCD_CLIENT_CERT_AUTH=true
ETCD_PEER_TRUSTED_CA_FILE=/etc/ssl/etcd/ssl/ca.pem
ETCD_PEER_CERT_FILE=/etc/ssl/etcd/ssl/member-kvd$N.pem
ETCD_PEER_KEY_FILE=/etc/ssl/etcd/ssl/member-kvd$N-key.pem
ETCD_PEER_CLIENT_CERT_AUTH=True

ETCDCTL_ENDPOINTS=https://127.0.0.1:2379
ETCDCTL_CACERT=/etc/ssl/etcd/ssl/ca.pem
ETCDCTL_CERT=/etc/ssl/etcd/ssl/admin-kvd$N.pem
ETCDCTL_KEY=/etc/ssl/etcd/ssl/admin-kvd$N-key.pem
`

// newKubesprayCluster starts etcd 3.6 the way Kubespray deploys it. The keys belong to the user etcd
// although the server runs as root, so reading them takes root's capabilities.
func newKubesprayCluster(t *testing.T) *etcdCluster {
	t.Helper()
	needHosts(t)
	c := newEtcdCluster(t, debian12, "--bind-ro="+oracle.Etcd36(t).Path+":/etcd")
	ca := testkit.NewCA(t)
	const keys = "/etc/ssl/etcd/ssl/"
	for i, h := range c.hostGroup {
		h.write(keys+"ca.pem", string(ca.CertPEM))
		for _, name := range []string{"member-" + h.name, "admin-" + h.name} {
			cert := ca.Issue("etcd-"+name, testkit.Hosts(h.name, "localhost", hostAddress(i), "127.0.0.1"))
			h.write(keys+name+".pem", string(cert.CertPEM))
			h.write(keys+name+"-key.pem", string(cert.KeyPEM))
		}
	}
	c.writeEach("/etc/etcd.env", kubesprayEnvironment)
	c.writeEach("/etc/systemd/system/etcd.service", kubesprayUnit)
	c.runConcurrently(`set -e
install /etcd /usr/local/bin/etcd
useradd --system --shell /usr/sbin/nologin etcd
chown -R etcd:root /etc/ssl/etcd
chmod -R 0700 /etc/ssl/etcd
chmod 0640 /etc/etcd.env
mkdir -m 0700 /var/lib/etcd`)
	c.start(clientv3.Config{TLS: ca.ClientConfig(ca.Issue("client"))})
	c.runConcurrently("sed -i s/STATE=new/STATE=existing/ /etc/etcd.env")
	return c
}

// TestTakeoverOfKubesprayUnit moves etcd 3.6 with mutual TLS to kvd and back, with failures on the way.
func TestTakeoverOfKubesprayUnit(t *testing.T) {
	testkit.Long(t)
	c := newKubesprayCluster(t)
	c.measureEtcdPause()
	all := c.hostGroup
	one, two, three := all[0], all[1], all[2]

	c.step("a dry run changes nothing", func() {
		one.expectUnchanged(func() { one.run("kvd takeover --dry-run") })
	})
	c.step("the takeover is rejected while another member is down", func() {
		three.run("systemctl stop etcd")
		one.expectUnchanged(func() { one.expectTakeoverFailure("--yes", "nothing was changed") })
		three.run("systemctl start etcd")
		c.load.expectNoLoss(c.test())
	})
	c.step("etcd is put back if kvd cannot start", func() {
		const dropIn = "/etc/systemd/system/kvd.service.d/broken.conf"
		one.write(dropIn, "[Service]\nExecStartPre=/bin/false\n")
		one.run("systemctl daemon-reload")
		c.load.expectNoPause(one.t, "failed takeover", func() { one.expectTakeoverFailure("--yes", "etcd is running again") })
		one.expectEtcd()
		one.run("rm " + dropIn + " && systemctl daemon-reload")
		c.rebootEach((*host).expectEtcd, one)
	})
	c.step("a second takeover changes nothing", func() {
		c.takeOver("root", one)
		one.expectUnchanged(func() { one.expect("kvd takeover --yes", "already runs kvd") })
	})
	c.step("a killed takeover can be repeated after a reboot", func() {
		two.killTakeover("Stopping etcd")
		two.reboot()
		// The boot may already have completed the switch, so either report of success is correct.
		c.load.expectNoPause(two.t, "repeated takeover", func() { two.expect("kvd takeover --yes", "runs kvd") })
		two.expectKvd()
		two.expectKvdUser("root")
		c.takeOver("root", three)
	})
	c.step("a rolling reboot does not bring etcd back", func() {
		c.rebootEach((*host).expectKvd, all...)
	})
	c.step("the rollback keeps all writes and survives a reboot", func() {
		c.rollBack()
		one.expectUnchanged(func() { one.expect("kvd takeover --rollback --yes", "already runs etcd") })
		c.rebootEach((*host).expectEtcd, two)
	})
}

const shellUnit = `[Unit]
Description=etcd
After=network-online.target
Wants=network-online.target

[Service]
Type=notify
User=etcd
WorkingDirectory=/var/lib/etcd
EnvironmentFile=-/etc/etcd/etcd.conf
ExecStart=/bin/bash -c "GOMAXPROCS=$(nproc) /usr/local/bin/etcd"
Restart=on-failure
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
`

const shellEnvironment = plainEtcdEnvironment + `ETCD_DATA_DIR="/var/lib/etcd"
ETCD_ELECTION_TIMEOUT="5000"
ETCD_HEARTBEAT_INTERVAL="1000"
ETCD_INITIAL_ELECTION_TICK_ADVANCE="false"
ETCD_AUTO_COMPACTION_RETENTION="1"
`

// patroniConfig keeps Patroni's default lease of 30 seconds. The short loop makes it renew the lease
// during every takeover.
const patroniConfig = `scope: main
name: kvd1
etcd3:
  hosts: 10.78.0.1:2379,10.78.0.2:2379,10.78.0.3:2379
restapi:
  listen: 127.0.0.1:8008
  connect_address: 10.78.0.1:8008
bootstrap:
  dcs: {ttl: 30, loop_wait: 1, retry_timeout: 10}
  initdb: [no-sync]
postgresql:
  listen: 127.0.0.1:5432
  connect_address: 10.78.0.1:5432
  data_dir: /var/lib/postgresql/data
  bin_dir: /usr/lib/postgresql/17/bin
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator, password: none}
  parameters: {fsync: "off", shared_buffers: 16MB}
  pg_hba: [local all all trust, host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
`

// startPatroni installs Debian's Patroni and PostgreSQL from /patroni and waits until Patroni leads.
func (h *host) startPatroni() {
	h.t.Helper()
	h.write("/etc/postgresql-common/createcluster.d/patroni.conf", "create_main_cluster = false\n")
	h.run("apt-get install -y --no-install-recommends /patroni/*.deb")
	h.write("/etc/patroni/config.yml", patroniConfig)
	h.write("/etc/systemd/system/patroni.service.d/etcd.conf", "[Unit]\nRequires=etcd.service\nAfter=etcd.service\n")
	h.run("systemctl daemon-reload && systemctl enable --now patroni")
	h.patroniLeadership()
}

// patroniLeadership waits until Patroni leads. It returns values that change if Patroni restarts,
// loses its leader key or demotes PostgreSQL.
func (h *host) patroniLeadership() string {
	h.t.Helper()
	h.waitFor("curl -fsS http://127.0.0.1:8008/primary", `"state": "running"`)
	h.waitFor("psql -XAt -U postgres -c \"SELECT 'recovery=' || pg_is_in_recovery()\"", "recovery=false")
	// Patroni stores this change in the cluster, which shows that it can reach the current servers.
	h.waitFor(`curl -fsS -X PATCH -d "{\"mark\": $(date +%s%N)}" http://127.0.0.1:8008/config`, `"mark"`)
	return h.expect(`set -e
kvctl --endpoints=http://127.0.0.1:2379 --command-timeout=60s get /service/main/leader -w fields | grep -E '"(CreateRevision|Lease|Value)"'
psql -XAt -U postgres -c "SELECT pg_postmaster_start_time(), 'timeline ' || left(pg_walfile_name(pg_current_wal_lsn()), 8)"
head -n 1 /var/lib/postgresql/data/postmaster.pid
systemctl show -p InvocationID patroni`, "CreateRevision", `"kvd1"`, "timeline")
}

// keepsPatroniLeader checks that Patroni leads without interruption during do.
func (h *host) keepsPatroniLeader(do func()) {
	h.t.Helper()
	before := h.patroniLeadership()
	do()
	if after := h.patroniLeadership(); after != before {
		h.t.Fatalf("Patroni's leadership was interrupted; before:\n%s\nafter:\n%s\nits errors:\n%s",
			before, after, h.run("journalctl -u patroni -o cat | grep -E 'ERROR|Error|Unknown|demot' | tail -n 20"))
	}
}

// TestTakeoverOfShellUnitKeepsPatroniLeader moves etcd 3.5, deployed the way autobase does it, to kvd
// and back while Patroni runs on the first host. Like autobase, it uses the upstream build of etcd.
// Debian's build encodes errors in a way that Patroni 4.0 does not recognize.
func TestTakeoverOfShellUnitKeepsPatroniLeader(t *testing.T) {
	testkit.Long(t)
	patroni := debian13.download(t, "patroni", "python3-etcd", "postgresql-17")
	c := newEtcdCluster(t, debian13, "--bind-ro="+oracle.Etcd35Latest(t).Path+":/etcd", "--bind-ro="+patroni+":/patroni")
	all := c.hostGroup
	one, two, three := all[0], all[1], all[2]
	c.writeEach("/etc/etcd/etcd.conf", shellEnvironment)
	c.writeEach("/etc/systemd/system/etcd.service", shellUnit)
	c.runConcurrently(`set -e
install /etcd /usr/local/bin/etcd
useradd --system --shell /usr/sbin/nologin etcd
install -d -o etcd -g etcd -m 0700 /var/lib/etcd
chown -R etcd: /etc/etcd`)
	c.start(clientv3.Config{})
	c.measureEtcdPause()
	one.startPatroni()

	c.step("Patroni keeps its leader through the takeover and the reboots of other hosts", func() {
		one.keepsPatroniLeader(func() {
			c.takeOver("etcd", all...)
			c.rebootEach((*host).expectKvd, two, three)
		})
	})
	c.step("Patroni starts after a reboot of its host", func() {
		c.rebootEach((*host).expectKvd, one)
		one.patroniLeadership()
	})
	c.step("Patroni keeps its leader through the rollback", func() {
		one.keepsPatroniLeader(c.rollBack)
	})
}

// TestTakeoverOfEtcd34IsOffline moves Debian 12's etcd 3.4, with authentication, to kvd.
func TestTakeoverOfEtcd34IsOffline(t *testing.T) {
	t.Parallel()
	c := newPackagedCluster(t, debian12, "3.4.")
	all := c.hostGroup
	one := all[0]
	all[1].run("install -d -o etcd -g etcd /srv/etcd && echo ETCD_WAL_DIR=/srv/etcd/wal >>/etc/default/etcd")
	c.runConcurrently("systemctl start etcd")
	const etcdctl = "etcdctl --dial-timeout=60s --command-timeout=60s "
	// Until the first write, the database of etcd 3.4 includes no entry, not even those that add the members.
	one.waitFor("curl -fsS http://127.0.0.1:2379/version", `"etcdcluster":"3.4.`)
	one.expect("kvd takeover --offline --dry-run", "All checks passed")
	for _, command := range []string{
		"put private hidden", "put load/greeting hello",
		"user add root:secret", "role add root", "user grant-role root root",
		"user add app:password", "role add app", "user grant-role app app",
		"role grant-permission app --prefix=true readwrite " + loadPrefix,
		"auth enable",
	} {
		one.run(etcdctl + command)
	}
	expectAuthentication := func(h *host) {
		h.waitFor(etcdctl+"--user=root:secret get private", "hidden")
		h.expect(etcdctl+"--user=app:password get load/greeting", "hello")
		h.expectFailure(1, etcdctl+"--user=app:password get private", "permission denied")
		h.expectFailure(2, etcdctl+"--user=app:wrong get load/greeting", "authentication failed")
		h.expectFailure(1, etcdctl+"get private", "user name is empty")
	}
	expectAuthentication(one)
	const flags = "--yes --user=root:secret"

	c.step("a live takeover is rejected", func() {
		one.expectUnchanged(func() { one.expectTakeoverFailure(flags, "--offline", "nothing was changed") })
	})
	c.step("an abort after the first round returns every host to etcd", func() {
		testkit.Long(one.t)
		one.expectUnchanged(func() { one.expect("kvd takeover --offline --dry-run", "requires a login", "use_proxies") })
		for _, h := range all {
			h.run("kvd takeover --offline " + flags)
		}
		all[2].run("pgrep -x kvd")
		for _, h := range all {
			h.expect("kvd takeover --rollback "+flags, "This member now runs etcd")
		}
		for _, h := range all {
			h.waitFor(etcdctl+"--user=root:secret get private", "hidden")
			h.expectEtcd()
		}
	})
	c.start(clientv3.Config{Username: "app", Password: "password"}) // Its token would not survive a restart of etcd 3.4.
	c.step("the first round stops etcd", func() {
		for i, h := range all {
			out := h.run("kvd takeover --offline " + flags)
			if strings.Contains(out, "cannot be reached") {
				h.t.Errorf("a stopped member was taken for an unreachable host:\n%s", out)
			}
			if othersRun := i < len(all)-1; othersRun {
				testkit.Contains(h.t, out, "etcd is still running on")
				h.expectFailure(1, "pgrep -ax kvd")
			}
			h.expectFailure(1, "pgrep -ax etcd")
		}
	})
	c.step("once kvd has quorum, no host returns to etcd without a snapshot", func() {
		one.run("kvd takeover --offline " + flags)
		all[1].expectTakeoverFailure("--rollback "+flags, "--snapshot-file", "nothing was changed")
	})
	c.step("the second round starts kvd with all keys and users", func() {
		for _, h := range all {
			h.run("kvd takeover --offline " + flags)
		}
		for _, h := range all {
			h.expectKvd()
			h.expectKvdUser("etcd")
			expectAuthentication(h)
		}
		c.load.expectNoLoss(c.test())
	})
	c.step("a rolling reboot does not bring etcd back", func() {
		c.rebootEach(func(h *host) {
			h.expectKvd()
			expectAuthentication(h)
		}, all...)
	})
	c.step("the rollback restores a snapshot with the writes since", func() {
		one.run(etcdctl + "--user=root:secret put late written-by-kvd")
		one.expectUnchanged(func() { one.expectTakeoverFailure("--rollback "+flags, "--snapshot-file", "nothing was changed") })
		one.run("kvctl --dial-timeout=60s --user=root:secret snapshot save /root/last.db")
		snapshot := testkit.Value(one.command(one.t.Context(), "cat /root/last.db").Output())(one.t)
		for _, h := range all {
			h.write("/root/last.db", string(snapshot))
			if h != one {
				h.expectTakeoverFailure("--rollback --snapshot-file=/var/lib/kvd-takeover/snapshot.db "+flags, "use the same file", "nothing was changed")
			}
			h.expect("kvd takeover --rollback --snapshot-file=last.db "+flags, "This member now runs etcd")
		}
		for _, h := range all {
			h.waitFor(etcdctl+"--user=root:secret get late", "written-by-kvd")
			h.expectEtcd()
			expectAuthentication(h)
		}
	})
	c.step("the restored cluster can be taken over again", func() {
		testkit.Long(one.t)
		for _, h := range all {
			h.waitFor("curl -fsS http://127.0.0.1:2379/version", `"etcdcluster":"3.4.`)
		}
		for _, h := range append(all, all[:2]...) {
			h.run("kvd takeover --offline " + flags)
		}
		for _, h := range all {
			h.waitFor(etcdctl+"--user=root:secret get late", "written-by-kvd")
			h.expectKvd()
		}
		one.expect(etcdctl+"--user=root:secret member list | wc -l", "3")
	})
}
