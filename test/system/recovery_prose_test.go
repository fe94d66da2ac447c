package system

import (
	"cmp"
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestRecoveriesInProseWorkAsDocumented follows the procedures that docs/guides/disaster-recovery.md gives in prose
// or in tables. Each step begins and ends with a healthy cluster, so -run can select it.
func TestRecoveriesInProseWorkAsDocumented(t *testing.T) {
	t.Parallel()
	needHosts(t)
	testkit.Long(t)
	book := readRunbook(t)
	for _, c := range []struct {
		kind   clusterKind
		losses func(*site)
	}{
		{builtinCA, proseWithBuiltInCA},
		{staticConfig, proseWithStaticConfig},
	} {
		t.Run(string(c.kind), func(t *testing.T) {
			t.Parallel()
			s := newSite(t, book, c.kind, false)
			s.bootstrap()
			c.losses(s)
		})
	}
}

// TestASingleMemberRecoversAsDocumented follows the procedures that the guide has for the only member of a cluster.
func TestASingleMemberRecoversAsDocumented(t *testing.T) {
	t.Parallel()
	needHosts(t)
	testkit.Long(t)
	h := newHostIn(t, "host1", oracle.NewNetwork(t).Join("host1", "host0", "10.0.0.1").Name)
	h.installAndRun("systemctl enable --now kvd")
	h.run("kvctl put greeting hello")
	repair := func(failure string, do func()) {
		h.step(failure, func() {
			do()
			h.expect("kvctl get greeting", "hello")
			h.waitFor("kvctl doctor", "\n0 problems")
		})
	}
	repair("only the WAL files are intact", func() {
		h.run("systemctl stop kvd && truncate -s 5000 " + databaseFile)
		h.run("mv " + databaseFile + " damaged.db && systemctl start kvd")
	})
	repair("only the db file is intact", func() {
		h.run("systemctl stop kvd && " + damageWAL)
		h.run(restoreDatabase)
		h.runOnTerminal("kvd cluster recover")
	})
	repair("a restore has left the old WAL in wal-dir", func() {
		h.run(`systemctl stop kvd && mv /var/lib/kvd/member/wal /var/lib/kvd/ &&
			echo 'wal-dir = "/var/lib/kvd/wal"' >>/etc/kvd/kvd.toml && systemctl start kvd`)
		h.run("kvctl snapshot save saved.db && kvctl del greeting && systemctl stop kvd && rm -r /var/lib/kvd/member")
		h.run("kvd snapshot restore saved.db --data-dir=new && chown -R kvd: new && mv new/member /var/lib/kvd/")
		h.startAndSee("belongs to a cluster without this member", "whose WAL is in /var/lib/kvd/wal")
		h.runOnTerminal("kvd cluster recover --from saved.db")
	})
	repair("the certificates are lost", func() {
		h.runOnTerminal("kvd cluster create")
		h.run("systemctl stop kvd && rm -r /var/lib/kvd/tls")
		h.runOnTerminal("kvd cluster create")
	})
}

func proseWithBuiltInCA(s *site) {
	s.repair("only the WAL files are intact", s.replayWALs) // The cluster must be young.
	s.corruptionAlarms()
	s.repair("the only signer has lost its certificates", s.loseSignersCertificates)
	s.repair("all certificates have expired", s.expireCertificates)
	s.repair("a copy of the CA keys is put back", s.restoreAuthority)
	s.repair("a rotation ends the trust in lost CA keys", s.replaceAuthority)
	s.repair("a host is replaced under another name", s.replaceUnderAnotherName)
	s.repair("voters and the spare return to their roles", s.spareStaysSpare)
	s.repair("only a db file is intact", s.restoreDatabaseFile)
	s.repair("all hosts have lost their certificates", s.loseAllCertificates)
	s.repair("keys are copied from the other side of a split", s.mirrorSplit)
	s.repair("a client certificate has expired", s.expireClientCertificate) // Its client stays connected.
}

func proseWithStaticConfig(s *site) {
	s.repair("only the WAL files are intact", s.replayWALs) // The cluster must be young.
	s.corruptionAlarms()
	s.repair("the survivor runs etcd", s.forceNewEtcdCluster)
	s.divergedMembers()
	s.repair("self-signed certificates have expired", s.expireFixtures)
	s.repair("only a db file is intact", s.restoreDatabaseFile)
	s.repair("a restore has skipped a host that started first", s.skipStartedHost)
	s.repair("keys are copied from the other side of a split", s.mirrorSplit)
	s.repair("a host is replaced under another name", s.replaceUnderAnotherName)
}

// bootstrap starts a cluster that checks for corruption every second.
func (s *site) bootstrap() {
	for i, h := range s.hosts {
		settings := "corrupt-check-time = \"1s\"\n"
		if s.kind == staticConfig {
			settings += strings.NewReplacer("$N", fmt.Sprint(i+1), "10.78.0.", "10.0.0.", "kvd", "host").Replace(plainConfig)
		}
		h.write("/root/more.toml", settings)
		h.run("cat more.toml >>own.toml; cp own.toml /etc/kvd/kvd.toml")
	}
	if s.kind == staticConfig {
		s.hosts.run("systemctl enable --now --no-block kvd")
	} else {
		s.runLines(lines("host1# kvd cluster create --yes --autopilot\nhost2# echo TOKEN | kvd cluster join -\nhost3# echo TOKEN | kvd cluster join -"))
	}
	s.checkServing()
}

// repair runs a step that causes a failure and repairs it.
func (s *site) repair(failure string, do func()) {
	s.hosts.step(failure, func() {
		s.hosts.run("journalctl --rotate && journalctl --vacuum-time=1us") // The step must see only its own messages.
		do()
		s.checkRecovered()
	})
}

// checkRecovered checks that the cluster is whole and has all keys, and that "kvctl doctor" finds nothing.
func (s *site) checkRecovered() {
	s.hosts[0].t.Helper()
	s.checkServing()
	warnings := 0
	if s.kind == staticConfig {
		warnings = 2 // Neither clients nor peers use TLS.
	}
	if !s.wasSplit {
		s.hosts[0].waitFor("kvctl doctor", fmt.Sprintf("\n0 problems, %d warnings", warnings))
		return
	}
	// If an audit of the backup finds the other side's uploads, that is a problem for a few minutes and a warning for a day.
	s.hosts[0].waitUpTo(6*time.Minute+waitTimeout,
		`kvctl doctor | awk '{ print } /^warning/ && !/a copy of this cluster/ { n++ } END { print n + 0, "other warnings" }'`,
		"\n0 problems", fmt.Sprintf("\n%d other warnings", warnings))
}

// run runs a script on each host in turn.
func (g hostGroup) run(script string) {
	g[0].t.Helper()
	for _, h := range g {
		h.run(script)
	}
}

// startAndSee starts the member, and waits until it has logged the messages.
func (h *host) startAndSee(messages ...string) {
	h.t.Helper()
	h.run("systemctl start --no-block kvd")
	h.waitFor("journalctl -u kvd -p warning", messages...)
}

// replaceUnderAnotherName follows "Host loss". The third host stands in for the new one.
func (s *site) replaceUnderAnotherName() {
	one, three := s.hosts[0], s.hosts[2]
	three.run("cp /etc/kvd/kvd.toml own.toml")
	three.loseDisk()
	three.run("rm -rf /var/lib/kvd-rejoin; hostname host5")
	three.changeAddress("10.0.0.5")
	three.run(`sed -i 's/host3/host5/g; s/10\.0\.0\.3/10.0.0.5/g' /etc/kvd/kvd.toml`)
	one.runOnTerminal("kvctl member remove host3")
	s.rejoin(three, one)
	one.expect("kvctl member list", "host5")
	one.expectNot("kvctl member list", "host3")
}

// forceNewEtcdCluster follows "Quorum loss" on a survivor that runs etcd, and then gives its host back to kvd.
func (s *site) forceNewEtcdCluster() {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	three.switchToEtcd()
	s.checkServing()
	one.loseDisk()
	two.loseDisk()
	three.run("echo ETCD_FORCE_NEW_CLUSTER=true >>/etc/default/etcd && systemctl restart etcd && sed -i /FORCE_NEW/d /etc/default/etcd")
	s.rejoin(one, three)
	s.rejoin(two, three)
	s.checkServing()
	three.switchToKvd()
}

// mirrorSplit follows "Split brain", and keeps a write that only the abandoned side has.
// Afterward, a restore asks which generation to use, so the steps that read the backup must come first.
func (s *site) mirrorSplit() {
	one, three := s.hosts[0], s.hosts[2]
	destination := "http://10.0.0.1:2379"
	if s.kind == builtinCA {
		one.run("kvctl client-certificate mirror --role=root --dir=/mnt/backup/mirror")
		destination = strings.ReplaceAll("--dest-cacert=D/ca.crt --dest-cert=D/mirror.crt --dest-key=D/mirror.key https://10.0.0.1:2379",
			"D/", "/mnt/backup/mirror/")
	}
	s.split(three)
	s.writes++
	key := fmt.Sprint("app/", s.writes)
	three.run("kvctl put " + key + " kept")
	one.expectNot("kvctl get "+key, "kept")
	three.run("systemd-run --unit=mirror kvctl make-mirror --extra-keys=keep --prefix app/ " + destination)
	one.waitFor("kvctl get "+key, "kept")
	three.run("systemctl stop mirror")
	s.giveUp(three)
	s.wasSplit = true
}

// spareStaysSpare checks that the hosts return to their roles after a recovery, in whichever order they join.
func (s *site) spareStaysSpare() {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	spare := s.newHost(one.t, 4)
	recoverAndJoin := func(section string, order ...*host) {
		s.waitBackup()
		hostGroup(order).run("systemctl stop kvd")
		one.waitFor("kvctl status --command-timeout=2s", "NO QUORUM")
		s.runLines(s.commands(section)[:1])
		for _, h := range order {
			s.token = cmp.Or(token.FindString(h.runOnTerminal("echo "+s.token+" | kvd cluster join -")), s.token)
		}
		s.checkRecovered()
		one.expect("kvctl member list | cut -d, -f3,6", "host1, false", "host2, false", three.run("hostname")+", false", "host4, true")
		spare.waitFor("kvctl get app/1 --consistency=s", "kept")
	}
	spare.expect(joinCommand.FindString(one.run("kvctl cluster invite"))+" --spare --yes", "This host is a spare")
	recoverAndJoin("Quorum loss", spare, two, three)
	recoverAndJoin("Quorum loss", three, two, spare)
	recoverAndJoin("Restore a cluster from backup", two, spare, three)
	one.runOnTerminal("kvctl member remove host4")
}
