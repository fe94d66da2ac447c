package system

import (
	"fmt"
	"strings"
)

const (
	databaseFile = "/var/lib/kvd/member/snap/db"
	damageWAL    = "truncate -s 100 /var/lib/kvd/member/wal/*.wal"
	// restoreDatabase is the first half of the guide's row "A db file".
	restoreDatabase = "mkdir copy && mv /var/lib/kvd/member copy/ && cd copy && " +
		"kvd snapshot restore member/snap/db --skip-hash-check --data-dir=/var/lib/kvd"
)

// replayWALs follows the row "The WAL files" of "Data corruption without a quorum".
func (s *site) replayWALs() {
	s.hosts.run("systemctl stop kvd; truncate -s 5000 " + databaseFile)
	for _, h := range s.hosts {
		h.expect("! kvd check --data-dir=/var/lib/kvd", "NOT SOUND")
		h.expect("kvd wal dump --data-dir=/var/lib/kvd", "app/1")
	}
	s.hosts.run("mv " + databaseFile + " damaged.db && systemctl start --no-block kvd")
	if s.kind == builtinCA { // The WAL of a member that has joined begins with a snapshot, so only host1 is intact now.
		s.hosts[1].waitFor("journalctl -u kvd", "is missing and cannot be rebuilt")
		s.hosts[0].waitFor("kvctl status --command-timeout=2s", "NO QUORUM")
		s.follow("Quorum loss")
	}
}

// restoreDatabaseFile follows the row "A db file" of "Data corruption without a quorum".
func (s *site) restoreDatabaseFile() {
	one := s.hosts[0]
	s.hosts.run("systemctl stop kvd; " + damageWAL)
	s.hosts[1:].run("truncate -s 5000 " + databaseFile)
	one.expect("! kvd check --data-dir=/var/lib/kvd", "NOT SOUND")
	one.run(restoreDatabase)
	s.runLines(s.commands("Quorum loss"))
	one.expectNot("kvctl member list", "localhost")
	s.waitBackup()
}

// corruptValue changes the value of the newest key in the database file, as a failing disk would. The member may run.
// The value then differs from host to host.
func (s *site) corruptValue(h *host) {
	h.t.Helper()
	h.run(fmt.Sprintf("for at in $(grep -abo %s %[2]s | cut -d: -f1); do printf %[3]s | dd of=%[2]s bs=1 seek=$at conv=notrunc; done",
		s.canary(), databaseFile, h.name))
}

// canary is the value that corruptValue changes.
func (s *site) canary() string { return fmt.Sprintf("intact-%d-value", s.writes) }

// withCanary wraps a step that calls corruptValue, and checks that the intact value prevails.
func (s *site) withCanary(do func()) func() {
	return func() {
		value := s.canary()
		// bbolt stores a small bucket inside a page that every commit copies, so the value could move while corruptValue
		// changes it. The padding gives the keys a page of their own.
		s.hosts[0].run("kvctl put canary " + value + strings.Repeat(".", 2000))
		for _, h := range s.hosts {
			h.waitFor("kvctl get canary", value)
			h.run("systemctl restart kvd") // The value must be in the file, and not in memory.
		}
		do()
		for _, h := range s.hosts {
			h.waitFor("kvctl get canary", value)
		}
	}
}

// corruptionAlarms follows "Data corruption on one member".
func (s *site) corruptionAlarms() {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	corruptHost3 := func() {
		id := one.run("printf %u 0x$(kvctl member list | grep host3 | cut -d, -f1)")
		s.corruptValue(three)
		one.waitFor("kvctl alarm list", "memberID:"+id+" alarm:CORRUPT")
	}
	s.repair("a member has a CORRUPT alarm", s.withCanary(func() {
		corruptHost3()
		one.expect("! kvctl put rejected write", "corrupt cluster")
		s.rejoin(three, one)
	}))
	// awaitAlarm waits for the alarm of member 0, and compares the members as the guide says.
	awaitAlarm := func() {
		one.waitFor("kvctl alarm list | grep -v 'memberID:[1-9]'", "alarm:CORRUPT")
		one.waitFor("systemctl show -P StatusText kvd", "this member may have the only correct copy")
		hash := "kvctl endpoint hashkv --rev=" + one.run(`kvctl get canary --consistency=s -w fields | sed -n 's/^"ModRevision" : //p'`) + " | cut -d, -f2"
		if one.run(hash) == two.run(hash) {
			one.t.Error("the hashes do not differ")
		}
		one.expect("kvctl get --prefix '' --consistency=s", s.canary())
		two.expect("kvctl get --prefix '' --consistency=s", "host2")
	}
	s.repair("member 0 has the alarm, and two members are correct", s.withCanary(func() {
		three.run("systemctl stop kvd")
		s.corruptValue(two)
		awaitAlarm()
		three.run("systemctl start --no-block kvd")
		three.waitFor("kvctl get --prefix '' --consistency=s", s.canary())
		one.runOnTerminal("kvctl member remove host2")
		s.rejoin(two, one)
		one.run("kvctl alarm disarm")
	}))
	s.repair("member 0 has the alarm, and one member is correct", s.withCanary(func() {
		// A check can always fall between two corruptions, and name the first member. The test therefore waits for that.
		corruptHost3()
		s.corruptValue(two)
		awaitAlarm()
		s.hosts[1:].run("systemctl stop kvd")
		s.runLines(s.commands("Quorum loss"))
		one.run("kvctl alarm disarm")
	}))
}

const prepareRestore = `
each# systemctl stop kvd.socket kvd-peer.socket kvd
each# mv /var/lib/kvd/member /var/lib/kvd/member.bad-$(date +%s)`

// restoreEachMember returns commands that restore each member separately, so a test can skip a host. They name the
// revision, because the members that were restored first continue the backup.
func restoreEachMember(revision string) []string {
	return lines(`
each# kvd restore file:///mnt/backup/kvd --revision=` + revision + ` --data-dir=/var/lib/kvd --name=$(hostname) ` +
		`--initial-advertise-peer-urls=http://$(hostname -I | cut -d' ' -f1):2380 ` +
		`--initial-cluster=host1=http://10.0.0.1:2380,host2=http://10.0.0.2:2380,host3=http://10.0.0.3:2380
each# systemctl start --no-block kvd`)
}

// divergedMembers causes the messages in the table of "Diverged member", and applies the remedies. The first row
// applies only to a single member.
func (s *site) divergedMembers() {
	one, two, three := s.hosts[0], s.hosts[1], s.hosts[2]
	s.repair("a restore has skipped a host", func() {
		restore := restoreEachMember(s.waitBackup())
		s.runLines(lines(prepareRestore), s.hosts...)
		s.runLines(restore, one, two)
		one.waitFor("kvctl get app/1 --command-timeout=2s", "kept")
		three.startAndSee("with this member among its initial members")
		s.runLines(restore, three)
	})
	s.repair("two members differ, and the running one is corrupt", s.withCanary(func() {
		s.hosts[:2].run("systemctl stop kvd")
		s.corruptValue(three)
		one.startAndSee("found data inconsistency with peers", "differs on host3")
		three.run("systemctl stop kvd")
		s.hosts[:2].run("systemctl start --no-block kvd")
		one.waitFor("kvctl get canary --command-timeout=2s", s.canary())
		s.rejoin(three, one)
	}))
	s.repair("two members differ, and the running one is correct", s.withCanary(func() {
		s.hosts[1:].run("systemctl stop kvd")
		s.corruptValue(two)
		two.startAndSee("found data inconsistency with peers", "differs on host1")
		two.run("systemctl stop kvd")
		s.runLines(s.commands("Quorum loss"))
	}))
	s.repair("a member differs from most members", s.withCanary(func() {
		three.run("systemctl stop kvd")
		s.corruptValue(three)
		three.startAndSee("this member's data differs from that of most members")
		s.rejoin(three, one)
	}))
	// replaceWithoutHost1 restores the other hosts, and restarts host1 with its old data.
	replaceWithoutHost1 := func() {
		restore := restoreEachMember(s.waitBackup())
		s.hosts[1:].run("systemctl stop kvd; rm -r /var/lib/kvd/member")
		s.runLines(restore, two, three)
		two.waitFor("kvctl get app/1 --command-timeout=2s", "kept")
		one.waitFor("journalctl -u kvd", "members have different clusters or diverged data")
		one.run("systemctl stop kvd")
		one.startAndSee("this member's cluster has been replaced by another cluster")
	}
	s.repair("the others were restored, and are correct", func() {
		replaceWithoutHost1()
		s.rejoin(one, two)
	})
	s.repair("the others were restored, and are wrong", func() {
		replaceWithoutHost1()
		two.run("kvctl del --prefix app/")
		s.hosts[1:].run("systemctl stop kvd")
		s.runLines(s.commands("Quorum loss"))
	})
	s.repair("the others were rolled back, and no side is correct", func() {
		revision := one.run(`kvctl get app/ -w fields | sed -n 's/^"Revision" : //p'`)
		s.hosts[1:].run("systemctl stop kvd; cp -a /var/lib/kvd/member image; systemctl start kvd")
		for range 20 {
			one.waitFor("kvctl put lost write", "OK")
		}
		s.waitBackup()
		s.hosts.run("systemctl stop kvd")
		s.hosts[1:].run("rm -r /var/lib/kvd/member; mv image /var/lib/kvd/member; systemctl start --no-block kvd")
		two.waitFor("kvctl put other write --command-timeout=2s", "OK")
		one.startAndSee("this member's data has diverged from the cluster's")
		s.hosts[1:].run("systemctl stop kvd")
		restore := s.commands("Restore a cluster from backup")
		restore[0] += " --revision " + revision // Both sides have later writes.
		s.runLines(restore)
	})
}

// skipStartedHost restores two hosts while the third already runs without data, and follows "Diverged member".
func (s *site) skipStartedHost() {
	three := s.hosts[2]
	restore := restoreEachMember(s.waitBackup())
	s.runLines(lines(prepareRestore), s.hosts...)
	// A member does not bootstrap while it can see a backup.
	three.run("mkdir /mnt/backup/hidden && mv /mnt/backup/kvd/* /mnt/backup/hidden/")
	three.run("systemctl start --no-block kvd")
	three.waitFor("ls /var/lib/kvd/member", "wal")
	three.run("mv /mnt/backup/hidden/* /mnt/backup/kvd/")
	s.runLines(restore, s.hosts[:2]...)
	three.waitFor("journalctl -u kvd", "the cluster was restored from a snapshot, but this member was not")
	three.run("systemctl stop kvd && mv /var/lib/kvd/member skipped")
	s.runLines(restore, three)
}
