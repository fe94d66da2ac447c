package doctor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/base/clock"
	"kvd/internal/health"
	"kvd/internal/testkit"
)

// report makes member i report symptoms, with their kinds as their texts.
func (e *examination) report(i int, kinds ...health.Code) {
	for _, kind := range kinds {
		s := e.Members[i].Status
		s.Errors = append(s.Errors, statusError(kind, string(kind)))
	}
}

// loseLeader makes the members with these indexes see no leader.
func (e *examination) loseLeader(members ...int) {
	for _, i := range members {
		e.Members[i].Status.Leader, e.Members[i].Status.Errors = 0, []string{"etcdserver: no leader"}
		e.reads[uint64(i+1)] = readTime{err: context.DeadlineExceeded}
	}
}

// hangBefore makes m3 report a hung WAL, no connection to m5, and a member list that ends before
// index end.
func (e *examination) hangBefore(end int) {
	e.report(2, health.WALHung)
	m := e.Members[2]
	result := endpointResult{endpoint: m.Endpoint, status: m.Status, position: m.position, facts: m.facts}
	for _, known := range e.Members[:end] {
		result.members = append(result.members, known.Member)
	}
	delete(result.facts.Peers, 5)
	m.choose([]endpointResult{result})
}

func (e *examination) timeOutLog() {
	e.AlarmsErr, e.Auth, e.AuthErr = context.DeadlineExceeded, nil, context.DeadlineExceeded
}

func TestQuorumCheckReportsDisconnectedVoters(t *testing.T) {
	for name, c := range map[string]struct {
		size      int
		apart     [][2]uint64
		want      string
		tolerated int
	}{
		"one link of three":  {3, [][2]uint64{{2, 3}}, "not all can reach each other; one more failure can lose quorum", 0},
		"one member of five": {5, [][2]uint64{{5, 1}, {5, 2}, {5, 3}, {5, 4}}, "not all can reach each other; the cluster tolerates 1 failure", 1},
		"all links":          {3, [][2]uint64{{1, 2}, {1, 3}, {2, 3}}, "none is connected to a quorum", 0},
	} {
		e := healthyExamination(c.size)
		for _, pair := range c.apart {
			delete(e.Members[pair[0]-1].facts.Peers, pair[1])
		}
		if found := findingsOf(e.checkQuorum); len(found) != 1 || found[0].Severity == OK || !strings.HasSuffix(found[0].Found, c.want) {
			t.Errorf("%s: the findings are %v", name, found)
		}
		if got := e.FailuresTolerated(); got != c.tolerated {
			t.Errorf("%s: %d failures are tolerated, want %d", name, got, c.tolerated)
		}
	}
	e := healthyExamination(3)
	e.loseLeader(0, 1, 2) // before the members notice that their connections are silent
	if found := findingsOf(e.checkQuorum); len(found) > 0 {
		t.Errorf("without a leader, the findings are %v", found)
	}
}

func TestSlowLeaderIsAdvisedToMoveOnlyToAVoterThatReachesAll(t *testing.T) {
	for size, want := range map[int]string{3: "", 5: " 5 to transfer leadership to m5, which reaches all other members"} {
		e := healthyExamination(size)
		e.report(0, health.WALOutlier)
		delete(e.Members[1].facts.Peers, 3)
		if size == 5 {
			e.report(3, health.WALSlow)
		}
		if _, got, _ := strings.Cut(plain(e.diagnose()[0].Remedy), "move-leader"); got != want {
			t.Errorf("with %d members, the advice is %q, want %q", size, got, want)
		}
	}
}

func TestSlowLeaderIsNotAdvisedToMoveToATieBreaker(t *testing.T) {
	for _, ordinary := range []int{1, 2} {
		e := healthyExamination(3).builtinCA(1)
		m := e.Members[ordinary]
		m.facts.Priority = factsIn(t, "kvd_leader_priority 1\n").Priority
		e.report(0, health.WALOutlier)
		testkit.Contains(t, plain(e.diagnose()[0].Remedy), "leadership to "+m.Label())
	}
}

func TestRemedyForAStoppedMemberGivesEachCommandOnce(t *testing.T) {
	e := healthyExamination(3).builtinCA(1)
	e.down(2, errors.New("connection refused"))
	if remedy := plain(e.remedyForDown(e.Members[2])); strings.Count(remedy, "kvd cluster join") != 1 {
		t.Error(remedy)
	}
}

func TestDNSIsNamedWhenNoMemberReportsIt(t *testing.T) {
	e := healthyExamination(3)
	delete(e.Members[1].facts.Peers, 3)
	if found := findingsOf(e.checkNetwork); strings.Contains(plain(found[0].Remedy), "DNS") {
		t.Errorf("for IP addresses, the remedy is %q", plain(found[0].Remedy))
	}
	e.Members[2].PeerURLs = []string{"https://m3.example:2380"}
	testkit.Contains(t, plain(findingsOf(e.checkNetwork)[0].Remedy), "DNS")

	e.down(2, &net.OpError{Op: "dial", Err: &net.DNSError{Name: "m3.example", Err: "i/o timeout"}})
	for _, obscured := range []bool{false, true} {
		e.Members[2].obscured = obscured
		found := findingsOf(e.checkMembers)[0]
		testkit.Contains(t, found.Found, "the DNS lookup of m3.example failed")
		testkit.Contains(t, plain(found.Remedy), "getent hosts")
	}
}

// Kubernetes removes the name of a pod that is down.
func TestMembersThatAreDownComeBeforeTheirUnresolvedNames(t *testing.T) {
	for unresolved, first := range map[string]string{"m2.test, m3.test": "members", "m1.test, m2.test": "dns"} {
		e := healthyExamination(3)
		for _, m := range e.Members {
			m.PeerURLs = []string{"https://" + m.Name + ".test:2380"}
		}
		e.loseLeader(0)
		e.timeOutLog()
		e.down(1, errors.New("connection refused"))
		e.down(2, errors.New("connection refused"))
		failed := statusError(health.PeerUnresolved, "DNS lookups fail for "+unresolved+", so new peer connections fail")
		e.Members[0].Status.Errors = append(e.Members[0].Status.Errors, failed)
		found := outline(e.diagnose())
		if !strings.HasPrefix(found, "problem "+first) || strings.Count(found, "dns") != 1 {
			t.Errorf("%s: the findings are %s", unresolved, found)
		}
	}
}

// outline lists the findings that did not pass as "severity check", with the number of folded
// consequences.
func outline(findings []Finding) string {
	var lines []string
	for i, f := range findings {
		if f.Severity == OK || f.CausedBy != "" {
			continue
		}
		line := fmt.Sprint(f.Severity, " ", f.Check)
		if n := slices.IndexFunc(findings[i+1:], func(g Finding) bool { return g.CausedBy != f.Check }); n > 0 {
			line += fmt.Sprintf("+%d", n)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, ", ")
}

func TestStatusCountsWritersAndDoctorListsRootCausesFirst(t *testing.T) {
	refused := errors.New("connection refused")
	for name, c := range map[string]struct {
		size      int
		fault     func(e *examination)
		health    string
		tolerated int
		findings  string
	}{
		"a hung follower": {3, func(e *examination) {
			e.report(2, health.WALHung, health.ApplyStalled, health.ResignedHungDisk)
			e.Members[0].Status.RaftIndex, e.Members[0].Status.RaftAppliedIndex, e.Members[1].Status.RaftAppliedIndex = 9000, 9000, 9000
		}, "DEGRADED: 2 of 3 voters can write; one more failure loses quorum; m3: wal-hung", 0, "problem disks+4"},
		"frequent elections": {
			3, func(e *examination) { e.report(0, health.FrequentElections); e.report(1, health.FrequentElections) },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning leader",
		},
		"all disks nearly full": {3, func(e *examination) {
			for i := range 3 {
				e.report(i, health.DiskSpaceLow)
			}
		}, "DEGRADED: 3 of 3 voters are up; the cluster tolerates 1 failure; m1: disk-space-low", 1, "problem disks, problem disks, problem disks"},
		"a voter is being replaced": {
			2, func(e *examination) { e.report(0, health.VoterMissing); e.report(1, health.VoterMissing) },
			"DEGRADED: 2 of 2 voters are up; any failure loses quorum; m1: voter-missing", 0, "problem quorum",
		},
		"two voters are left of three": {
			2, func(e *examination) { e.report(1, health.RestartBlocked) },
			"DEGRADED: 2 of 2 voters are up; any failure loses quorum; m2: restart-blocked", 0, "warning quorum, warning restarts",
		},
		"new connections fail": {
			3, func(e *examination) { e.report(1, health.PeerDialsFail) },
			"DEGRADED: 3 of 3 voters are up; the cluster tolerates 1 failure; m2: peer-dials-fail", 1, "problem network",
		},
		"snapshots keep failing": {
			3, func(e *examination) { e.report(0, health.SnapshotsFail); e.report(1, health.NotReceiving) },
			"DEGRADED: 2 of 3 voters can write; one more failure loses quorum; m2: not-receiving", 0, "problem replication+1, warning replication",
		},
		"a connected voter has no leader": {
			3, func(e *examination) { e.Members[1].Status.Leader = 0 },
			"DEGRADED: 3 of 3 voters are up, but m2 has no leader", 1, "warning leader",
		},
		"an alarm that the user may not list": {3, func(e *examination) {
			e.AlarmsErr = rpctypes.ErrPermissionDenied
			e.Members[0].Status.Errors = []string{"memberID:1 alarm:NOSPACE"}
		}, "WRITES REFUSED by an alarm: 3 of 3 voters are up", 1, "warning alarms"},
		"DNS stays down, and the connections live": {
			3, func(e *examination) { e.report(0, health.PeerUnresolved, health.PeerDialsFail) },
			"DEGRADED: 3 of 3 voters are up; the cluster tolerates 1 failure; m1: peer-dials-fail", 1, "warning dns+1",
		},
		"one DNS lookup has failed, and the connections live": {
			3, func(e *examination) { e.report(0, health.PeerUnresolved); e.report(1, health.PeerUnresolved) },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning dns",
		},
		"DNS is down, and the connections are lost": {3, func(e *examination) {
			e.loseLeader(0, 1, 2)
			e.timeOutLog()
			for i, m := range e.Members {
				e.report(i, health.PeerUnresolved)
				clear(m.facts.Peers)
			}
		}, "NO LEADER: 3 of 3 voters are up", 0, "problem dns+12"},
		"few inodes": {
			3, func(e *examination) { e.report(1, health.InodesLow) },
			"DEGRADED: 3 of 3 voters are up; the cluster tolerates 1 failure; m2: inodes-low", 1, "problem disks",
		},
		"one hung of five": {
			5, func(e *examination) { e.report(2, health.DatabaseHung) },
			"DEGRADED: 4 of 5 voters can write; the cluster tolerates 1 failure; m3: database-hung", 1, "problem disks",
		},
		"a hung database that quorum depends on": {
			3, func(e *examination) { e.report(1, health.DatabaseHung); e.down(2, refused) },
			"DEGRADED: writes still succeed, but the cluster is about to lose quorum; m2: database-hung", 0, "problem disks+1, problem members",
		},
		"a hung single member": {
			1, func(e *examination) { e.report(0, health.WALHung); e.timeOutLog() },
			"NO QUORUM: 0 of 1 voter can write, but quorum requires 1; m1: wal-hung", 0, "problem disks+4",
		},
		"a hung learner": {
			4, func(e *examination) { e.report(3, health.WALHung); e.Members[3].IsLearner = true },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "problem disks, note members",
		},
		"one slow disk": {
			3, func(e *examination) { e.report(1, health.WALOutlier); e.reads[2] = readTime{took: time.Second} },
			"DEGRADED: 3 of 3 voters are up; the cluster tolerates 1 failure; m2: wal-outlier", 1, "problem disks+1",
		},
		"all disks slow": {3, func(e *examination) {
			for i := range 3 {
				e.report(i, health.WALSlow, health.DatabaseSlow)
			}
		}, "healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning disks+1, warning disks+1, warning disks+1"},
		"a stalled commit": {
			3, func(e *examination) { e.report(0, health.CommitStalled); e.timeOutLog() },
			"WRITES FAIL: m1: commit-stalled", 0, "problem replication+4",
		},
		"a resignation": {
			3, func(e *examination) { e.report(1, health.ResignedCommitStalled) },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning replication",
		},
		"watchers lag": {
			3, func(e *examination) { e.report(1, health.WatchersLag) },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning watches",
		},
		"missing hashes": {
			3, func(e *examination) { e.report(1, health.HashesMissing) },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning data",
		},
		"a starved CPU": {
			3, func(e *examination) { e.report(1, health.CPUStarved) },
			"healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning cpu",
		},
		"all CPUs starved": {3, func(e *examination) {
			for i := range 3 {
				e.report(i, health.CPUStarved)
			}
		}, "healthy: 3 of 3 voters are up; the cluster tolerates 1 failure", 1, "warning cpu"},
		"a member joins while a disk hangs": {
			5, func(e *examination) { e.hangBefore(4) },
			"DEGRADED: 4 of 5 voters can write; the cluster tolerates 1 failure; m3: wal-hung", 1, "problem disks",
		},
		"a hung member loses a peer that it knows": {
			5, func(e *examination) { e.hangBefore(5) },
			"DEGRADED: m3 and m5 cannot reach each other; 4 of 5 voters can write; the cluster tolerates 1 failure", 1, "problem disks, problem network",
		},
		"a follower without entries": {
			3, func(e *examination) { e.Members[1].stall = health.Problem{Code: health.NotReceiving, Text: "stuck"} },
			"DEGRADED: 2 of 3 voters can write; one more failure loses quorum; m2: stuck", 0, "problem replication+1",
		},
		"no response through the log": {
			3, (*examination).timeOutLog,
			"WRITES FAIL: a request through the Raft log got no response", 1, "problem writes+2",
		},
		"a member is down": {
			3, func(e *examination) { e.down(2, refused); e.Members[0].facts.clockAhead = day },
			"DEGRADED: 2 of 3 voters are up; one more failure loses quorum", 0, "problem members+1, warning clocks",
		},
		"an expired certificate": {
			3, func(e *examination) { e.down(2, refused); e.Members[2].ClientCertificate.NotAfter = examined },
			"DEGRADED: 2 of 3 voters are up; one more failure loses quorum", 0, "problem certificates+2",
		},
		"quorum is lost": {
			3, func(e *examination) { e.down(1, refused); e.down(2, refused); e.loseLeader(0); e.timeOutLog() },
			"NO QUORUM: 1 of 3 voters is up, but quorum requires 2", 0, "problem members+6, problem quorum, problem members",
		},
		"a warning does not hide a problem": {
			3, func(e *examination) { e.down(2, refused); e.Members[2].Name = "" },
			"DEGRADED: 2 of 3 voters are up; one more failure loses quorum", 0, "warning members, problem quorum",
		},
		"a partition": {3, func(e *examination) {
			clear(e.Members[2].facts.Peers)
			e.loseLeader(2)
			e.Members[2].stall = health.Problem{Code: health.NotReceiving}
		}, "DEGRADED: m1 and m3 cannot reach each other; 2 of 3 voters can write; one more failure loses quorum", 0, "problem network+7"},
		"NOSPACE": {3, func(e *examination) {
			for _, m := range e.Members {
				m.Status.DbSize, m.Status.DbSizeInUse = 2<<30, 2<<30
				e.Alarms = append(e.Alarms, &pb.AlarmMember{MemberID: m.GetID(), Alarm: pb.AlarmType_NOSPACE})
			}
		}, "WRITES REFUSED by an alarm: 3 of 3 voters are up", 1, "problem alarms+5"},
	} {
		t.Run(name, func(t *testing.T) {
			e := healthyExamination(c.size)
			c.fault(e)
			if got := e.Health(); got != c.health || e.FailuresTolerated() != c.tolerated {
				t.Errorf("%q with %d failures tolerated, want %q with %d", got, e.FailuresTolerated(), c.health, c.tolerated)
			}
			if got := outline(e.diagnose()); got != c.findings {
				t.Errorf("%q, want %q: %v", got, c.findings, e.diagnose())
			}
		})
	}
}

func TestOnlyAMemberThatStaysBehindIsStalled(t *testing.T) {
	slow := statusError(health.WALSlow, "")
	at := func(commit, applied uint64, errs ...string) *pb.StatusResponse {
		return &pb.StatusResponse{RaftIndex: commit, RaftAppliedIndex: applied, Errors: errs}
	}
	for name, c := range map[string]struct {
		before, after *pb.StatusResponse // the follower's status in the first second, and from then on
		leaderless    bool
		stall         health.Code
		took          time.Duration
	}{
		"it is current":         {before: at(899, 899)},
		"it catches up":         {before: at(10, 10), after: at(11, 11), took: time.Second},
		"it receives nothing":   {before: at(10, 10), after: at(10, 10), stall: health.NotReceiving, took: stallTimeout},
		"it applies nothing":    {before: at(10, 10), after: at(899, 10), stall: health.NotApplying, took: stallTimeout},
		"it reports a slow WAL": {before: at(899, 10), after: at(899, 10, slow), took: time.Second},
		"it stops responding":   {before: at(10, 10), took: time.Second},
		"there is no leader":    {before: at(10, 10), after: at(10, 10), leaderless: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			e, began := healthyExamination(3), time.Now()
			if c.leaderless {
				e.loseLeader(0, 1)
			}
			got := e.watchProgress(t.Context(), func(m *Member) *pb.StatusResponse {
				switch {
				case m.GetID() != 3:
					return m.Status
				case time.Since(began) < time.Second:
					return c.before
				}
				return c.after
			})
			if got[3].stall.Code != c.stall || time.Since(began) != c.took {
				t.Errorf("%s: %q after %s, want %q after %s", name, got[3].stall.Code, time.Since(began), c.stall, c.took)
			}
		})
	}
}

func TestARequestThatHangsIsAlsoSentToTheLeader(t *testing.T) {
	type server struct {
		delay time.Duration
		err   error
	}
	for name, c := range map[string]struct {
		source, leader *server
		want           error
		took           time.Duration
	}{
		"the source responds":    {&server{}, &server{delay: time.Hour}, nil, 0},
		"the source hangs":       {&server{delay: time.Hour}, &server{}, nil, hedgeDelay},
		"the leader rejects it":  {&server{delay: time.Second}, &server{err: rpctypes.ErrUserEmpty}, nil, time.Second},
		"no leader is available": {&server{time.Second, rpctypes.ErrTimeout}, nil, rpctypes.ErrTimeout, time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			_, err := hedged(t.Context(), c.source, c.leader, func(s *server, ctx context.Context) (struct{}, error) {
				return struct{}{}, errors.Join(clock.Sleep(ctx, s.delay), s.err)
			})
			if !errors.Is(err, c.want) || time.Since(began) != c.took {
				t.Errorf("%s: %v after %s, want %v after %s", name, err, time.Since(began), c.want, c.took)
			}
		})
	}
}

func TestADatabaseThatHangsDuringTheHashIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, hung, began := healthyExamination(3), healthyExamination(3), time.Now()
		hung.report(2, health.DatabaseHung)
		e.hashes[3] = hashUnlessBlocked(t.Context(), func(context.Context) (*pb.StatusResponse, error) {
			if time.Since(began) < 10*time.Second {
				return e.Members[2].Status, nil
			}
			return hung.Members[2].Status, nil
		}, func(ctx context.Context) memberHash { return memberHash{err: clock.Sleep(ctx, time.Hour)} })
		e.Cluster = e.withBlocked(e.hashes)
		if got := outline(e.diagnose()); got != "problem disks+2" || time.Since(began) != 10*time.Second {
			t.Errorf("%q after %s", got, time.Since(began))
		}
	})
}

func TestMembersUnreachableFromTheClientAreNotAQuorumLoss(t *testing.T) {
	e := healthyExamination(3)
	for _, i := range []int{0, 2} {
		e.down(i, context.DeadlineExceeded)
		e.Members[i].Endpoint = "https://m:2379"
	}
	e.Members[1].Endpoint = "http://127.0.0.1:2379"
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "UNKNOWN: the cluster has quorum") || !strings.Contains(got, "--cacert, --cert and --key") {
		t.Error(got)
	}
	for _, f := range e.diagnose() {
		if text := fmt.Sprint(f); strings.Contains(text, "writes fail") || strings.Contains(text, "recover") || strings.Contains(text, "no leader") {
			t.Error(text)
		}
	}
	e.timeOutLog()
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "UNKNOWN: requests fail here, but the cluster may have quorum") || !strings.Contains(got, "(m1, m3)") {
		t.Error(got)
	}
	if text := fmt.Sprint(e.diagnose()); strings.Contains(text, "all writes fail") || strings.Contains(text, "recover") || strings.Contains(text, "no leader") {
		t.Error(text)
	}
	clear(e.Members[1].facts.Peers)
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "NO QUORUM") || !strings.Contains(got, "whether only this host is partitioned") {
		t.Error(got)
	}
	e.AlarmsErr = nil // The request has succeeded, so the missing connections are out of date.
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "UNKNOWN: the cluster has quorum") || strings.Contains(got, "down") {
		t.Error(got)
	}
}

func TestAMissingLoginIsNotBlamedOnTheNetwork(t *testing.T) {
	e := healthyExamination(3)
	e.down(0, rpctypes.ErrUserEmpty)
	e.down(2, rpctypes.ErrUserEmpty)
	e.markObscured()
	for _, text := range []string{e.Health(), fmt.Sprint(e.diagnose())} {
		if !strings.Contains(text, "pass --user root") || strings.Contains(text, "firewall") {
			t.Error(text)
		}
	}
}

func TestAFollowerThatOnlyItsPeersReachIsNotDown(t *testing.T) {
	e := healthyExamination(3)
	follower := e.Members[2]
	e.down(2, errors.New("dial tcp: i/o timeout"))
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "DEGRADED: 2 of 3 voters responded; the other members are connected to m3") || follower.Role() != "unknown" {
		t.Error(got, follower.Role())
	}
	text := fmt.Sprint(e.diagnose())
	if !strings.Contains(text, "m3 is connected to the cluster") || strings.Contains(text, "loses quorum") || strings.Contains(text, "--cacert") || strings.Contains(text, "data is lost") {
		t.Error(text)
	}
	for _, m := range e.up() {
		m.facts.Peers[follower.GetID()] = false
	}
	e.markObscured()
	if got := e.Health(); got != "DEGRADED: 2 of 3 voters are up; one more failure loses quorum" || follower.Role() != "down" {
		t.Error(got, follower.Role())
	}
}

func TestAMemberWithoutConnectionsIsDownEvenIfTheLeaderCannotBeQueried(t *testing.T) {
	e := healthyExamination(3)
	e.down(0, context.DeadlineExceeded)
	e.down(2, errors.New("connection refused"))
	e.Members[1].facts.Peers[3] = false
	e.markObscured()
	if leader, follower := e.Members[0].Role(), e.Members[2].Role(); leader != "unknown" || follower != "down" {
		t.Errorf("the leader is %s and the follower %s", leader, follower)
	}
	if got := e.Health(); !strings.Contains(got, "; m3 is down; ") {
		t.Error(got)
	}
}

func TestLeaderUnreachableFromTheClientIsNotReportedAsMissing(t *testing.T) {
	e := healthyExamination(3)
	e.down(0, context.DeadlineExceeded)
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "UNKNOWN: the cluster has quorum, but only 2 of 3 voters can be queried from here, and the leader m1 is not among them; a starting member is silent until it has caught up; otherwise, check that the client URLs") {
		t.Error(got)
	}
	for _, f := range e.diagnose() {
		if text := fmt.Sprint(f); strings.Contains(text, "no leader") || strings.Contains(text, "loses quorum") {
			t.Error(text)
		}
	}
	e.timeOutLog() // This host is cut off from the leader, which another member still follows.
	e.Members[2].Status.Leader = 0
	e.markObscured()
	if got, text := e.Health(), fmt.Sprint(e.diagnose()); !strings.HasPrefix(got, "UNKNOWN: requests fail here") || strings.Contains(text, "cluster has no leader") {
		t.Error(got, text)
	}
	e.Members[1].Status.Leader = 0
	e.markObscured()
	if got := e.Health(); !strings.HasPrefix(got, "NO LEADER") {
		t.Error(got)
	}
}
