package autorejoin

import (
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

func testTime() time.Time { return time.Unix(1_800_000_000, 0) }

func urlsOf(name string) []string { return []string{"http://" + name + ":2380"} }

func voter(id member.ID, name string) member.Member {
	return member.Member{ID: id, Name: name, PeerURLs: urlsOf(name), ClientURLs: []string{"http://" + name + ":2379"}}
}

func learner(id member.ID, name string) member.Member {
	m := voter(id, name)
	m.Learner = true
	return m
}

// wiped returns what member c observes after it has lost its data, while a and b have quorum. Only a
// responds.
func wiped() observation {
	return observation{
		Self: Self{Name: "c", PeerURLs: urlsOf("c"), Initial: true}, Now: testTime(), Interval: time.Hour,
		Peers: []Peer{{
			Name: "a", State: Running, Cluster: 7, Confirmed: true, Elections: true, MaxLearners: 1,
			Members: []member.Member{voter(1, "a"), voter(2, "b"), voter(3, "c")}, Connected: []member.ID{1, 2},
		}, {Name: "b"}},
	}
}

func (p *Peer) remove(id member.ID) {
	p.Members = slices.DeleteFunc(p.Members, func(m member.Member) bool { return m.ID == id })
	p.Removed = append(p.Removed, id)
}

// advance performs steps until decide returns the given action, and returns that decision.
func advance(t *testing.T, o *observation, until action) decision {
	t.Helper()
	for range 5 {
		d := decide(*o)
		p := &o.Peers[d.Via]
		switch d.Action {
		case until:
			return d
		case actionRecord:
			o.Self.Intent = d.Intent
		case actionRemove:
			p.remove(d.Intent.Old)
		case actionAdd:
			p.Members = append(p.Members, member.Member{ID: d.Intent.New, PeerURLs: d.Intent.PeerURLs, Learner: true})
		default:
			t.Fatalf("got %+v before %s", d, until)
		}
	}
	t.Fatalf("%s was never reached", until)
	return decision{}
}

func expect(t *testing.T, o observation, action action, reason string) {
	t.Helper()
	if d := decide(o); d.Action != action || !strings.Contains(d.Reason, reason) {
		t.Errorf("got %s %q, want %s %q", d.Action, d.Reason, action, reason)
	}
}

func TestReplacementUsesANewIDAndKeepsTheRole(t *testing.T) {
	for _, wasLearner := range []bool{false, true} {
		o := wiped()
		o.Peers[0].Members[2].Learner = wasLearner
		for _, step := range []action{actionRecord, actionRemove, actionAdd} {
			advance(t, &o, step)
		}
		i := advance(t, &o, actionJoin).Intent
		if i.New == 3 || i.New != o.Self.Intent.New || i.Promote == wasLearner || !slices.Equal(o.Peers[0].Removed, []member.ID{3}) {
			t.Errorf("was a learner: %v; got %+v after removing %v", wasLearner, i, o.Peers[0].Removed)
		}
		o.Self.Intent = nil // The disk is wiped again before the first start.
		if again := advance(t, &o, actionJoin).Intent; again.New != i.New || again.Promote != i.Promote {
			t.Errorf("without the intent: %+v, want %+v", again, i)
		}
	}
}

func TestObstaclesPreventRemoval(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Self, *Peer)
		action action
		reason string
	}{
		"no quorum":             {func(_ *Self, p *Peer) { p.Confirmed = false }, actionWait, "a is running, b does not respond"},
		"connected":             {func(_ *Self, p *Peer) { p.Connected = []member.ID{1, 2, 3} }, actionWait, "still connected"},
		"needed":                {func(s *Self, p *Peer) { s.Running, p.Connected = true, []member.ID{1, 3} }, actionWait, "too few of the other voters (a, b)"},
		"cluster alarm":         {func(_ *Self, p *Peer) { p.Corrupt = []member.ID{0} }, actionBlocked, "CORRUPT"},
		"two alarms":            {func(_ *Self, p *Peer) { p.Corrupt = []member.ID{2, 3} }, actionBlocked, "CORRUPT"},
		"own alarm":             {func(_ *Self, p *Peer) { p.Corrupt = []member.ID{3} }, actionRemove, ""},
		"other cluster":         {func(_ *Self, p *Peer) { p.Cluster = 8 }, actionBlocked, "was a member of cluster 7"},
		"elsewhere":             {func(_ *Self, p *Peer) { p.Elsewhere = true }, actionBlocked, "run 'kvd member rejoin'"},
		"elsewhere with the CA": {func(s *Self, p *Peer) { s.BuiltinCA, p.Elsewhere = true, true }, actionBlocked, "run 'echo TOKEN | kvd cluster join -'"},
		"other name":            {func(s *Self, _ *Peer) { s.Name = "d" }, actionBlocked, `named "c"`},
		"only etcd":             {func(_ *Self, p *Peer) { p.Obstacle, p.Connected = "runs etcd", nil }, actionBlocked, "a runs etcd"},
		"spare":                 {func(_ *Self, p *Peer) { p.Members = append(p.Members, learner(4, "d")) }, actionBlocked, "max-learners"},
		"spare beside etcd": {func(_ *Self, p *Peer) {
			p.Members, p.LimitNote = append(p.Members, learner(4, "d")), "because of b"
		}, actionBlocked, "(because of b)"},
		"other rejoin": {func(_ *Self, p *Peer) {
			p.Members = append(p.Members, learner(survey.Origin{At: testTime(), Voter: true}.ID(urlsOf("d")), "d"))
		}, actionWait, "currently joining at http://d:2380"},
	} {
		t.Run(name, func(t *testing.T) {
			o := wiped()
			advance(t, &o, actionRemove)
			c.change(&o.Self, &o.Peers[0])
			expect(t, o, c.action, c.reason)
		})
	}
}

func TestOnlyTheMembersHostContinuesAReplacement(t *testing.T) {
	o := wiped()
	for _, step := range []action{actionAdd, actionJoin} {
		advance(t, &o, step)
		o.Peers[0].Elsewhere = true
		expect(t, o, actionBlocked, "not found at the member's peer URL http://c:2380")
		o.Peers[0].Elsewhere = false
	}
	o.Peers[0].Obstacle = "runs etcd"
	expect(t, o, actionJoin, "")
	o.Self.Intent = nil
	expect(t, o, actionBlocked, "a runs etcd")
}

func TestPeerThatCanActIsPreferred(t *testing.T) {
	o := wiped()
	o.Peers[1] = o.Peers[0]
	o.Peers[0].Obstacle = "runs etcd"
	if d := decide(o); d.Action != actionRecord || d.Via != 1 {
		t.Errorf("got %+v", d)
	}
}

func TestMemberIsReplacedAtMostOncePerInterval(t *testing.T) {
	o := wiped()
	id := advance(t, &o, actionJoin).Intent.New
	o.Peers[0].Members[2], o.Self.Intent = learner(id, "c"), nil
	o.Now = o.Now.Add(time.Hour - time.Second)
	expect(t, o, actionWait, "not replaced again before 2027-01-15T09:00:00Z")
	o.Now = o.Now.Add(time.Second)
	if i := advance(t, &o, actionJoin).Intent; i.New == id || !i.Promote {
		t.Errorf("a learner that was replacing a voter got %+v", i)
	}
}

func TestRemovedIDIsNotChosenAgain(t *testing.T) {
	o := wiped()
	o.Interval = 0
	seen := map[member.ID]bool{}
	for range 3 {
		id := advance(t, &o, actionJoin).Intent.New
		if seen[id] {
			t.Fatalf("%s was chosen twice", id)
		}
		seen[id], o.Peers[0].Members[2], o.Self.Intent = true, voter(id, "c"), nil
	}
}

func TestRemovedMemberStaysOut(t *testing.T) {
	for name, change := range map[string]func(*observation, *Peer){
		"without an intent": func(o *observation, _ *Peer) { o.Self.Intent = nil },
		"with damaged data": func(o *observation, p *Peer) {
			o.Self.Intent, o.Self.Damaged, o.Self.Member = nil, true, 3
			p.Members = append(p.Members, voter(4, "c"))
		},
		"replaced by a spare": func(_ *observation, p *Peer) { p.Members = append(p.Members, voter(4, "d")) },
		"replaced by a spare that had rejoined": func(_ *observation, p *Peer) {
			p.Members = append(p.Members, voter(survey.Origin{At: testTime(), Voter: false}.ID(urlsOf("d")), "d"))
		},
		"new ID removed": func(o *observation, p *Peer) { p.remove(o.Self.Intent.New) },
		"after a day":    func(o *observation, _ *Peer) { o.Now = o.Now.Add(25 * time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			o := wiped()
			advance(t, &o, actionAdd)
			change(&o, &o.Peers[0])
			expect(t, o, actionBlocked, "stays out")
		})
	}
}

func TestConcurrentRejoinDoesNotCountAsReplacement(t *testing.T) {
	o := wiped()
	advance(t, &o, actionAdd)
	p := &o.Peers[0]
	p.Members = append(p.Members, learner(survey.Origin{At: testTime(), Voter: true}.ID(urlsOf("d")), "d"))
	expect(t, o, actionWait, "currently joining at http://d:2380")
	p.Members[2].Learner = false
	expect(t, o, actionAdd, "")
}

func TestBootstrapNeedsEveryMember(t *testing.T) {
	initial := wiped().Peers[0]
	initial.Confirmed, initial.Elections = false, false
	stale := initial
	initial.Members = slices.Clone(initial.Members)
	initial.Members[2].ClientURLs = nil
	elected, electedSince := initial, initial
	elected.Elections = true
	electedSince.Elections, electedSince.WasEmpty, stale.WasEmpty = true, true, true
	for name, c := range map[string]struct {
		other Peer
		want  action
	}{
		"empty":                     {Peer{State: Empty}, actionBootstrap},
		"silent":                    {Peer{WasEmpty: true}, actionWait},
		"damaged":                   {Peer{State: Damaged}, actionWait},
		"lost its data":             {Peer{State: Lost}, actionWait},
		"just bootstrapped":         {initial, actionBootstrap},
		"may have had this vote":    {elected, actionWait},
		"elected since this start":  {electedSince, actionBootstrap},
		"knows that this one ran":   {stale, actionWait},
		"does not list this member": {Peer{State: Running, Members: initial.Members[:2]}, actionWait},
	} {
		t.Run(name, func(t *testing.T) {
			o := wiped()
			o.Peers = []Peer{{State: Empty}, c.other}
			expect(t, o, c.want, "")
			o.Self.Cluster = 7
			expect(t, o, actionWait, "")
			o.Self.Cluster, o.Self.Damaged = 0, true
			expect(t, o, actionWait, "")
			o.Self.Damaged, o.Self.Initial = false, false
			expect(t, o, actionWait, "")
		})
	}
}

func TestMemberThatAnOperatorAddedStarts(t *testing.T) {
	o := wiped()
	o.Self.Initial, o.Self.Cluster = false, 8
	o.Peers[0].Members[2] = member.Member{ID: 3, PeerURLs: urlsOf("c")}
	expect(t, o, actionStart, "")
	o.Self.Initial = true
	expect(t, o, actionWait, "initial-cluster-state is new")
	o.Self.Initial, o.Peers[0].Confirmed = false, false
	expect(t, o, actionWait, "b does not respond")
	o.Peers[1] = o.Peers[0]
	expect(t, o, actionStart, "")
	o.Peers[1].Members = wiped().Peers[0].Members
	expect(t, o, actionWait, "not confirmed a quorum")
}

func TestVoterYieldsToSpareBeingPromoted(t *testing.T) {
	o := wiped()
	p := &o.Peers[0]
	p.Members, p.MaxLearners = append(p.Members, learner(4, "d")), 2
	advance(t, &o, actionAdd)
	p.Record = survey.SpareRecord(p.survey().Members.Voters().IDs())
	expect(t, o, actionWait, "autopilot is promoting a spare")
	p.Members[2].Learner = false
	expect(t, o, actionBlocked, "another member has taken this one's place")
}
