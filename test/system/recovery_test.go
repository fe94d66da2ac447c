package system

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestEveryRecoveryWorksAsDocumented causes each failure in docs/guides/disaster-recovery.md
// and runs the documented commands. The long run uses all four setups, and also checks that the
// guide has no other commands.
func TestEveryRecoveryWorksAsDocumented(t *testing.T) {
	t.Parallel()
	needHosts(t)
	book := readRunbook(t)
	ran := 0
	t.Cleanup(func() {
		if untyped := book.untested(); ran == 4 && !t.Failed() && len(untyped) > 0 {
			t.Errorf("no test types the commands %q", untyped)
		}
	})
	for kind, losses := range map[clusterKind]func(*site){builtinCA: lossesWithBuiltInCA, staticConfig: lossesWithManualSetup} {
		for suffix, sockets := range map[string]bool{"": false, " and sockets": true} {
			t.Run(string(kind)+suffix, func(t *testing.T) {
				testkit.LongIf(t, sockets == (kind == builtinCA))
				ran++
				t.Parallel()
				losses(newSite(t, book, kind, sockets))
			})
		}
	}
}

func lossesWithBuiltInCA(s *site) {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	next := joinCommand.FindString(one.run("kvd cluster create --yes"))
	two.run(next + " --yes")
	three.run(next + " --yes")
	s.checkServing()
	s.hosts.step("a first look", func() { s.follow("Diagnose the failure") })
	s.hosts.step("the wrong keys were deleted", s.deleteAndRestoreKeys)
	s.hosts.step("the backup was emptied", func() {
		one.run("rm -r /mnt/backup/kvd/0*")
		one.moveLeader("host2") // a new leader looks at once
		// If the last leader has sent one more part of the log, only the snapshot is missing.
		one.waitFor(`kvctl doctor | grep -E 'was emptied|is missing its snapshot'`, "file:///mnt/backup/kvd")
		s.waitBackup()
	})
	s.hosts.step("the cluster is restored", s.rollBack)
	s.hosts.step("a member's data is bad", func() {
		three.damageData()
		s.rejoin(three, one)
		s.checkServing()
	})
	s.hosts.step("the first host is gone", func() {
		one.waitFor("kvctl status | grep '^can sign'", ", ")
		one.loseDisk()
		s.rejoin(one, two)
		s.checkServing()
	})
	s.hosts.step("a host has another address, and has lost its certificates", func() {
		three.run("systemctl stop kvd; rm -r /var/lib/kvd/tls; touch /var/lib/kvd/member/stays")
		three.changeAddress("10.0.0.13")
		s.rejoin(three, one)
		s.checkServing()
		three.run("rm /var/lib/kvd/member/stays")
	})
	s.hosts.step("the keys are lost", func() {
		for _, h := range s.hosts {
			h.run("systemctl stop kvd; rm -rf /var/lib/kvd/authority")
		}
		for _, h := range s.hosts {
			h.run("systemctl start --no-block kvd")
		}
		one.waitFor("kvctl doctor", "no member has the CA keys")
		s.follow("Lost CA keys")
		s.checkServing()
		one.waitFor("kvctl doctor", "can sign and renew certificates")
	})
	s.hosts.step("quorum is lost", func() {
		two.loseDisk()
		three.loseDisk()
		s.follow("Quorum loss")
		s.checkServing()
	})
	if s.sockets {
		s.hosts.step("all hosts are lost", s.loseAll)
		s.hosts.step("all hosts have moved", s.changeAddress)
		return
	}
	s.splitBrains()
	s.hosts.step("two hosts have swapped their addresses", s.swapAddresses)
}

func lossesWithManualSetup(s *site) {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	s.hosts.step("each host has run alone", func() {
		for i, h := range s.hosts {
			h.run("cp /etc/kvd/kvd.toml own.toml; cp default.toml /etc/kvd/kvd.toml; systemctl start kvd; systemctl stop kvd")
			h.write("/root/more.toml", strings.NewReplacer("$N", fmt.Sprint(i+1), "10.78.0.", "10.0.0.", "kvd", "host").Replace(plainConfig))
			// These clusters have the same ID, so only the one that is kept may write to the backup.
			h.run("cat more.toml >>own.toml; cp own.toml /etc/kvd/kvd.toml")
			if h != one {
				h.run("sed -i /^backup/d /etc/kvd/kvd.toml")
			}
			h.run("systemctl start kvd; cp own.toml /etc/kvd/kvd.toml")
			h.waitFor("journalctl -u kvd -p warning", "initial-cluster")
		}
		testkit.Contains(one.t, s.follow("Split brain"), "SEVERAL CLUSTERS")
		s.giveUp(two, three)
		s.checkServing()
	})
	s.hosts.step("a member's data is bad", func() {
		three.damageData()
		s.rejoin(three, one)
		s.checkServing()
	})
	s.hosts.step("a host is gone", func() {
		one.loseDisk()
		s.rejoin(one, two)
		s.checkServing()
	})
	s.hosts.step("quorum is lost", func() {
		two.loseDisk()
		three.loseDisk()
		s.follow("Quorum loss")
		s.checkServing()
	})
	s.hosts.step("the cluster is restored", s.rollBack)
	if s.sockets {
		s.hosts.step("all hosts are lost", s.loseAll)
		s.splitBrains() // Afterward, a restore may ask which side's generation to use.
		s.hosts.step("all hosts have moved", s.changeAddress)
		return
	}
	lossesBesideEtcd(s)
}

// etcdUnit is Debian's, as far as it matters here.
const etcdUnit = `[Service]
Type=notify
EnvironmentFile=/etc/default/etcd
ExecStart=/opt/etcd
Restart=on-failure
`

const etcdSettings = `ETCD_NAME=host3
ETCD_DATA_DIR=/var/lib/etcd
ETCD_INITIAL_CLUSTER=host1=http://10.0.0.1:2380,host2=http://10.0.0.2:2380,host3=http://10.0.0.3:2380
ETCD_LISTEN_PEER_URLS=http://10.0.0.3:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://10.0.0.3:2380
ETCD_LISTEN_CLIENT_URLS=http://10.0.0.3:2379,http://127.0.0.1:2379
ETCD_ADVERTISE_CLIENT_URLS=http://10.0.0.3:2379
ETCD_QUOTA_BACKEND_BYTES=8388608
`

// lossesBesideEtcd makes etcd the third member of a manually configured cluster, and then kvd again.
func lossesBesideEtcd(s *site) {
	one, three := s.hosts[0], s.hosts[2]
	s.hosts.step("a member of etcd loses its data", func() {
		three.switchToEtcd()
		s.checkServing()
		s.follow("Rejoin a host/On an etcd member")
		s.checkServing()
		one.run("kvctl member may-stop --wait=2m && kvctl member may-stop --release") // etcd counts toward quorum
	})
	s.hosts.step("the wrong keys were deleted beside etcd", func() {
		one.moveLeader("host1")
		s.deleteAndRestoreKeys()
	})
	s.hosts.step("the database is full", func() {
		one.waitFor("head -c 1000000 /dev/zero | kvctl put junk", "database space exceeded")
		s.follow("Database quota exceeded")
		s.follow("Database quota exceeded/With etcd members")
		s.checkServing()
		three.switchToKvd()
		s.checkServing()
	})
}

// switchToEtcd lets etcd run the member of host3.
func (h *host) switchToEtcd() {
	h.t.Helper()
	h.write("/etc/systemd/system/etcd.service", etcdUnit)
	h.write("/etc/default/etcd", etcdSettings)
	h.run("systemctl stop kvd; mkdir -m 0700 /var/lib/etcd; mv /var/lib/kvd/member /var/lib/etcd/; systemctl start etcd")
}

// switchToKvd undoes switchToEtcd.
func (h *host) switchToKvd() {
	h.t.Helper()
	h.run("systemctl stop etcd; mv /var/lib/etcd/member /var/lib/kvd/; chown -R kvd: /var/lib/kvd; systemctl start kvd")
}

// site is the three hosts of docs/guides/disaster-recovery.md, which share a directory for backups.
type site struct {
	book    *runbook
	kind    clusterKind
	net     *oracle.Network
	hosts   hostGroup
	sockets bool // the socket units are enabled
	writes  int  // keys below app/ that were acknowledged

	shared   string // the directory that the hosts see as /mnt/backup
	token    string // the latest join token
	wasSplit bool   // two clusters have shared the backup
}

func newSite(t *testing.T, book *runbook, kind clusterKind, sockets bool) *site {
	s := &site{book: book, kind: kind, net: oracle.NewNetwork(t), sockets: sockets}
	s.shared = t.TempDir()
	testkit.Must(t, os.Chmod(s.shared, 0o755))
	for i := range 3 {
		s.hosts = append(s.hosts, s.newHost(t, i+1))
	}
	return s
}

// newHost boots the host with this number, and installs the package and the site's settings.
func (s *site) newHost(t *testing.T, number int) *host {
	name := fmt.Sprint("host", number)
	h := newHostIn(t, name, s.net.Join(name, "host0", fmt.Sprint("10.0.0.", number)).Name, "--bind="+s.shared+":/mnt/backup", "--bind-ro="+oracle.Etcd(t).Path+":/opt/etcd")
	h.write("/etc/systemd/system/kvd.service.d/backup.conf", "[Service]\nReadWritePaths=-/mnt/backup/kvd\n")
	h.run("dpkg -i " + fixtures(t).deb + ` && install -d -o kvd -g kvd /mnt/backup/kvd && cp /etc/kvd/kvd.toml default.toml &&
		printf 'backup = ["file:///mnt/backup/kvd"]\nquota-backend-bytes = "8MiB"\n' >>/etc/kvd/kvd.toml && cp /etc/kvd/kvd.toml own.toml`)
	if s.sockets {
		h.run(enableBoth)
	}
	return h
}

// checkServing checks for one healthy cluster of three members that accepts a write and has all earlier
// writes.
func (s *site) checkServing() {
	s.hosts[0].t.Helper()
	s.hosts[0].waitFor("kvctl status --command-timeout=2s", "healthy: 3 of 3 voters are up")
	s.write()
	for _, h := range s.hosts {
		h.waitFor("echo keys: $(kvctl get --prefix app/ | grep -c kept).", fmt.Sprintf("keys: %d.", s.writes))
		if s.sockets && h.property("kvd", "ActiveState") == "active" { // and not etcd
			h.run("systemctl -q is-enabled kvd.socket || { " + enableBoth + " && systemctl restart kvd; }") // after "kvd cluster reset"
			h.expect("ss -ltnpH 'sport = :2380'", `"systemd",pid=1,`)
		}
	}
}

// write writes a key that must survive everything that follows.
func (s *site) write() {
	s.hosts[0].t.Helper()
	s.writes++
	s.hosts[0].waitFor(fmt.Sprintf("kvctl put app/%d kept", s.writes), "OK")
}

// rollBack deletes all keys, and restores the running cluster to the time before that.
func (s *site) rollBack() {
	const section = "Restore a cluster from backup"
	one := s.hosts[0]
	one.expect("kvctl del --prefix app/", fmt.Sprint(s.writes))
	s.waitBackup()
	id := one.run(`kvctl status | sed -n 's/^cluster \([0-9a-f]*\) .*/\1/p'`)
	replace := strings.Replace(s.commands(section + "/Roll back a running cluster")[0], "CLUSTER", id, 1)
	s.runWithSlips(append([]string{replace}, s.commands(section)[1:]...))
	s.checkServing()
	s.waitBackup()
}

// loseAll restores the cluster on newly installed hosts.
func (s *site) loseAll() {
	s.waitBackup()
	for _, h := range s.hosts {
		h.loseDisk()
	}
	s.follow("Restore a cluster from backup")
	s.checkServing()
}

// waitBackup waits until the backup has the present revision, and returns it.
func (s *site) waitBackup() (revision string) {
	s.hosts[0].t.Helper()
	one := s.hosts[0]
	revision = one.run(`kvctl get app/ -w fields | sed -n 's/^"Revision" : //p'`)
	one.waitFor("kvd restore file:///mnt/backup/kvd --preview", "revision:  "+revision+"\n")
	return revision
}

func (s *site) deleteAndRestoreKeys() {
	one := s.hosts[0]
	s.waitBackup()
	one.expect("kvctl del --prefix app/", fmt.Sprint(s.writes))
	s.waitBackup()
	s.follow("Restore deleted keys")
	s.checkServing()
}

// changeAddress moves all hosts to another network while they are stopped, and recovers on one of them.
func (s *site) changeAddress() {
	for _, h := range s.hosts {
		h.run("systemctl stop kvd.socket kvd-peer.socket kvd")
		h.changeAddress(strings.Replace(h.address(), "10.0.0.", "10.0.1.", 1))
		if h != s.hosts[0] && s.kind == staticConfig {
			h.run(`sed -i 's/10\.0\.0\./10.0.1./g' /etc/kvd/kvd.toml`)
		}
	}
	s.runLines(lines(strings.ReplaceAll(strings.Join(s.commands("Quorum loss"), "\n"), "10.0.0.", "10.0.1.")))
	s.checkServing()
}

// splitBrains splits the cluster twice by a mistaken recovery, and keeps each side once.
func (s *site) splitBrains() {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	s.hosts.step("the original side of a split is kept", func() {
		next := joinCommand.FindString(s.split(three))
		var four *host
		if s.kind == builtinCA { // The recovered host is then no longer a single member.
			four = newHostIn(three.t, "host4", s.net.Join("host4", "host0", "10.0.0.4").Name, "--bind="+s.shared+":/mnt/backup")
			four.installAndRun(next)
			four.expect("cat /etc/kvd/kvd.toml.d/cluster.toml; systemctl show kvd -p ReadWritePaths", "file:///mnt/backup/kvd", "-/mnt/backup")
		}
		s.hosts[:2].run("systemctl restart kvd") // They remember that they had quorum.
		two.waitFor("kvctl status --command-timeout=2s", "SEVERAL CLUSTERS")
		if four != nil {
			four.run("systemctl stop kvd")
		}
		s.giveUp(three)
		s.checkServing()
	})
	s.hosts.step("the recovered side of a split is kept", func() {
		s.split(one)
		s.write()
		s.giveUp(two, three)
		s.checkServing()
	})
}

// split recovers the cluster on a host that is only cut off, and waits until all hosts report the result.
// It returns the output of the recovery.
func (s *site) split(recovered *host) string {
	others := slices.DeleteFunc(slices.Clone(s.hosts), func(h *host) bool { return h == recovered })
	oracle.IP(recovered.t, recovered.namespace, "link", "set", "host0", "down")
	others[0].waitFor("kvctl put original side --command-timeout=2s", "OK")
	recovered.waitFor("kvctl status --command-timeout=2s", "NO QUORUM")
	// The command must not reach the backup either, because the other side's uploads would stop it.
	output := recovered.run(`unshare --mount sh -c 'mount -t tmpfs hidden /mnt/backup && kvd cluster recover --yes'`)
	oracle.IP(recovered.t, recovered.namespace, "link", "set", "host0", "up")
	for _, h := range s.hosts {
		h.waitFor("kvctl status --command-timeout=2s", "SEVERAL CLUSTERS")
	}
	return output
}

// giveUp follows the steps in "Split brain". It keeps the side of host1.
func (s *site) giveUp(side ...*host) {
	for _, h := range side {
		h.run("systemctl stop kvd.socket kvd-peer.socket kvd")
	}
	for _, h := range s.hosts {
		if !slices.Contains(side, h) {
			h.run("systemctl start --no-block kvd")
		}
	}
	s.write()
	for _, h := range side {
		if h.property("kvd", "ActiveState") != "active" { // A slip on the wrong host may have rejoined it.
			s.rejoin(h, s.hosts[0])
		}
	}
}

// swapAddresses checks that the commands on host1 do not take host2 for the local member, although
// its configuration still has the address that host2 now uses.
func (s *site) swapAddresses() {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	one.run("systemctl stop kvd")
	two.run("systemctl stop kvd")
	one.changeAddress("10.0.0.2")
	two.changeAddress("10.0.0.1")
	one.run("systemctl start --no-block kvd")
	two.run("systemctl start --no-block kvd")
	one.waitFor("kvctl member list", "host1, https://10.0.0.2:2380", "host2, https://10.0.0.1:2380")
	s.checkServing()

	one.run("kvctl snapshot save old.db && systemctl stop kvd")
	two.waitFor("kvctl put newer write --command-timeout=2s", "OK")
	three.run("systemctl stop kvd")
	two.waitFor("kvctl status --command-timeout=2s", "NO QUORUM")
	one.expectFailure(78, "kvd cluster recover --yes", "this member and the running members are a quorum")
	one.waitFor("echo no | TERM=dumb script -qec 'kvd cluster recover --from old.db' /dev/null", "host2 at https://10.0.0.1:2380: runs")
	three.run("systemctl start kvd")
	one.run("truncate -s 5000 /var/lib/kvd/member/snap/db")
	s.rejoin(one, two)
	s.checkServing()
}

func (h *host) address() string {
	h.t.Helper()
	return h.run("hostname -I")
}

// changeAddress gives the host another address, from outside: the host has no right to.
func (h *host) changeAddress(address string) {
	oracle.SetAddress(h.t, h.namespace, "host0", address)
}

// moveLeader lets a member lead.
func (h *host) moveLeader(name string) {
	h.t.Helper()
	h.waitFor("kvctl client-certificate root --dir=root && tls='--cacert=root/ca.crt --cert=root/root.crt --key=root/root.key'; "+
		"kvctl move-leader "+name+" $tls --endpoints=$(kvctl member list | cut -d, -f5 | xargs | tr ' ' ,); rm -rf root; kvctl status", "leader "+name)
}

func (h *host) damageData() {
	h.t.Helper()
	h.run("systemctl stop kvd; truncate -s 5000 /var/lib/kvd/member/snap/db; systemctl start --no-block kvd")
	h.waitFor("journalctl -u kvd -n 20", "kvd member rejoin")
}

// loseDisk makes it a new host with the package, and the settings that an administrator had given the old one.
func (h *host) loseDisk() {
	h.t.Helper()
	h.run("systemctl kill -s KILL kvd; systemctl disable --now kvd; systemctl stop kvd.socket kvd-peer.socket kvd; rm -rf /var/lib/kvd/* /etc/kvd/kvd.toml.d; cat own.toml >/etc/kvd/kvd.toml")
}
