package doctor

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/limit/usage"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// send makes member i send a report, as kvd does.
func (e *examination) send(t *testing.T, i int, r health.Report) {
	t.Helper()
	e.Members[i].Status.ProtoReflect().SetUnknown(testkit.Value(r.Encode())(t))
}

// eachProblemInEachSituation returns a diagnosis for each problem of a table, at each member, alone and beside other faults.
func eachProblemInEachSituation(t *testing.T, table func(health.Args) health.Rows, visit func(name string, e *examination)) {
	t.Helper()
	args := health.Args{"hosts": "10.0.0.3"}
	for situation, arrange := range map[string]func(*examination){
		"alone":           func(*examination) {},
		"m3 is down":      func(e *examination) { e.down(2, context.DeadlineExceeded) },
		"m3 is cut off":   func(e *examination) { clear(e.Members[2].facts.Peers) },
		"writes time out": (*examination).timeOutLog,
		"m2 is a learner": func(e *examination) { e.Members[1].IsLearner = true },
	} {
		for _, row := range table(args) {
			for i := range 2 {
				e := healthyExamination(3)
				e.table = table
				r := health.Report{Problems: health.Problems{{Code: row.Code, Args: args, Text: row.Text}}}
				if row.Origin == health.FromNotice {
					state := map[bool]health.State{true: health.Blocked, false: health.Waiting}[row.Code == health.HealingBlocked]
					r = health.Report{Notices: []health.Notice{{Mechanism: health.Autopilot, State: state, Text: row.Text}}}
				}
				e.send(t, i, r)
				arrange(e)
				visit(fmt.Sprint(row.Code, " at m", i+1, ", ", situation), e)
			}
		}
	}
}

func TestNoDiagnosisDependsOnTheWordingOfTheTable(t *testing.T) {
	diagnose := func(table func(health.Args) health.Rows) map[string]string {
		all := map[string]string{}
		eachProblemInEachSituation(t, table, func(name string, e *examination) {
			verdict, _ := e.Judge()
			all[name] = fmt.Sprint(verdict, e.HasQuorum(), e.FailuresTolerated())
			for _, f := range e.diagnose() {
				all[name] += fmt.Sprint("; ", f.Severity, " ", f.Check, " <", f.CausedBy)
			}
		})
		return all
	}
	want := diagnose(health.Table)
	for _, nonsense := range []string{"", "healthy: kvd: alarm; 10.0.0.1, memberID"} {
		for name, got := range diagnose(func(args health.Args) health.Rows {
			rows := health.Table(args)
			for i := range rows {
				rows[i].Text, rows[i].Meaning, rows[i].Remedy = nonsense, nonsense, remedy.New(nonsense)
			}
			return rows
		}) {
			if got != want[name] {
				t.Errorf("%s, with the text %q:\ngot  %s\nwant %s", name, nonsense, got, want[name])
			}
		}
	}
}

func TestNoRemedyNamesSystemdsCommandsInAContainer(t *testing.T) {
	onHost := regexp.MustCompile("systemctl|journalctl -u kvd|sudo |--unit|`")
	eachProblemInEachSituation(t, health.Table, func(name string, e *examination) {
		for _, f := range e.diagnose() {
			if text := f.Remedy.Render(remedy.Shell{Supervisor: remedy.Kubectl}, ""); onHost.MatchString(text) {
				t.Errorf("%s: %s", name, text)
			}
		}
	})
}

func TestAProblemOfALaterVersionIsShown(t *testing.T) {
	e := healthyExamination(3)
	e.send(t, 1, health.Report{Problems: health.Problems{{Code: "new-code", Text: "the news"}}})
	if f := e.diagnose()[0]; f.Severity != Warning || f.Found != "m2: the news" || !strings.Contains(plain(f.Remedy), "new-code") {
		t.Error(f)
	}
}

func TestAFullEtcdIsNotCalledEmpty(t *testing.T) {
	for page, want := range map[string]string{
		"etcd_server_quota_backend_bytes 1.16e+08\n": "warning m1's database uses 105 MB of its 116 MB quota",
		"": "note m1's database uses 105 MB, but its quota is unknown",
	} {
		e := healthyExamination(1)
		e.Members[0].Status.DbSizeQuota = 0 // as in etcd 3.5
		e.Members[0].facts.Quota = factsIn(t, page).Quota
		if found := findingsOf(e.checkSpace); len(found) != 1 || fmt.Sprint(found[0].Severity, " ", found[0].Found) != want {
			t.Error(found)
		}
	}
}

func TestARoleAtItsLimitIsNamed(t *testing.T) {
	e := healthyExamination(3)
	limit := usage.Limit{Kind: usage.Keys, Value: 100, Prefix: "a/"}
	e.limits = []usage.LimitUsage{{Role: "full", Limit: limit, Used: 100}, {Role: "half", Limit: limit, Used: 50, Rejected: 1}}
	if d := e.diagnose(); outline(d) != "warning limits" || d[0].Found != `role full has used 100 of its limit keys=100 below "a/"` {
		t.Error(d)
	}
}

// The members still report their connections, and this host's certificate identifies no user.
func TestAFirewallIsNotBlamedOnAuthentication(t *testing.T) {
	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{fakeetcd.Start(t, &fakeetcd.Unimplemented{}).Addr}}))(t)
	defer client.Close()
	e := healthyExamination(3)
	c := &Client{Timeout: 5 * time.Second, SendToPeer: func(_ string, r *http.Request) (*http.Response, error) {
		<-r.Context().Done()
		return nil, r.Context().Err()
	}}
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		c.hashAsPeer(ctx, e.Members[2].PeerURLs[0], e.ID, 1)
		if time.Since(began) != c.Timeout {
			t.Errorf("the request took %s", time.Since(began))
		}
	})
	c.Timeout = time.Millisecond
	c.Dial = func(...string) (*clientv3.Client, error) { return client, nil }
	c.Anonymous = func(string) bool { return true }
	e.hashes[3] = c.hash(t.Context(), e.Members[2], e.Cluster, 1)
	d := e.diagnose()
	blamesLogin := slices.ContainsFunc(d, func(f Finding) bool { return strings.Contains(plain(f.Remedy), "authentication") })
	if outline(d) != "warning network+1" || d[0].Found != "this host cannot reach m3 at https://10.0.0.3:2380: no response" || blamesLogin {
		t.Error(d)
	}
}

func TestQuorumIsJudgedApartFromTheVerdict(t *testing.T) {
	lose := func(e *examination) {
		e.down(1, context.DeadlineExceeded)
		e.down(2, context.DeadlineExceeded)
	}
	for _, c := range []struct {
		fault   func(*examination)
		verdict Verdict
		quorum  bool
	}{
		{func(*examination) {}, Healthy, true},
		{func(e *examination) { e.down(2, context.DeadlineExceeded) }, Degraded, true},
		{lose, NoQuorum, false},
		{func(e *examination) { e.loseLeader(0, 1, 2) }, NoLeader, false},
		{(*examination).timeOutLog, WritesFail, false},
		{func(e *examination) { lose(e); e.markObscured() }, Unknown, true},
		{func(e *examination) { lose(e); e.timeOutLog(); e.markObscured() }, Unknown, false},
		{func(e *examination) { e.Outsiders = []Outsider{{}} }, SeveralClusters, true},
		{func(e *examination) { lose(e); e.Outsiders = []Outsider{{}} }, SeveralClusters, false},
	} {
		e := healthyExamination(3)
		c.fault(e)
		if verdict, _ := e.Judge(); verdict != c.verdict || e.HasQuorum() != c.quorum {
			t.Errorf("%s: quorum: %t; want %s, %t", e.Health(), e.HasQuorum(), c.verdict, c.quorum)
		}
	}
}
