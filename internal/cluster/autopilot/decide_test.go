package autopilot

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// The members of a model. Member a observes, and d is a spare.
const a, b, c, d, e member.ID = 1, 2, 3, 4, 5

// action is a kind of decision, or a step of one.
type action string

const (
	actionNone     action = ""
	actionWait            = action(health.Waiting)
	actionBlocked         = action(health.Blocked)
	actionRecord   action = "record"
	actionRemove   action = "remove"
	actionPromote  action = "promote"
	actionClear    action = "clear"
	actionTransfer action = "transfer"
)

// model is a cluster that carries out decisions immediately.
type model struct {
	observation
	replacer replacer
	balancer balancer
	actions  []action
	limit    int // if not 0, the leader fails once this many actions have been taken
	last     decision
}

func newModel() *model {
	timers := newTimers(10 * time.Minute)
	m := &model{replacer: replacer{Timers: timers}, balancer: balancer{Timers: timers}}
	m.observation = observation{Now: time.Unix(1, 0), Cluster: survey.Cluster{Self: a, Leader: a, Term: 1, Confirmed: true}}
	for _, id := range []member.ID{a, b, c, d} {
		m.add(id, id == d)
	}
	return m
}

func (m *model) add(id member.ID, spare bool) {
	m.Members = append(m.Members, survey.Member{
		Member:    member.Member{ID: id, Name: string(rune('a' + id - 1)), Learner: spare, ClientURLs: []string{"http://host"}},
		RoleKnown: true, Role: &rolling.Role{Spare: spare, Autopilot: true, Priority: survey.DefaultPriority},
	})
	m.setUp(id, true)
}

func (m *model) at(id member.ID) *survey.Member { return &m.Members[slices.Index(m.Members.IDs(), id)] }

func (m *model) remove(id member.ID) { m.Members = m.Members.Without(id) }

func (m *model) setUp(id member.ID, up bool) {
	m.at(id).Presence, m.at(id).Ready = survey.Down, up
	if up {
		m.at(id).Presence = survey.Up
	}
	running := m.Members.Where(survey.Member.IsUp).IDs()
	for _, other := range m.Members {
		m.at(other.ID).RestartState = rolling.Member{}
		if other.IsUp() {
			m.connect(other.ID, running...)
		}
	}
}

// connect sets the connections that a member reports.
func (m *model) connect(id member.ID, to ...member.ID) {
	m.at(id).RestartState = rolling.Member{Process: "process"}
	for _, other := range to {
		m.at(id).RestartState.Connected = append(m.at(id).RestartState.Connected, uint64(other))
	}
}

// step advances the time by one second and carries out one decision.
func (m *model) step(decide func(observation) decision) {
	m.Now = m.Now.Add(time.Second)
	m.RecordAge += time.Second
	if replace.IsObsolete(m.Cluster) {
		m.perform(replace.Step{Kind: replace.Clear})
	}
	m.last = decide(m.observation)
	if m.last.Transfer != 0 {
		m.actions = append(m.actions, actionTransfer)
	}
	for _, s := range m.last.Steps {
		if m.limit == 0 || len(m.actions) < m.limit {
			m.perform(s)
		}
	}
}

func (m *model) perform(s replace.Step) {
	switch s.Kind {
	case replace.Record:
		m.RecordAge = 0
		m.Record, m.actions = s.Record, append(m.actions, actionRecord)
	case replace.Clear:
		m.Record, m.actions = 0, append(m.actions, actionClear)
	case replace.Remove:
		m.remove(s.Member.ID)
		m.actions = append(m.actions, actionRemove)
	case replace.Promote:
		m.at(s.Member.ID).Learner = false
		m.actions = append(m.actions, actionPromote)
	default:
		panic(s.String())
	}
}

func (m *model) run(decide func(observation) decision, d time.Duration) {
	for range d / time.Second {
		m.step(decide)
	}
}

func (m *model) replaceFor(d time.Duration) { m.run(m.replacer.decide, d) }
func (m *model) balanceFor(d time.Duration) { m.run(m.balancer.decide, d) }

// replaceUntil runs until the given number of actions has been taken.
func (m *model) replaceUntil(actions int) {
	m.limit = actions
	defer func() { m.limit = 0 }()
	for i := 0; i < 3600 && len(m.actions) < actions; i++ {
		m.step(m.replacer.decide)
	}
}

// elect makes b the leader and the observer.
func (m *model) elect() {
	m.Self, m.Leader, m.Term, m.replacer = b, b, m.Term+1, replacer{Timers: m.replacer.Timers}
}

func (m *model) wantVoters(t *testing.T, want ...member.ID) {
	t.Helper()
	if got := m.Members.Voters().IDs(); !slices.Equal(got, want) {
		t.Fatalf("the voters are %v, want %v; last decision: %+v", got, want, m.last)
	}
}

func (m *model) wantActions(t *testing.T, want ...action) {
	t.Helper()
	if !slices.Equal(m.actions, want) {
		t.Fatalf("the actions are %v, want %v; last decision: %+v", m.actions, want, m.last)
	}
}

func (m *model) wantLast(t *testing.T, want action, reason string) {
	t.Helper()
	if m.last.Transfer != 0 && want == actionTransfer {
		want = action(health.Acted)
	}
	if action(m.last.State) != want || !strings.Contains(m.last.Text, reason) {
		t.Fatalf("the last decision is %+v, want %q with %q", m.last, want, reason)
	}
}

func TestSpareReplacesVoterAfterDeadAfter(t *testing.T) {
	m := newModel()
	m.setUp(c, false)
	m.replaceFor(10 * time.Minute)
	m.wantActions(t)
	m.replaceFor(5 * time.Second)
	m.wantActions(t, actionRecord, actionRemove, actionPromote, actionClear)
	m.wantVoters(t, a, b, d)
	m.wantLast(t, actionNone, "")
}

func TestObstaclesPreventRemoval(t *testing.T) {
	testkit.Slow(t)
	for name, test := range map[string]struct {
		change func(*model)
		action action
		reason string
	}{
		"no spare":             {func(m *model) { m.remove(d) }, actionBlocked, "no spare"},
		"ordinary learner":     {func(m *model) { m.at(d).Role.Spare = false }, actionBlocked, "no spare"},
		"undersized learner":   {func(m *model) { m.at(d).Role.Spare, m.at(d).Role.Undersized = false, true }, actionBlocked, "a quota of d is too small"},
		"spare down":           {func(m *model) { m.setUp(d, false) }, actionWait, "spare (d)"},
		"spare behind":         {func(m *model) { m.at(d).Ready = false }, actionWait, "spare (d)"},
		"spare cut off from b": {func(m *model) { m.connect(d, a) }, actionWait, "spare (d)"},
		"b reaches c":          {func(m *model) { m.at(c).Presence = survey.Unknown }, actionNone, ""},
		"b does not respond":   {func(m *model) { m.at(b).Presence = survey.Unknown }, actionWait, "for b to confirm"},
		"b cannot write":       {func(m *model) { m.at(b).Ready = false }, actionWait, "quorum"},
		"b runs etcd":          {func(m *model) { m.at(b).RestartState = rolling.Member{} }, actionBlocked, "b cannot confirm"},
		"restart lock":         {func(m *model) { m.RestartLock = true }, actionWait, "restart lock"},
		"alarm":                {func(m *model) { m.Alarms = 1 }, actionBlocked, "alarm"},
		"tie-breaker":          {func(m *model) { m.at(c).Role.Priority = 0 }, actionBlocked, "only a spare with leader-priority = 0"},
		"unknown role":         {func(m *model) { m.at(c).Role, m.at(c).RoleKnown = nil, false }, actionBlocked, "may be a tie-breaker"},
		"only signer": {func(m *model) {
			for _, id := range []member.ID{a, b, d} {
				m.at(id).Role.LacksCAKeys = true
			}
		}, actionBlocked, "CA keys"},
		"follower":      {func(m *model) { m.Leader = b }, actionNone, ""},
		"legacy leader": {func(m *model) { m.Leader, m.at(b).Role = b, nil }, actionBlocked, "leader b runs etcd"},
	} {
		t.Run(name, func(t *testing.T) {
			m := newModel()
			m.setUp(c, false)
			test.change(m)
			m.replaceFor(time.Hour)
			m.wantActions(t)
			m.wantLast(t, test.action, test.reason)
		})
	}
}

func TestSilenceIsCountedAnewAfterContactOrElection(t *testing.T) {
	m := newModel()
	for range 3 {
		m.setUp(c, false)
		m.replaceFor(9 * time.Minute)
		m.Term++
		m.replaceFor(9 * time.Minute)
		m.setUp(c, true)
		m.replaceFor(time.Second)
	}
	m.wantActions(t)
}

func TestSpareMustBeReadyForAMinute(t *testing.T) {
	m := newModel()
	m.setUp(c, false)
	m.setUp(d, false)
	m.replaceFor(time.Hour)
	m.setUp(d, true)
	m.replaceFor(time.Minute)
	m.wantActions(t)
	m.replaceFor(5 * time.Second)
	m.wantVoters(t, a, b, d)
}

func TestNextLeaderFinishesAfterAnyStepWithOneSpare(t *testing.T) {
	for steps := 1; steps <= 3; steps++ {
		m := newModel()
		m.add(e, true)
		m.setUp(c, false)
		m.replaceUntil(steps)
		m.elect()
		if steps == 1 { // The voter has not been removed, so the new leader counts anew.
			m.replaceFor(10 * time.Minute)
			m.wantVoters(t, a, b, c)
		}
		m.replaceFor(5 * time.Second)
		m.wantVoters(t, a, b, d)
		if m.Record != 0 {
			t.Errorf("the record remains after an election at step %d", steps)
		}
	}
}

func TestAnotherSpareStepsInIfTheFirstDiesAfterTheRemoval(t *testing.T) {
	m := newModel()
	m.setUp(c, false)
	m.replaceUntil(2)
	m.setUp(d, false)
	m.add(e, true)
	m.at(e).Role.Spare = false
	m.replaceFor(time.Hour)
	m.wantLast(t, actionWait, "a dead voter was removed")
	m.at(e).Role.Spare = true
	m.replaceFor(time.Second)
	m.wantVoters(t, a, b, e)
}

func TestShrinkingByAnOperatorPromotesNoSpare(t *testing.T) {
	m := newModel()
	m.setUp(c, false)
	m.replaceUntil(1)
	m.setUp(c, true)
	m.replaceFor(2 * time.Second)
	m.remove(c)
	m.replaceFor(time.Hour)
	m.wantActions(t, actionRecord, actionClear)
}

// beginRejoin removes a voter as auto-rejoin does, and adds the running learner e for its host.
func (m *model) beginRejoin(id member.ID) {
	old := *m.at(id)
	m.Record = survey.NewRecord(m.Members, old, old.IsTieBreaker(), false)
	m.remove(id)
	m.add(e, true)
	m.at(e).Name, m.at(e).Role.Spare = old.Name, false
}

func TestSpareReplacesAVoterThatDoesNotFinishItsRejoin(t *testing.T) {
	for name, test := range map[string]struct {
		change func(*model)
		action action
	}{
		"it dies":                {func(m *model) { m.setUp(e, false) }, actionWait},
		"it never receives data": {func(m *model) { m.at(e).Ready = false }, actionNone},
		"it is not promoted":     {func(*model) {}, actionNone},
		"its record is lost":     {func(m *model) { m.loseRecord() }, actionNone},
	} {
		t.Run(name, func(t *testing.T) {
			m := newModel()
			m.replaceFor(2 * time.Minute) // The time before the rejoin does not count.
			m.beginRejoin(c)
			test.change(m)
			m.replaceFor(10*time.Minute - time.Second)
			m.wantActions(t)
			m.wantLast(t, test.action, "")
			want := []action{actionRemove, actionPromote, actionClear}
			if m.Record == 0 {
				want = slices.Insert(want, 0, actionRecord)
			}
			m.replaceFor(2 * time.Second)
			m.wantActions(t, want...)
			m.wantVoters(t, a, b, d)
		})
	}
}

// loseRecord leaves only the ID of the learner e as a sign of its rejoin.
func (m *model) loseRecord() (learner *survey.Member) {
	m.Record = 0
	learner = m.at(e)
	learner.ID = survey.Origin{At: m.Now, Voter: true}.ID(learner.PeerURLs)
	return learner
}

func TestSpareDoesNotFillAVacancyThatIsUnclear(t *testing.T) {
	for reason, change := range map[string]func(*model){
		"may be a tie-breaker": func(m *model) {
			learner := m.loseRecord()
			learner.Role, learner.RoleKnown = nil, false
		},
		"several learners": func(m *model) {
			m.Members = append(m.Members, survey.Member{Member: member.Member{ID: e + 1, Learner: true}, Presence: survey.Down})
		},
	} {
		m := newModel()
		m.beginRejoin(c)
		m.setUp(e, false)
		change(m)
		m.replaceFor(11 * time.Minute)
		m.wantActions(t)
		m.wantLast(t, actionBlocked, reason)
	}
}

func TestDeadAfterIsCountedAnewForEachRejoin(t *testing.T) {
	m := newModel()
	m.beginRejoin(c)
	m.replaceFor(9 * time.Minute)
	m.at(e).ID = c
	m.at(c).Learner = false
	m.beginRejoin(b)
	m.replaceFor(9 * time.Minute)
	m.wantActions(t)
}

func TestSpareWithTheNameOfTheLostHostTakesItsPlace(t *testing.T) {
	m := newModel()
	m.remove(d)
	m.beginRejoin(c)
	m.at(e).Role.Spare = true
	m.replaceFor(11 * time.Minute)
	m.wantVoters(t, a, b, e)
}

func TestVacancyThatCannotBeFilledDoesNotLeaveOtherVotersUnprotected(t *testing.T) {
	const fourth, fifth = e + 1, e + 2
	m := newModel()
	m.add(fourth, false)
	m.add(fifth, false)
	m.at(c).Role.Priority = 0
	m.beginRejoin(c)
	m.setUp(e, false)
	m.setUp(fifth, false)
	m.replaceFor(11 * time.Minute)
	m.wantVoters(t, a, b, d, fourth)
}

func TestOnlyATieBreakerReplacesATieBreaker(t *testing.T) {
	for name, fail := range map[string]func(*model){
		"dead":                  func(m *model) { m.setUp(c, false) },
		"dead while it rejoins": func(m *model) { m.beginRejoin(c); m.setUp(e, false) },
	} {
		t.Run(name, func(t *testing.T) {
			const tieBreaker = e + 1
			m := newModel()
			m.at(c).Role.Priority = 0
			fail(m)
			m.replaceFor(time.Hour)
			m.wantActions(t)
			m.add(tieBreaker, true)
			m.at(tieBreaker).Role.Priority = 0
			m.replaceUntil(2)
			m.elect()
			m.replaceFor(time.Second)
			m.wantVoters(t, a, b, tieBreaker)
		})
	}
}

func TestReplacementsAreAnHourApart(t *testing.T) {
	m := newModel()
	m.add(e, true)
	m.setUp(c, false)
	m.replaceUntil(4)
	m.setUp(d, false) // The promoted spare is an ordinary voter.
	m.replaceFor(59 * time.Minute)
	m.wantLast(t, actionWait, "less than 1h")
	m.replaceFor(2 * time.Minute)
	m.wantVoters(t, a, b, e)
}

func TestLeaderTransfersToTheHighestPriorityAfterThirtySeconds(t *testing.T) {
	m := newModel()
	m.at(b).Role.Priority, m.at(c).Role.Priority, m.at(d).Role.Priority = 2, 3, 4
	m.balanceFor(30 * time.Second)
	m.wantActions(t)
	m.balanceFor(time.Second)
	m.wantLast(t, actionTransfer, "to c")
}

func TestPriorityZeroTransfersImmediately(t *testing.T) {
	m := newModel()
	m.at(a).Role.Priority, m.at(b).Ready, m.at(c).Ready = 0, false, false
	m.balanceFor(time.Minute)
	m.wantLast(t, actionWait, "(b, c)")
	m.at(c).Ready = true
	m.balanceFor(time.Second)
	m.wantLast(t, actionTransfer, "to c")
}

func TestObstaclesPreventTransfer(t *testing.T) {
	testkit.Slow(t)
	for name, test := range map[string]struct {
		change func(*model)
		action action
		reason string
	}{
		"equal priorities":       {func(m *model) { m.at(a).Role.Priority = 2 }, actionNone, ""},
		"move-leader":            {func(m *model) { m.Pinned, m.at(a).Role.Priority = a, 0 }, actionWait, "move-leader"},
		"impaired":               {func(m *model) { m.at(b).Role.Impaired = true }, actionWait, "slow"},
		"cut off from c":         {func(m *model) { m.connect(b, a, d) }, actionWait, "connected to all members that the leader reaches"},
		"cut off from the spare": {func(m *model) { m.connect(d, a, c) }, actionWait, "connected to all members that the leader reaches"},
		"vacancy":                {func(m *model) { m.beginRejoin(c) }, actionWait, "replacement of a voter"},
		"down":                   {func(m *model) { m.setUp(b, false) }, actionWait, "healthy"},
		"no leader":              {func(m *model) { m.Self, m.Leader = b, 0 }, actionNone, ""},
		"follower":               {func(m *model) { m.Self = b }, actionNone, ""},
		"second choice":          {func(m *model) { m.Self, m.at(a).Role, m.at(c).Role.Priority = b, nil, 3 }, actionNone, ""},
		"pinned etcd":            {func(m *model) { m.Self, m.at(a).Role, m.Pinned = b, nil, a }, actionWait, "move-leader"},
	} {
		t.Run(name, func(t *testing.T) {
			m := newModel()
			m.at(b).Role.Priority = 2
			test.change(m)
			m.balanceFor(time.Hour)
			m.wantActions(t)
			m.wantLast(t, test.action, test.reason)
		})
	}
}

func TestPreferredFollowerAsksALegacyLeader(t *testing.T) {
	m := newModel()
	m.Self, m.at(a).Role, m.at(b).Role.Priority = b, nil, 2
	m.balanceFor(31 * time.Second)
	m.wantLast(t, actionTransfer, "to b")
}

func TestMemberThatCrashesEveryTwentySecondsDoesNotBecomeLeader(t *testing.T) {
	m := newModel()
	m.at(b).Role.Priority = 2
	for range 100 {
		m.setUp(b, true)
		m.balanceFor(20 * time.Second)
		m.setUp(b, false)
		m.balanceFor(time.Second)
	}
	m.wantActions(t)
}

func TestTransfersPerHourAreBounded(t *testing.T) {
	for priority, limit := range map[uint]int{0: 13, 1: 10} {
		m := newModel()
		m.at(a).Role.Priority, m.at(b).Role.Priority, m.at(c).Role.Priority = priority, 2, 0
		for range 3600 {
			m.balanceFor(time.Second)
			if m.last.Transfer != 0 { // Leadership returns at once.
				m.Term += 2
			}
		}
		if n := len(m.actions); n < 5 || n > limit {
			t.Errorf("a leader with priority %d made %d transfers in an hour, want 5 to %d", priority, n, limit)
		}
	}
}

func TestStoredRolesDoNotSurviveAPeriodWithoutAutopilot(t *testing.T) {
	for _, isEnabled := range []bool{true, false} {
		file := filepath.Join(t.TempDir(), "roles.json")
		testkit.Must(t, os.WriteFile(file, []byte("{}"), 0o600))
		New(Options{Autopilot: isEnabled}, Dependencies{RolesFile: file}).loadOrDeleteRoles()
		if _, err := os.Stat(file); (err == nil) != isEnabled {
			t.Errorf("with autopilot = %v, looking for the file gives the error %v", isEnabled, err)
		}
	}
}
