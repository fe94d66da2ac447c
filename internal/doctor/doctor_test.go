package doctor

import (
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/replica/rolling"
	"kvd/internal/testkit"
)

const day = 24 * time.Hour

var examined = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)

// healthyExamination returns a healthy cluster of the given size.
func healthyExamination(size int) *examination {
	e := &examination{
		Cluster: &Cluster{ID: 0xc, At: examined, Auth: &pb.AuthStatusResponse{Enabled: true}},
		reads:   map[uint64]readTime{}, hashes: map[uint64]memberHash{},
	}
	for i := range size {
		id := uint64(i + 1)
		host := fmt.Sprintf("10.0.0.%d", id)
		e.Members = append(e.Members, &Member{
			Member: &pb.Member{
				ID: id, Name: fmt.Sprintf("m%d", id),
				ClientURLs: []string{"https://" + host + ":2379"}, PeerURLs: []string{"https://" + host + ":2380"},
			},
			Endpoint: "https://" + host + ":2379",
			Status: &pb.StatusResponse{
				Header: &pb.ResponseHeader{MemberId: id, Revision: 500}, Version: "3.7.5", Leader: 1, RaftTerm: 4,
				RaftIndex: 900, RaftAppliedIndex: 899, DbSize: 100 << 20, DbSizeInUse: 90 << 20, DbSizeQuota: 2 << 30,
			},
			ClientCertificate: Validity{NotBefore: examined.Add(-65 * day), NotAfter: examined.Add(300 * day)},
			PeerCertificate:   Validity{NotBefore: examined.Add(-165 * day), NotAfter: examined.Add(200 * day)},
			position:          position{revision: 500, from: 899, to: 900},
			facts:             &facts{Facts: health.Facts{Member: id, Peers: map[uint64]bool{}, Backups: []health.Backup{{Target: "file:///b", Last: examined}}}},
		})
		for other := range size {
			e.Members[i].facts.Peers[uint64(other+1)] = true
		}
		e.reads[id] = readTime{took: 2 * time.Millisecond}
		e.hashes[id] = memberHash{HashKVResponse: &pb.HashKVResponse{Hash: 7, HashRevision: 500, CompactRevision: 100}}
	}
	return e
}

// builtinCA turns the cluster into a kvd cluster with the built-in CA, whose signers are the
// members with the given IDs.
func (e *examination) builtinCA(signers ...uint64) *examination {
	for _, m := range e.Members {
		m.facts.Version, m.facts.HasBuiltinCA, m.facts.IsSigner = "2.0.0", true, slices.Contains(signers, m.GetID())
		m.facts.ReportsUses = true
	}
	return e
}

func (e *examination) down(i int, err error) {
	m := e.Members[i]
	m.Status, m.Err, m.facts = nil, err, nil
	delete(e.reads, m.GetID())
	delete(e.hashes, m.GetID())
}

func TestHealthyClusterHasOnlyPassingFindings(t *testing.T) {
	for _, size := range []int{3, 5} {
		d := healthyExamination(size).diagnose()
		for _, f := range d {
			if f.Severity != OK {
				t.Errorf("%d members: %v", size, f)
			}
		}
		if len(d) != 18 {
			t.Errorf("%d findings, one for each of 18 checks was expected: %v", len(d), d)
		}
	}
}

// A problem whose row names no check of doctor would be lost.
func TestEverySymptomBecomesAFinding(t *testing.T) {
	const text = "the member's description"
	for _, kind := range health.Codes() {
		for i, role := range []string{"leader", "follower"} {
			e := healthyExamination(3)
			e.send(t, i, health.Report{Problems: health.Problems{{Code: kind, Text: text}}})
			reports := func(f Finding) bool { return f.Severity != OK && strings.Contains(f.Found, text) && len(f.Remedy) > 0 }
			if !slices.ContainsFunc(e.diagnose(), reports) {
				t.Errorf("no finding reports %s at the %s, with a remedy", kind, role)
			}
		}
	}
}

func TestAClusterThatReportsSplitBrainIsNotHealthy(t *testing.T) {
	e := healthyExamination(1)
	e.Members[0].Status.Errors = []string{"kvd notice: blocked: split-brain: stop kvd"}
	if got := e.Health(); !strings.HasPrefix(got, "SEVERAL CLUSTERS") {
		t.Errorf("the verdict is %q", got)
	}
	if found := findingsOf(e.checkNotices); len(found) != 1 || found[0].Severity != Problem {
		t.Errorf("the findings are %v", found)
	}
}

func TestAClusterThatRejectsWritesIsNotHealthy(t *testing.T) {
	e := healthyExamination(3)
	if got := e.Health(); !strings.HasPrefix(got, "healthy: ") {
		t.Error(got)
	}
	e.Alarms = []*pb.AlarmMember{{MemberID: 2, Alarm: pb.AlarmType_NOSPACE}}
	if got := e.Health(); got != "WRITES REFUSED by an alarm: 3 of 3 voters are up" {
		t.Error(got)
	}
}

func TestEachProblemIsFoundWithItsRemedy(t *testing.T) {
	byHand := regexp.MustCompile(`member rejoin|member add|same files`)
	needsMajority := regexp.MustCompile(`(kvd|kvctl) member `)
	for _, c := range []struct {
		fault    string
		size     int
		make     func(e *examination)
		severity Severity
		check    string
		found    string
		remedy   string
	}{
		{"a member is down", 3, func(e *examination) { e.down(2, errors.New("dial tcp: connect: connection refused")) }, Problem, "members", "m3 at https://10.0.0.3:2379 is unreachable: connection refused", "kvd member rejoin"},
		{"none may fail", 3, func(e *examination) { e.down(2, errors.New("x")) }, Problem, "quorum", "one more failure loses quorum", "before any other work"},
		{"no quorum", 3, func(e *examination) { e.down(1, errors.New("x")); e.down(2, errors.New("x")) }, Problem, "quorum", "1 of 3 voters is up, but quorum requires 2", "kvd cluster recover"},
		{"a restart waits for quorum", 3, func(e *examination) {
			e.Members[0].facts.RestartReason, e.Members[0].facts.RestartDetail = string(rolling.ForQuorum), "a leader"
		}, Warning, "restarts", "m1 has a restart pending, and is waiting for a leader", "restarts automatically"},
		{"a restart has failed its check", 3, func(e *examination) {
			e.Members[0].facts.RestartReason, e.Members[0].facts.RestartDetail = string(rolling.ForCheck), "a configuration"
		}, Warning, "restarts", "waiting for a configuration", "kvd config check --unit"},
		{"the next start would fail", 3, func(e *examination) {
			e.report(0, health.CheckFailed)
		}, Problem, "restarts", "m1: check-failed", "before you restart"},
		{"one member", 1, func(*examination) {}, Warning, "quorum", "only one voter", "member add"},
		{"an even number", 4, func(*examination) {}, Warning, "quorum", "4 voters tolerate no more failures than 3", "odd"},
		{"many members", 9, func(*examination) {}, Warning, "quorum", "9 voters", "five"},
		{"an unstarted member", 3, func(e *examination) { e.down(1, errors.New("x")); e.Members[1].Name = "" }, Warning, "members", "never started", "kvctl member remove 2"},
		{"a member that cannot catch up", 3, func(e *examination) { e.down(1, cannotWriteError{health.NotReceiving}) }, Problem, "members", "m2: the member is running", "MTU"},
		{"a slow leader", 3, func(e *examination) { e.report(0, health.WALOutlier) }, Problem, "disks", "m1", "The member is the leader"},
		{"a learner", 3, func(e *examination) { e.Members[2].IsLearner = true }, Note, "members", "m3 is a learner", "kvctl member promote 3"},
		{"a complaint", 3, func(e *examination) { e.Members[0].Status.Errors = []string{"etcdserver: no leader"} }, Warning, "members", "m1 reports: etcdserver: no leader", "journalctl"},
		{"no leader", 3, func(e *examination) {
			for _, m := range e.Members {
				m.Status.Leader = 0
			}
		}, Problem, "leader", "the cluster has no leader", "quorum"},
		{"one that sees no leader", 3, func(e *examination) { e.Members[1].Status.Leader = 0 }, Warning, "leader", "m2 has no leader", "peer URLs"},
		{"two opinions", 3, func(e *examination) { e.Members[1].Status.Leader = 3 }, Warning, "leader", "m2 reports m3 as the leader, but the leader is m1", "run the check again"},
		{"one far behind", 3, func(e *examination) { e.Members[0].Status.RaftIndex = 99_000 }, Warning, "lag", "m2 is 98,101 log entries behind", "disk"},
		{"versions", 3, func(e *examination) { e.Members[1].Status.Version = "3.6.1" }, Warning, "versions", "etcd 3.6.1: m2; etcd 3.7.5: m1 m3", "finish the upgrade"},
		{"a downgrade", 3, func(e *examination) {
			e.Members[0].Status.DowngradeInfo = &pb.DowngradeInfo{Enabled: true, TargetVersion: "3.6.0"}
		}, Note, "versions", "downgrade to 3.6.0", "downgrade cancel"},
		{"full", 3, func(e *examination) {
			e.Alarms = []*pb.AlarmMember{{MemberID: 2, Alarm: pb.AlarmType_NOSPACE}}
		}, Problem, "alarms", "NOSPACE alarm on m2", "kvctl compaction 500, or "},
		{"corrupt", 3, func(e *examination) {
			e.Alarms = []*pb.AlarmMember{{MemberID: 2, Alarm: pb.AlarmType_CORRUPT}}
		}, Problem, "alarms", "CORRUPT alarm on m2", "endpoint hashkv"},
		{"no quorum agrees on the data", 3, func(e *examination) {
			e.Alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}}
		}, Problem, "alarms", "CORRUPT alarm on the whole cluster", "Compare the members before you replace any"},
		{"alarms not told", 3, func(e *examination) { e.AlarmsErr = rpctypes.ErrUserEmpty }, Warning, "alarms", "could not list the alarms", "--user root"},
		{"alarms not told to this user", 3, func(e *examination) { e.AlarmsErr, e.hasCredentials = rpctypes.ErrPermissionDenied, true }, Warning, "alarms", "could not list the alarms", "root role"},
		{"an index near its quota", 3, func(e *examination) {
			read := factsIn(t, "kvd_index_bytes 1.7e+06\nkvd_index_quota_bytes 2e+06\n")
			e.Members[1].facts.IndexBytes, e.Members[1].facts.IndexQuota = read.IndexBytes, read.IndexQuota
		}, Warning, "space", "m2's index uses 1.7 MB of its 2.0 MB memory quota", "quota-index-bytes"},
		{"holes", 3, func(e *examination) {
			e.Members[1].Status.DbSize, e.Members[1].Status.DbSizeInUse = 400<<20, 100<<20
		}, Warning, "space", "75% of m2's database file (419 MB) is unused space", "kvctl defrag --endpoints=https://10.0.0.2:2379"},
		{"nearly full", 3, func(e *examination) { e.Members[1].Status.DbSize, e.Members[1].Status.DbSizeInUse = 1800<<20, 1790<<20 }, Warning, "space", "m2's database uses 1.9 GB of its 2.1 GB quota", "kvctl top"},
		{"all but full", 3, func(e *examination) { e.Members[1].Status.DbSize, e.Members[1].Status.DbSizeInUse = 2000<<20, 1990<<20 }, Problem, "space", "m2's database uses 2.1 GB", "kvctl top"},
		{"a long past", 3, func(e *examination) { e.Members[0].Status.Header.Revision = 3_000_100 }, Warning, "compaction", "3,000,000 revisions", "auto-compaction"},
		{"data differs", 3, func(e *examination) { e.hashes[2].Hash = 8 }, Problem, "data", "differs: m1+m3 versus m2", "member rejoin"},
		{"data not compared", 3, func(e *examination) { e.hashes[2] = memberHash{err: errors.New("odd")} }, Note, "data", "m2's data was not compared: odd", "above"},
		{"compacted meanwhile", 2, func(e *examination) { e.hashes[2].Hash, e.hashes[2].CompactRevision = 8, 200 }, Note, "data", "a compaction is in progress", "again"},
		{"slow", 3, func(e *examination) { e.reads[3] = readTime{took: time.Second} }, Warning, "latency", "a linearizable read on m3 takes 1s", "network"},
		{"no reads", 3, func(e *examination) { e.reads[3] = readTime{err: errors.New("no")} }, Problem, "latency", "m3 cannot serve linearizable reads: no", "leader"},
		{"expired", 3, func(e *examination) { e.Members[0].ClientCertificate.NotAfter = examined.Add(-time.Hour) }, Problem, "certificates", "m1's server certificate has expired", "new certificate"},
		{"expires tomorrow", 3, func(e *examination) { e.Members[0].PeerCertificate.NotAfter = examined.Add(25 * time.Hour) }, Problem, "certificates", "m1's peer certificate expires in 25 hours", "new certificate"},
		{"expires soon", 3, func(e *examination) { e.own.NotAfter = examined.Add(20 * 24 * time.Hour) }, Warning, "certificates", "--cert expires in 20 days", "CA"},
		{"unreadable", 3, func(e *examination) { e.ownErr = errors.New("me.crt: no") }, Warning, "certificates", "me.crt: no", "--cert"},
		{"open to all", 3, func(e *examination) {
			e.Auth.Enabled, e.Members[0].ClientURLs = false, []string{"http://10.0.0.1:2379"}
		}, Warning, "access", "anyone who can reach the port can read and modify all data", "client-cert-auth"},
		{"passwords in the clear", 3, func(e *examination) { e.Members[0].ClientURLs = []string{"http://10.0.0.1:2379"} }, Warning, "access", "passwords and data", "cert-file"},
		{"peers in the clear", 3, func(e *examination) { e.Members[0].PeerURLs = []string{"http://10.0.0.1:2380"} }, Warning, "access", "peer port", "peer-cert-file"},
		{"no address", 3, func(e *examination) { e.Members[0].ClientURLs = []string{"https://0.0.0.0:2379"} }, Warning, "addresses", "which is a wildcard address", "advertise-client-urls"},
		{"localhost", 3, func(e *examination) { e.Members[0].ClientURLs = []string{"https://localhost:2379"} }, Warning, "addresses", "a loopback address that other hosts cannot reach", "advertise-client-urls"},
		{"the same address", 3, func(e *examination) { e.Members[1].ClientURLs = e.Members[0].ClientURLs }, Warning, "addresses", "which m1 also advertises", "advertise-client-urls"},
		{"two clusters", 3, func(e *examination) { e.Outsiders = []Outsider{{"h:1", "belongs to another cluster, d"}} }, Problem, "endpoints", "h:1 belongs to another cluster", "which cluster's data to keep"},
		{"a firewall between two", 3, func(e *examination) { e.Members[2].facts.Peers[2] = false }, Problem, "network", "m2 and m3 cannot reach each other", "https://10.0.0.2:2380 and https://10.0.0.3:2380"},
		{"all have moved", 3, func(e *examination) {
			for _, m := range e.Members {
				clear(m.facts.Peers)
			}
		}, Problem, "network", "no member can reach another member's peer URL: https://10.0.0.1:2380", "addresses have changed"},
		{"one was restored", 3, func(e *examination) { e.Members[1].position.revision += 1e9 }, Problem, "data", "m2 is at revision 1000000500", "member rejoin"},
		{"one revision more at rest", 3, func(e *examination) {
			e.Members[0].position, e.Members[1].position = position{500, 900, 900}, position{501, 900, 900}
		}, Problem, "data", "m2 is at revision 501", "member rejoin"},
		{"a move from etcd", 3, func(e *examination) { e.Members[0].facts.Version = "2.0.0" }, Note, "versions", "etcd 3.7.5: m2 m3; kvd 2.0.0: m1", "run together"},
		{"an upgrade of kvd", 3, func(e *examination) { e.builtinCA(1, 2).Members[0].facts.Version = "1.15.0" }, Warning, "versions", "kvd 1.15.0: m1; kvd 2.0.0: m2 m3", "finish the upgrade"},
		{"a clock ahead", 3, func(e *examination) { e.Members[1].facts.clockAhead = day }, Warning, "clocks", "m2 is 24h0m0s ahead", "timedatectl"},
		{"a clock behind", 3, func(e *examination) {
			e.down(1, &net.OpError{Op: "remote error", Err: errors.New("tls: expired certificate")})
		}, Problem, "members", "rejected this client's TLS handshake: expired certificate", "clock"},
		{"a certificate from tomorrow", 3, func(e *examination) { e.Members[0].PeerCertificate.NotBefore = examined.Add(day) }, Problem, "certificates", "not valid before 2026-01-03", "clock"},
		{"no backup", 3, func(e *examination) { e.builtinCA(1, 2).Members[0].facts.Backups = nil }, Note, "backup", "no continuous backup", "set backup"},
		{"no backup of etcd", 3, func(e *examination) { e.Members[0].facts.Backups = nil }, Note, "backup", "no continuous backup", "kvd backup run"},
		{"nothing ever sent", 3, func(e *examination) { e.Backups()[0] = health.Backup{Target: "x", HasFailed: true} }, Problem, "backup", "NO UPLOAD", "journalctl"},
		{"a backup held up", 3, func(e *examination) { e.Backups()[0].Last = examined.Add(-time.Hour) }, Problem, "backup", "STALLED", "kvd backup list"},
		{"a backup that is never verified", 3, func(e *examination) {
			e.Backups()[0].Verifies, e.Backups()[0].HasFailed = true, true
		}, Warning, "backup", "NOT VERIFIED yet", "backup-verify = false"},
		{"a wiped backup", 3, func(e *examination) { e.Backups()[0].Fault = "wiped" }, Problem, "backup", "file:///b was emptied", "kvd backup list"},
		{"a second writer", 3, func(e *examination) { e.Backups()[0].Fault = "second-writer" }, Problem, "backup", "a copy of this cluster", "stop the copy"},
		{"a gap that an earlier leader has mended", 3, func(e *examination) {
			e.Members[1].facts.Backups[0] = health.Backup{Target: "file:///b", LastFault: "gap", LastFaultAt: examined.Add(-time.Hour)}
		}, Warning, "backup", "is missing a backup segment (detected 1 hour ago)", "bucket lifecycle rule"},
		{"no signer", 3, func(e *examination) { e.builtinCA() }, Problem, "authority", "certificates cannot be renewed", "--new-authority"},
		{"the signer is down", 3, func(e *examination) { e.builtinCA(3).down(2, errors.New("x")) }, Warning, "authority", "could not check m3", "start"},
		{"one signer", 3, func(e *examination) { e.builtinCA(2) }, Note, "authority", "only m2", "back up"},
		{"a program's certificate", 3, func(e *examination) {
			e.builtinCA(1, 2).Members[1].facts.Issued = []health.Issued{{User: "app", Serial: "0123456789abcdef", Condition: "expiring", NotAfter: examined.Add(20 * day)}}
		}, Warning, "certificates", "of user app expires in 20 days", "kvctl client-certificate"},
		{"an overdue renewal", 3, func(e *examination) {
			e.builtinCA(1, 2).Members[1].facts.Issued = []health.Issued{{User: "app", Serial: "0123456789abcdef", Condition: "overdue", NotAfter: examined.Add(100 * day)}}
		}, Warning, "certificates", "expires in 100 days, and its renewal is overdue", "kvd-renew@"},
		{"a key that a script has replaced", 3, func(e *examination) {
			e.builtinCA(1, 2).Members[1].facts.Issued = []health.Issued{{User: "app", Serial: "0123456789abcdef", Condition: "other-key", NotAfter: examined.Add(day)}}
		}, Warning, "certificates", "has another key", "kvctl cluster revoke 0123456789ab"},
		{"an expiring CA", 3, func(e *examination) {
			e.builtinCA(1, 2).Members[0].facts.CAExpiry = examined.Add(80 * day)
		}, Warning, "certificates", "the built-in CA is valid only until", "kvctl cluster rotate"},
		{"a replaced certificate in use", 3, func(e *examination) {
			e.builtinCA(1, 2).Members[2].facts.Uses = []health.Use{{User: "app", Address: "10.0.0.9", NotAfter: examined.Add(3 * day)}}
		}, Problem, "certificates", "user app presents from 10.0.0.9 expires in 3 days", "restart the application"},
		{"an older member's clients", 3, func(e *examination) {
			e.builtinCA(1, 2).Members[2].facts.ReportsUses = false
		}, Note, "certificates", "that clients present to m3", "upgrade"},
		{"a single member with the built-in CA", 1, func(e *examination) { e.builtinCA(1) }, Warning, "quorum", "only one voter", "kvctl cluster invite"},
		{"expired with the built-in CA", 3, func(e *examination) { e.builtinCA(1, 2).Members[2].PeerCertificate.NotAfter = examined }, Problem, "certificates", "m3's peer certificate has expired", "echo TOKEN | kvd cluster join -"},
		{"down with the built-in CA", 3, func(e *examination) { e.builtinCA(1, 2).down(2, errors.New("x")) }, Problem, "members", "m3 at", "echo TOKEN | kvd cluster join -"},
		{"unstarted with the built-in CA", 3, func(e *examination) { e.builtinCA(1, 2).down(2, errors.New("x")); e.Members[2].Name = "" }, Warning, "members", "never started", "kvd cluster join"},
		{"unstarted and needed", 2, func(e *examination) { e.down(1, errors.New("x")); e.Members[1].Name = "" }, Warning, "members", "never started", "kvd cluster recover"},
	} {
		e := healthyExamination(c.size)
		c.make(e)
		var seen bool
		for _, f := range e.diagnose() {
			seen = seen || f.Severity == c.severity && f.Check == c.check && strings.Contains(f.Found, c.found) && strings.Contains(plain(f.Remedy), c.remedy)
			if f.Severity != OK && len(f.Remedy) == 0 {
				t.Errorf("%s: no remedy for: %s", c.fault, f.Found)
			}
			if e.HasBuiltinCA() && byHand.MatchString(plain(f.Remedy)) || !e.canChange() && needsMajority.MatchString(plain(f.Remedy)) {
				t.Errorf("%s: this would be refused: %s", c.fault, plain(f.Remedy))
			}
		}
		if !seen {
			t.Errorf("%s: no %s of %q with %q and %q in %v", c.fault, c.severity, c.check, c.found, c.remedy, e.diagnose())
		}
	}
}

func TestChecksTolerateMissingResponses(t *testing.T) {
	e := healthyExamination(3)
	for i := range e.Members {
		e.down(i, errors.New("connection refused"))
		e.Members[i].Member = &pb.Member{ID: uint64(i)}
	}
	e.Auth, e.AuthErr, e.AlarmsErr = nil, errors.New("no"), errors.New("no")
	if d := e.diagnose(); len(slices.DeleteFunc(slices.Clone(d), func(f Finding) bool { return f.Severity != Problem })) < 2 {
		t.Errorf("a dead cluster: %v", d)
	}
}

func TestFreePagesOfKvdDoNotCountAgainstItsQuota(t *testing.T) {
	e := healthyExamination(3)
	s := e.Members[0].Status
	s.DbSize, s.DbSizeInUse = 2<<30-1, 3<<29
	if found := findingsOf(e.checkSpace); found[0].Severity != Problem {
		t.Errorf("etcd's: %v", found)
	}
	e.Members[0].facts.Version = "2.0.0"
	if found := findingsOf(e.checkSpace); len(found) != 1 || found[0].Severity != OK {
		t.Errorf("kvd's: %v", found)
	}
}

func TestMembersThatLagUnderWritesHaveNotDiverged(t *testing.T) {
	e := healthyExamination(3)
	// The 20 entries after 899 can account for 20 revisions.
	e.Members[1].position = position{revision: 520, from: 905, to: 919}
	e.Members[2].position = position{revision: 100, from: 499, to: 499}
	if a, b, found := e.diverged(); found {
		t.Errorf("%s and %s", a.Label(), b.Label())
	}
	e.Members[1].position.revision++
	if got := e.Health(); got != "DATA DIFFERS between m2 and m1" {
		t.Error(got)
	}
}

func TestAnEmptyMemberOfARestoredClusterHasNotDiverged(t *testing.T) {
	e := healthyExamination(3)
	restored := position{revision: 1_000_000_087, from: 110, to: 110}
	e.Members[0].position, e.Members[1].position = restored, restored
	e.Members[2].position = position{revision: 1}
	if a, b, found := e.diverged(); found {
		t.Errorf("%s and %s", a.Label(), b.Label())
	}
}

func TestRenewedShortLivedCertificatesAreNotReported(t *testing.T) {
	e := healthyExamination(3).builtinCA(1, 2)
	e.Members[0].PeerCertificate = Validity{NotBefore: examined.Add(-2 * day), NotAfter: examined.Add(day)}
	if found := findingsOf(e.checkCertificates); len(found) != 1 || found[0].Severity != OK {
		t.Error(found)
	}
}

func TestCommandsOfARemedyCanBeCopied(t *testing.T) {
	e := healthyExamination(3)
	e.Alarms = []*pb.AlarmMember{{MemberID: 2, Alarm: pb.AlarmType_NOSPACE}}
	text := findingsOf(e.checkAlarms)[0].Remedy.Render(remedy.Shell{}, "`")
	if got, want := regexp.MustCompile("`.*?`").FindAllString(text, -1), []string{"`kvctl compaction 500`", "`kvctl defrag`", "`kvctl alarm disarm`"}; !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}

func findingsOf(check func(*report)) []Finding {
	var r report
	check(&r)
	return r.finish()
}

func plain(r remedy.Remedy) string { return r.Render(remedy.Shell{}, "") }

// statusError returns a problem as kvd 1.15.0 reports it.
func statusError(code health.Code, text string) string { return "kvd: " + string(code) + ": " + text }

func factsIn(t *testing.T, page string) *facts {
	t.Helper()
	return &facts{Facts: *testkit.Value(readMetrics(strings.NewReader(page)))(t).Facts}
}

func TestOldEtcdBesideNewerMembersIsAWarningWithAuthentication(t *testing.T) {
	for _, c := range []struct {
		name     string
		versions [3]string
		auth     *pb.AuthStatusResponse
		authErr  error
		want     bool
	}{
		{"3.5", [3]string{"3.7.5", "3.5.16", "3.5.30"}, &pb.AuthStatusResponse{Enabled: true}, nil, true},
		{"no credentials", [3]string{"3.7.5", "3.6.10", "3.7.5"}, nil, rpctypes.ErrUserEmpty, true},
		{"authentication disabled", [3]string{"3.7.5", "3.5.16", "3.5.16"}, &pb.AuthStatusResponse{}, nil, false},
		{"fixed versions", [3]string{"3.7.5", "3.6.11", "3.6.11"}, &pb.AuthStatusResponse{Enabled: true}, nil, false},
		{"all members are old", [3]string{"3.5.16", "3.5.16", "3.5.16"}, &pb.AuthStatusResponse{Enabled: true}, nil, false},
	} {
		e := healthyExamination(3)
		e.Auth, e.AuthErr = c.auth, c.authErr
		for i, version := range c.versions {
			e.Members[i].Status.Version = version
		}
		found := slices.DeleteFunc(e.diagnose(), func(f Finding) bool {
			return f.Severity != Warning || !strings.Contains(f.Found, "diverge")
		})
		switch {
		case !c.want && len(found) == 0:
		case c.want && len(found) == 1 && strings.Contains(found[0].Found, "m2 runs etcd "+c.versions[1]) && strings.Contains(plain(found[0].Remedy), "3.5.30, 3.6.11"):
		default:
			t.Errorf("%s: %v", c.name, found)
		}
	}
}

func TestAHeldClusterVersionIsNoted(t *testing.T) {
	for _, c := range []struct {
		version string
		kvd     int // how many members run kvd, starting with the first
		want    bool
	}{{"3.5", 3, true}, {"3.6", 3, true}, {"3.5", 2, false}, {"3.7", 3, false}} {
		e := healthyExamination(3)
		for i, m := range e.Members {
			m.facts.ClusterVersion = factsIn(t, `etcd_cluster_version{cluster_version="`+c.version+`"} 1`+"\n").ClusterVersion
			if i < c.kvd {
				m.facts.Version = "2.0.0"
			}
		}
		noted := slices.ContainsFunc(e.diagnose(), func(f Finding) bool {
			return f.Severity == Note && strings.Contains(f.Found, "held at "+c.version) && strings.Contains(plain(f.Remedy), "raise-version")
		})
		if noted != c.want {
			t.Errorf("%+v: noted: %t", c, noted)
		}
	}
}

func TestAMemberWithoutMetricsIsNotMistakenForEtcd(t *testing.T) {
	e := healthyExamination(3)
	for _, m := range e.Members {
		m.facts.Version = "2.0.0"
	}
	e.Members[1].facts = nil
	var found string
	for _, f := range e.diagnose() {
		found += f.Found + "\n"
	}
	if strings.Contains(found, "mix of etcd and kvd") || !strings.Contains(found, "not all members reported whether they run etcd or kvd") {
		t.Errorf("doctor finds:\n%s", found)
	}
}

func TestAMemberThatHasNeverJoinedIsNotAskedForItsHash(t *testing.T) {
	e := healthyExamination(2)
	e.Members[1].ClientURLs = nil
	c := &Client{Timeout: time.Minute, Dial: func(...string) (*clientv3.Client, error) { return nil, errors.New("refused") }}
	if hashes := hashMembers(t.Context(), c, e.Cluster); len(hashes) != 1 || hashes[1].err == nil {
		t.Errorf("got %v", hashes)
	}
}

func TestAHostNameIsNoCertificateError(t *testing.T) {
	if err := (&net.DNSError{Name: "certificates.example.com", Err: "no such host"}); isCertificateError(err) {
		t.Errorf("%q counts as a certificate error", err)
	}
}

func TestAMemberThatIsTooOldForARollingUpgradeIsNamed(t *testing.T) {
	for versions, want := range map[[3]string]string{
		{"1.15.0", "2.0.0-dev", "1.15.1"}: "",
		{"custom", "2.0.0", ""}:           "",
		{"1.15.0", "1.14.0", "1.15.1"}:    "warning m2 runs kvd 1.14.0",
		{"2.0.0-dev", "1.15.0", "1.9.0"}:  "problem m3 runs kvd 1.9.0",
	} {
		e := healthyExamination(3)
		for i, version := range versions {
			e.Members[i].facts.Version = version
		}
		r := &report{}
		e.checkSupportedVersions(r)
		got := ""
		for _, f := range r.findings {
			member, _, _ := strings.Cut(f.Found, ",")
			got += fmt.Sprint(f.Severity, " ", member)
		}
		if got != want {
			t.Errorf("%v: got %q, want %q", versions, got, want)
		}
	}
}
