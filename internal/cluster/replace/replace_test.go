package replace

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/cluster/survey"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// model is a cluster whose members are numbered from 1. It implements Changer.
type model struct {
	survey.Cluster
	failAt int // the number of entries after which one is committed, but its response is lost
}

func newModel(voters int) *model {
	m := &model{Cluster: survey.Cluster{Self: 1, Leader: 1, Confirmed: true}, failAt: -1}
	for id := range member.ID(voters) {
		m.Members = append(m.Members, survey.Member{Member: host(id+1, false), Presence: survey.Up, Ready: true})
	}
	return m
}

func host(id member.ID, learner bool) member.Member {
	name := fmt.Sprint("n", id)
	return member.Member{ID: id, Name: name, PeerURLs: []string{"http://" + name}, Learner: learner}
}

// rejoin returns the request of the host of member id, whose new ID is id+10.
func rejoin(id member.ID) Request {
	return Request{Old: id, New: member.Member{ID: id + 10, PeerURLs: host(id, true).PeerURLs, Learner: true}, MaxLearners: 2}
}

func (m *model) at(id member.ID) *survey.Member { return &m.Members[slices.Index(m.Members.IDs(), id)] }

func (m *model) stop(ids ...member.ID) {
	for _, id := range ids {
		m.at(id).Presence, m.at(id).Ready = survey.Down, false
	}
}

func (m *model) respond() error {
	m.failAt--
	if m.failAt == -1 {
		return context.DeadlineExceeded
	}
	return nil
}

func (m *model) Change(_ context.Context, c member.Change) error {
	switch {
	case c.Promote:
		m.at(c.ID).Learner = false
	case c.Type == raftpb.ConfChangeRemoveNode:
		m.Members = m.Members.Without(c.ID)
	default:
		m.Members = append(m.Members, survey.Member{Member: c.Member, Presence: survey.Down})
	}
	return m.respond()
}

func (m *model) Propose(_ context.Context, r *state.Request) error {
	switch {
	case r.Alarm != nil:
		m.Corrupt, m.Alarms = nil, m.Alarms-1
	case r.LeaseGrant != nil && (m.Record != 0 || m.Alarms > 0):
		return errors.New("the grant is rejected")
	default:
		m.Record = survey.Record(r.GetLeaseGrant().GetTTL())
	}
	return m.respond()
}

// run plans and executes a request once.
func (m *model) run(t *testing.T, r Request) error {
	t.Helper()
	steps, obstacle := Plan(m.Cluster, r)
	if obstacle != nil {
		return obstacle
	}
	return Execute(t.Context(), m, steps, nil)
}

func TestRejoinResumesAfterEveryStep(t *testing.T) {
	for failAt := range 4 {
		m := newModel(3)
		m.stop(3)
		m.Record, m.failAt = survey.SpareRecord(nil), failAt // The record belongs to an earlier replacement.
		if err := m.run(t, rejoin(3)); err == nil {
			t.Fatalf("the plan has only %d steps", failAt)
		}
		if len(m.Members.Voters()) < 3 && !m.Vacancy().Awaits("n3") {
			t.Errorf("after %d steps, a voter is missing without a vacancy", failAt+1)
		}
		testkit.Must(t, m.run(t, rejoin(3)))
		if !slices.Equal(m.Members.IDs(), []member.ID{1, 2, 13}) || !m.Vacancy().MayAwait(*m.at(13)) {
			t.Errorf("after a failure at step %d, the members are %v and the vacancy is %+v", failAt, m.Members.IDs(), m.Vacancy())
		}
		if steps, _ := Plan(m.Cluster, rejoin(3)); steps != nil {
			t.Errorf("a finished rejoin has the steps %v", steps)
		}
	}
}

func TestVacancyOfACorruptVoterIsRecordedOnceItsAlarmIsCleared(t *testing.T) {
	m := newModel(3)
	m.Corrupt, m.Alarms = []member.ID{3}, 1
	r := rejoin(3)
	r.Stop = AfterRemoval
	testkit.Must(t, m.run(t, r))
	if m.Alarms != 0 || !m.Vacancy().Awaits("n3") {
		t.Errorf("there are %d alarms, and the vacancy is %+v", m.Alarms, m.Vacancy())
	}
}

func TestObstaclesPreventEveryStep(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*model, *Request)
		want   Cause
	}{
		"unconfirmed":       {func(m *model, _ *Request) { m.Confirmed = false }, NoQuorum},
		"running":           {func(m *model, _ *Request) { m.at(3).Presence = survey.Up }, StillRunning},
		"possibly running":  {func(m *model, _ *Request) { m.at(3).Presence = survey.Unknown }, StillRunning},
		"needed for quorum": {func(m *model, r *Request) { m.at(2).Presence, r.Stop = survey.Unknown, BeforeRemoval }, NoQuorum},
		"needed afterward":  {func(m *model, r *Request) { m.at(2).Presence, r.Stop = survey.Down, AfterRemoval }, NoQuorum},
		"the only voter":    {func(m *model, _ *Request) { m.at(1).Learner, m.at(2).Learner = true, true }, Unsafe},
		"the only good one": {func(m *model, _ *Request) { m.Corrupt = []member.ID{1, 2} }, Unsafe},
		"no agreement":      {func(m *model, _ *Request) { m.Corrupt = []member.ID{0} }, Unsafe},
		"also an own alarm": {func(m *model, _ *Request) { m.Corrupt = []member.ID{0, 3} }, Unsafe},
		"another's alarm":   {func(m *model, r *Request) { m.Corrupt, r.Automatic = []member.ID{1}, true }, Unsafe},
		"no room":           {func(_ *model, r *Request) { r.MaxLearners = 0 }, TooManyLearners},
		"autopilot's turn":  {func(m *model, _ *Request) { m.Record = survey.SpareRecord([]member.ID{1, 2}) }, Busy},
	} {
		m, r := newModel(3), rejoin(3)
		m.stop(3)
		c.change(m, &r)
		if steps, obstacle := Plan(m.Cluster, r); steps != nil || obstacle == nil || obstacle.Cause != c.want {
			t.Errorf("%s: got the steps %v and the obstacle %+v", name, steps, obstacle)
		}
	}
}

func TestReplacementDelaysAnotherOnlyForItsTurn(t *testing.T) {
	for _, automatic := range []bool{false, true} {
		m := newModel(5)
		m.stop(4, 5)
		testkit.Must(t, m.run(t, rejoin(4)))
		second := rejoin(5)
		second.Automatic = automatic
		m.RecordAge = Turn - 1
		testkit.Contains(t, fmt.Sprint(m.run(t, second)), "another voter is being replaced")
		m.RecordAge = Turn
		testkit.Must(t, m.run(t, second))
		if !m.Vacancy().Awaits("n5") {
			t.Errorf("the vacancy is %+v", m.Vacancy())
		}
	}
}

func TestAnotherReplacementDoesNotDelayTheRepairOfACorruptMember(t *testing.T) {
	m := newModel(5)
	m.Record = survey.NewRecord(m.Members, *m.at(4), false, false)
	m.Members, m.Corrupt, m.Alarms = m.Members.Without(4), []member.ID{5}, 1
	m.stop(5)
	r := rejoin(5)
	r.Automatic = true
	testkit.Must(t, m.run(t, r))
	if m.Alarms != 0 {
		t.Error("the alarm remains")
	}
}

func TestSpareMayRejoinWhileAVacancyWaitsForIt(t *testing.T) {
	m := newModel(3)
	m.at(3).Learner, m.Record = true, survey.SpareRecord([]member.ID{1, 2})
	m.stop(3)
	r := rejoin(3)
	r.Automatic = true
	testkit.Must(t, m.run(t, r))
}

func TestOnlyARecordThatIsNotOpenBecomesObsolete(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*model)
		want   time.Duration // 0 for never
	}{
		"open":                   {func(m *model) { m.Members = m.Members.Without(3) }, 0},
		"pending":                {func(m *model) { m.stop(3) }, Turn},
		"closed":                 {func(*model) {}, time.Second},
		"closed, for a follower": {func(m *model) { m.Self = 2 }, Turn},
	} {
		m := newModel(3)
		m.Record = survey.NewRecord(m.Members, *m.at(3), false, false)
		c.change(m)
		var got time.Duration
		for d := time.Duration(0); d < time.Hour && got == 0; d += time.Second {
			m.RecordAge = d
			if IsObsolete(m.Cluster) {
				got = d
			}
		}
		if got != c.want {
			t.Errorf("%s: deleted after %v, want %v", name, got, c.want)
		}
	}
}
