package autopilot

import (
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/member"
)

// The members of a model. Member a observes, and d is a spare.
const a, b, c, d, e member.ID = 1, 2, 3, 4, 5

// model is a cluster that carries out decisions immediately.
type model struct {
	observation
	replacer replacer
	balancer balancer
	actions  []action
	last     decision
}

func newModel() *model {
	timers := newTimers(10 * time.Minute)
	m := &model{observation: observation{Now: time.Unix(1, 0), Self: a, Leader: a, Term: 1}, replacer: replacer{Timers: timers}, balancer: balancer{Timers: timers}}
	for _, id := range []member.ID{a, b, c, d} {
		m.add(id, id == d)
	}
	return m
}

func (m *model) add(id member.ID, spare bool) {
	m.Members = append(m.Members, observedMember{ID: id, Name: string(rune('a' + id - 1)), Learner: spare, Spare: spare, Autopilot: true, Priority: defaultPriority})
	m.setUp(id, true)
}

func (m *model) at(id member.ID) *observedMember {
	return &m.Members[slices.Index(ids(m.Members), id)]
}

func (m *model) remove(id member.ID) {
	m.Members = filter(m.Members, func(other observedMember) bool { return other.ID != id })
}

func (m *model) setUp(id member.ID, up bool) {
	m.at(id).Responded, m.at(id).Ready = up, up
	running := ids(filter(m.Members, func(other observedMember) bool { return other.Responded }))
	for i := range m.Members {
		m.Members[i].Connected = nil
		if m.Members[i].Responded {
			m.Members[i].Connected = running
		}
	}
}

// step advances the time by one second and carries out one decision.
func (m *model) step(decide func(observation) decision) {
	m.Now = m.Now.Add(time.Second)
	m.last = decide(m.observation)
	switch m.last.Action {
	case actionNone, actionWait, actionBlocked:
		return
	case actionRecord, actionClear:
		m.Intent = m.last.Intent
	case actionRemove:
		m.remove(m.last.Member)
	case actionPromote:
		m.at(m.last.Member).Learner = false
	case actionTransfer:
	}
	m.actions = append(m.actions, m.last.Action)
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
	if got := ids(m.voters()); !slices.Equal(got, want) {
		t.Fatalf("the voters are %v, want %v; last decision: %+v", got, want, m.last)
	}
}

func (m *model) wantActions(t *testing.T, want ...action) {
	t.Helper()
	if !slices.Equal(m.actions, want) {
		t.Fatalf("the actions are %v, want %v; last decision: %+v", m.actions, want, m.last)
	}
}

func (m *model) wantLast(t *testing.T, action action, reason string) {
	t.Helper()
	if m.last.Action != action || !strings.Contains(m.last.Reason, reason) {
		t.Fatalf("the last decision is %+v, want action %d with %q", m.last, action, reason)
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
	for name, test := range map[string]struct {
		change func(*model)
		action action
		reason string
	}{
		"no spare":             {func(m *model) { m.remove(d) }, actionBlocked, "no spare"},
		"ordinary learner":     {func(m *model) { m.at(d).Spare = false }, actionBlocked, "no spare"},
		"undersized learner":   {func(m *model) { m.at(d).Spare, m.at(d).Undersized = false, true }, actionBlocked, "a quota of d is too small"},
		"spare down":           {func(m *model) { m.setUp(d, false) }, actionWait, "spare (d)"},
		"spare behind":         {func(m *model) { m.at(d).Ready = false }, actionWait, "spare (d)"},
		"spare cut off from b": {func(m *model) { m.at(d).Connected = []member.ID{a} }, actionWait, "spare (d)"},
		"b reaches c":          {func(m *model) { m.at(b).Connected = []member.ID{a, c} }, actionNone, ""},
		"b does not respond":   {func(m *model) { m.at(b).Responded = false }, actionWait, "for b to confirm"},
		"b cannot write":       {func(m *model) { m.at(b).Ready = false }, actionWait, "quorum"},
		"b runs etcd":          {func(m *model) { m.at(b).NoConnections = true }, actionBlocked, "b cannot confirm"},
		"restart lock":         {func(m *model) { m.RestartLock = true }, actionWait, "restart lock"},
		"alarm":                {func(m *model) { m.Alarm = true }, actionBlocked, "alarm"},
		"follower":             {func(m *model) { m.Leader = b }, actionNone, ""},
		"legacy leader":        {func(m *model) { m.Leader, m.at(b).Legacy, m.at(b).Autopilot = b, true, false }, actionBlocked, "leader b runs etcd"},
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
		if m.Intent != 0 {
			t.Errorf("the intent remains after an election at step %d", steps)
		}
	}
}

func TestAnotherSpareStepsInIfTheFirstDiesAfterTheRemoval(t *testing.T) {
	m := newModel()
	m.setUp(c, false)
	m.replaceUntil(2)
	m.setUp(d, false)
	m.add(e, true)
	m.at(e).Spare = false
	m.replaceFor(time.Hour)
	m.wantLast(t, actionWait, "a dead voter was removed")
	m.at(e).Spare = true
	m.replaceFor(time.Second)
	m.wantVoters(t, a, b, e)
}

func TestShrinkingByAnOperatorPromotesNoSpare(t *testing.T) {
	m := newModel()
	m.setUp(c, false)
	m.replaceUntil(1)
	m.setUp(c, true)
	m.replaceFor(time.Second)
	m.remove(c)
	m.replaceFor(time.Hour)
	m.wantActions(t, actionRecord, actionClear)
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
	m.at(b).Priority, m.at(c).Priority, m.at(d).Priority = 2, 3, 4
	m.balanceFor(30 * time.Second)
	m.wantActions(t)
	m.balanceFor(time.Second)
	m.wantLast(t, actionTransfer, "to c")
}

func TestPriorityZeroTransfersImmediately(t *testing.T) {
	m := newModel()
	m.at(a).Priority, m.at(b).Ready, m.at(c).Ready = 0, false, false
	m.balanceFor(time.Minute)
	m.wantLast(t, actionWait, "(b, c)")
	m.at(c).Ready = true
	m.balanceFor(time.Second)
	m.wantLast(t, actionTransfer, "to c")
}

func TestObstaclesPreventTransfer(t *testing.T) {
	for name, test := range map[string]struct {
		change func(*model)
		action action
		reason string
	}{
		"equal priorities": {func(m *model) { m.at(a).Priority = 2 }, actionNone, ""},
		"move-leader":      {func(m *model) { m.Pinned, m.at(a).Priority = a, 0 }, actionWait, "move-leader"},
		"impaired":         {func(m *model) { m.at(b).Impaired = true }, actionWait, "slow"},
		"down":             {func(m *model) { m.setUp(b, false) }, actionWait, "healthy"},
		"no leader":        {func(m *model) { m.Self, m.Leader = b, 0 }, actionNone, ""},
		"follower":         {func(m *model) { m.Self = b }, actionNone, ""},
		"second choice":    {func(m *model) { m.Self, m.at(a).Legacy, m.at(c).Priority = b, true, 3 }, actionNone, ""},
		"pinned etcd":      {func(m *model) { m.Self, m.at(a).Legacy, m.Pinned = b, true, a }, actionWait, "move-leader"},
	} {
		t.Run(name, func(t *testing.T) {
			m := newModel()
			m.at(b).Priority = 2
			test.change(m)
			m.balanceFor(time.Hour)
			m.wantActions(t)
			m.wantLast(t, test.action, test.reason)
		})
	}
}

func TestPreferredFollowerAsksALegacyLeader(t *testing.T) {
	m := newModel()
	m.Self, m.at(a).Legacy, m.at(b).Priority = b, true, 2
	m.balanceFor(31 * time.Second)
	m.wantLast(t, actionTransfer, "to b")
}

func TestMemberThatCrashesEveryTwentySecondsDoesNotBecomeLeader(t *testing.T) {
	m := newModel()
	m.at(b).Priority = 2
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
		m.at(a).Priority, m.at(b).Priority, m.at(c).Priority = priority, 2, 0
		for range 3600 {
			m.balanceFor(time.Second)
			if m.last.Action == actionTransfer { // Leadership returns at once.
				m.Term += 2
			}
		}
		if n := len(m.actions); n < 5 || n > limit {
			t.Errorf("a leader with priority %d made %d transfers in an hour, want 5 to %d", priority, n, limit)
		}
	}
}
