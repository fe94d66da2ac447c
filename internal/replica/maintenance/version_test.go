package maintenance

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/etcdversion"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func parse(t *testing.T, s string) member.Version {
	t.Helper()
	if s == "" {
		return member.Version{}
	}
	v := testkit.Value(parseServerVersion(s))(t)
	return v
}

func TestNextClusterVersionFollowsEtcdsRules(t *testing.T) {
	for _, c := range []struct {
		name, cluster, lowest, target string
		want, fault                   string
	}{
		{name: "the first is that of the oldest member", lowest: "3.6.5", want: "3.6.0"},
		{name: "the first is the least if a member is not known", want: "3.0.0"},
		{name: "a member that is not known keeps it", cluster: "3.6.0"},
		{name: "nothing to do", cluster: "3.7.0", lowest: "3.7.5"},
		{name: "unlike in etcd, 3.6 is held although all are newer", cluster: "3.6.0", lowest: "3.7.0"},
		{name: "so is 3.5", cluster: "3.5.0", lowest: "3.7.5"},
		{name: "3.4 is not held", cluster: "3.4.0", lowest: "3.7.5", want: "3.7.0"},
		{name: "from the least at once", cluster: "3.0.0", lowest: "3.7.5", want: "3.7.0"},
		{name: "a 3.6 member holds it", cluster: "3.6.0", lowest: "3.6.9"},
		{name: "it never falls by itself", cluster: "3.7.0", lowest: "3.6.9"},
		{name: "a new major version is none of ours", cluster: "3.7.0", lowest: "4.0.0"},
		{name: "a downgrade lowers it", cluster: "3.7.0", lowest: "3.7.5", target: "3.6.0", want: "3.6.0"},
		{name: "a downgrade is under way", cluster: "3.6.0", lowest: "3.7.5", target: "3.6.0"},
		{name: "a downgrade is done, but for its end", cluster: "3.6.0", lowest: "3.6.1", target: "3.6.0"},
		{name: "a downgrade waits for members that are not known", cluster: "3.7.0", target: "3.6.0"},
		{name: "a downgrade by two", cluster: "3.7.0", lowest: "3.7.5", target: "3.5.0", fault: "invalid downgrade target 3.5: the cluster version is 3.7"},
		{name: "a downgrade upwards", cluster: "3.6.0", lowest: "3.7.5", target: "3.7.0", fault: "invalid downgrade target 3.7: the cluster version is 3.6"},
		{name: "a downgrade with an old member", cluster: "3.7.0", lowest: "3.6.1", target: "3.6.0", fault: "invalid downgrade target 3.6: the oldest member runs 3.6"},
		{name: "a downgrade to nonsense", cluster: "3.7.0", lowest: "3.7.5", target: "x", fault: `invalid downgrade target: version "x": want major.minor.patch`},
	} {
		downgrade := member.Downgrade{Enabled: c.target != "", Target: c.target}
		to, err := nextClusterVersion(parse(t, c.cluster), parse(t, c.lowest), downgrade)
		got, fault := "", ""
		if to.Known() {
			got = to.String()
		}
		if err != nil {
			fault = err.Error()
		}
		if got != c.want || fault != c.fault {
			t.Errorf("%s: got %q (%q), want %q (%q)", c.name, got, fault, c.want, c.fault)
		}
	}
}

func TestServerVersionsWithSuffixesAreParsed(t *testing.T) {
	for text, want := range map[string]string{
		"3.7.5": "3.7.5", "3.8.0-alpha.1": "3.8.0", "3.6.0+git": "3.6.0", "": "", "three": "", "0.0.0": "", "not_decided": "",
	} {
		v, err := parseServerVersion(text)
		if got := v.String(); (err == nil) != (want != "") || err == nil && got != want {
			t.Errorf("%q: %s, %v; want %q", text, got, err, want)
		}
	}
}

func TestLeaderSetsClusterVersionOnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.leader = 0
		stop := run(t, c.newManager(1, Options{}))
		defer stop()
		time.Sleep(time.Minute)
		if got := c.version(); got != "none" {
			t.Errorf("without a leader it is %s", got)
		}
		c.elect(1)
		time.Sleep(reactionTime)
		if got := c.version(); got != "3.7.0" {
			t.Errorf("it is %s", got)
		}
	})
}

func TestOnlyCaughtUpLeaderSetsClusterVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.elect(2)
		defer run(t, c.newManager(1, Options{}))()
		c.members[1].stale = 9 // It is elected, but its view is from an older term.
		defer run(t, c.newManager(2, Options{}))()
		time.Sleep(time.Minute)
		if got := c.version(); got != "none" {
			t.Errorf("it is %s", got)
		}
	})
}

func TestNudgeChecksVersionsImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		u := c.newManager(1, Options{})
		defer run(t, u)()
		u.Nudge()
		u.Nudge() // never blocks
		synctest.Wait()
		if got := c.version(); got != "3.7.0" {
			t.Errorf("it is %s", got)
		}
	})
}

func TestVersionRequestToUnresponsiveMemberTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.members[2].hang = true
		defer run(t, c.newManager(1, Options{}))()
		time.Sleep(time.Second)
		if got := c.version(); got != "none" {
			t.Errorf("while it is asked it is %s", got)
		}
		time.Sleep(1500 * time.Millisecond)
		if got := c.version(); got != "3.0.0" {
			t.Errorf("after the timeout it is %s", got)
		}
	})
}

func TestVersionOfLateStartingMemberIsDetectedSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log testkit.Log
		c := newCluster(t, 3)
		c.members[2].version = ""
		defer run(t, c.newManager(1, Options{}, func(p *Dependencies) { p.Logger = log.Logger() }))()
		time.Sleep(10 * time.Second)
		if got := c.version(); got != "3.0.0" {
			t.Errorf("it is %s", got)
		}
		if n := log.Count("failed to get the version of a member"); n != 1 {
			t.Errorf("logged %d times that a member does not respond", n)
		}
		c.mu.Lock()
		c.members[2].version = "3.7.1"
		c.mu.Unlock()
		time.Sleep(retryInterval + reactionTime)
		if got := c.version(); got != "3.7.0" {
			t.Errorf("then it is %s", got)
		}
		if log.Count("set initial cluster version") != 1 || log.Count("updated cluster version") != 1 {
			t.Error("the changes are not logged once each")
		}
	})
}

func TestNewerMemberIsLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log testkit.Log
		c := newCluster(t, 3)
		c.members[2].version = "3.8.0-alpha.0"
		defer run(t, c.newManager(1, Options{}, func(p *Dependencies) { p.Logger = log.Logger() }))()
		time.Sleep(time.Minute)
		if n := log.Count("leader found higher-versioned member"); n != 1 {
			t.Errorf("logged %d times", n)
		}
		if got := c.version(); got != "3.7.0" {
			t.Errorf("it is %s", got)
		}
	})
}

func TestDowngradeLowersVersionAndEndsWhenAllMembersRunTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.setVersion("3.7.0")
		u := c.newManager(1, Options{})
		defer run(t, u)()
		c.downgrade("3.6.0")
		time.Sleep(5 * time.Second)
		if got := c.version(); got != "3.6.0" {
			t.Fatalf("it is %s", got)
		}
		c.mu.Lock()
		c.members[1].version, c.members[2].version = "3.6.1", "3.6.1"
		c.mu.Unlock()
		time.Sleep(20 * time.Second)
		if !c.members[0].View().Members.Downgrade().Enabled {
			t.Error("ended while this member runs 3.7")
		}
	})
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.setVersion("3.6.0")
		c.downgrade("3.6.0")
		for _, f := range c.members {
			f.version = "3.6.1"
		}
		c.members[2].version = ""
		defer run(t, c.newManager(1, Options{Version: "3.6.1"}))()
		time.Sleep(20 * time.Second)
		if !c.members[0].View().Members.Downgrade().Enabled {
			t.Error("ended while a member does not respond")
		}
		c.mu.Lock()
		c.members[2].version = "3.6.0"
		c.mu.Unlock()
		time.Sleep(5 * time.Second)
		synctest.Wait()
		if c.members[0].View().Members.Downgrade().Enabled {
			t.Error("the downgrade has not ended")
		}
	})
}

func TestInvalidOptionsAreRejected(t *testing.T) {
	c := newCluster(t, 1)
	for _, o := range []Options{{Version: "new"}, {CorruptCheck: -1}} {
		if _, err := New(o, Dependencies{Member: c.members[0], Others: c, ID: 1}); err == nil {
			t.Errorf("%+v is taken", o)
		}
	}
}

func TestLearnerRetriesPromotionUntilItIsVoter(t *testing.T) {
	for _, c := range []struct {
		name    string
		learner bool
		asks    bool // whether it should request promotion
		want    int  // number of promotion requests
	}{{"a learner", true, true, 3}, {"a voter", false, true, 0}, {"one that stays a learner", true, false, 0}} {
		synctest.Test(t, func(t *testing.T) {
			cluster := newCluster(t, 2)
			self := member.Member{ID: 3, PeerURLs: []string{"http://n3"}, Learner: c.learner}
			change := func(kind raftpb.ConfChangeType, promote bool) {
				cluster.change(member.Change{Type: kind, ID: self.ID, Member: self, Promote: promote})
			}
			newcomer := &fakeMember{c: cluster, id: 3, view: cluster.members[0].view} // Its view does not include itself yet.
			asked, joined := 0, 0
			p := Dependencies{Member: newcomer, Others: cluster, ID: 3, Joined: func() { joined++ }}
			if c.asks {
				p.Promote = func(context.Context) error {
					if asked++; asked < 3 {
						return errUnreachable
					}
					self.Learner = false
					change(raftpb.ConfChangeAddNode, true)
					newcomer.show(cluster.members[0].View())
					return nil
				}
			}
			u := testkit.Value(New(Options{}, p))(t)
			defer run(t, u)()
			time.Sleep(5 * time.Second)
			synctest.Wait()
			if asked != 0 || joined != 0 {
				t.Errorf("%s: asked %d times before it knows of itself", c.name, asked)
			}
			kind := raftpb.ConfChangeAddNode
			if c.learner {
				kind = raftpb.ConfChangeAddLearnerNode
			}
			change(kind, false)
			newcomer.show(cluster.members[0].View())
			time.Sleep(10 * time.Second)
			synctest.Wait()
			if asked != c.want || joined != 1 {
				t.Errorf("%s: asked %d times, joined %d", c.name, asked, joined)
			}
		})
	}
}

func (f *fakeMember) show(v *state.View) {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	f.view = v
}

func (c *cluster) setServerVersion(i int, version string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.members[i].version = version
}

func TestClusterVersionIsHeldUntilOperatorRaisesIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.members[2].version = "3.6.4"
		defer run(t, c.newManager(1, Options{}))()
		follower := c.newManager(2, Options{})
		wantVersion := func(when, want string) {
			t.Helper()
			time.Sleep(time.Minute)
			if got := c.version(); got != want {
				t.Errorf("%s: the version is %s, want %s", when, got, want)
			}
		}
		wantVersion("with a 3.6 member", "3.6.0")
		for version, want := range map[string]string{"3.6.4": "runs etcd 3.6.4", "": "does not report its version"} {
			c.setServerVersion(2, version)
			if _, err := follower.RaiseVersion(t.Context(), false); !errors.Is(err, etcdversion.ErrCannotRaise) || !strings.Contains(err.Error(), want) {
				t.Errorf("with a member at %q: %v", version, err)
			}
		}
		c.setServerVersion(2, "3.7.5")
		wantVersion("after that member was replaced", "3.6.0")
		for _, step := range []struct {
			dryRun     bool
			from, want string
		}{{true, "3.6", "3.6.0"}, {false, "3.6", "3.7.0"}, {false, "3.7", "3.7.0"}} {
			if got := testkit.Value(follower.RaiseVersion(t.Context(), step.dryRun))(t); got != (etcdversion.Change{From: step.from, To: "3.7"}) {
				t.Errorf("%+v: got %+v", step, got)
			}
			wantVersion("after the request", step.want)
		}
	})
}

func TestCancelingADowngradeRestoresThePreviousVersion(t *testing.T) {
	for _, tc := range []struct{ before, target, during string }{
		{"3.7.0", "3.6.0", "3.6.0"},
		{"3.6.0", "3.5.0", "3.6.0"}, // kvd cannot lower the version that far, and must go on holding it.
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 3)
			c.setVersion(tc.before)
			u := c.newManager(1, Options{})
			defer run(t, u)()
			c.downgrade(tc.target)
			time.Sleep(time.Minute)
			if _, err := u.RaiseVersion(t.Context(), false); !errors.Is(err, etcdversion.ErrCannotRaise) || c.version() != tc.during {
				t.Errorf("%+v: during the downgrade, the version is %s: %v", tc, c.version(), err)
			}
			c.downgrade("")
			time.Sleep(time.Minute)
			if got := c.version(); got != tc.before {
				t.Errorf("%+v: afterward, the version is %s", tc, got)
			}
		})
	}
}

func TestNewLeaderRestoresVersionOnceMissingMemberReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.setVersion("3.7.0")
		u := c.newManager(1, Options{})
		defer run(t, u)()
		defer run(t, c.newManager(2, Options{}))()
		c.downgrade("3.6.0")
		time.Sleep(time.Minute)
		c.setServerVersion(2, "")
		testkit.Must(t, u.RestoreVersion(t.Context()))
		c.downgrade("")
		c.elect(2)
		time.Sleep(time.Minute)
		if got := c.version(); got != "3.6.0" {
			t.Errorf("while a member is missing, the version is %s", got)
		}
		c.setServerVersion(2, "3.7.5")
		time.Sleep(time.Minute)
		if got := c.version(); got != "3.7.0" {
			t.Errorf("after the member has returned, the version is %s", got)
		}
	})
}
