package survey

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/replica/rolling"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

const (
	// RequestTimeout bounds a request to another member.
	RequestTimeout = 3 * time.Second
	// barrierTimeout is shorter than RequestTimeout, so that a member without a leader can report that
	// before its caller times out.
	barrierTimeout = rolling.ReadTimeout
)

// Replica is the surveyor's interface to the local member. All methods are safe for concurrent use.
type Replica interface {
	View() *state.View
	Status() replica.Status
	// Barrier returns when View includes every write that was acknowledged before the call.
	Barrier(ctx context.Context) error
}

// Peers is the surveyor's interface to the other members. All methods are safe for concurrent use.
type Peers interface {
	// State returns the state of a member, which may be the local one, after a linearizable read there.
	// For etcd, it only performs that read, and returns the zero value.
	State(ctx context.Context, m member.Member) (rolling.Member, error)
	// ActiveSince returns the time at which a member connected, or zero if it is not connected.
	ActiveSince(id member.ID) time.Time
}

// Surveyor takes surveys from within a running member. It is safe for concurrent use.
//
// It remembers the role that each member last reported, because a decision may concern a member that
// is down. A member's options change only when it restarts, so its role is outdated only once it has
// reconnected.
type Surveyor struct {
	Self    member.ID
	Cluster member.ClusterID
	Replica Replica
	Peers   Peers

	mu          sync.Mutex
	roles       map[member.ID]knownRole
	record      Record // the last one seen
	recordSince time.Time
}

type knownRole struct {
	role       *rolling.Role // nil if the member reports none
	isReported bool          // this process has received it, and has not only loaded it
	connection time.Time     // the member's ConnectedSince when it was asked
}

// View returns the local member's view, without any request. A connected member counts as Up, and
// any other as Down.
func (s *Surveyor) View() Cluster {
	v := s.Replica.View()
	status := s.Replica.Status()
	c := Cluster{
		ID: s.Cluster, Self: s.Self, Leader: member.ID(status.Leader), Term: status.Term,
		Members: MembersOf(v.Members.Members()), Removed: v.Members.RemovedIDs(),
	}
	c.readConditions(v)
	if l, held := v.Leases.Lease(VacancyLease); held {
		c.Record = Record(l.TTL)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.Record != s.record {
		s.record = c.Record
		s.recordSince = time.Now()
	}
	if c.Record != 0 {
		c.RecordAge = time.Since(s.recordSince)
	}
	for i := range c.Members {
		m := &c.Members[i]
		known, found := s.roles[m.ID]
		m.Role = known.role
		m.RoleKnown = found
		m.Presence = Up
		if m.ID != s.Self {
			m.ConnectedSince = s.Peers.ActiveSince(m.ID)
			if m.ConnectedSince.IsZero() {
				m.Presence = Down
			}
		}
	}
	return c
}

// readConditions sets the alarms and the restart lock.
func (c *Cluster) readConditions(v *state.View) {
	_, c.RestartLock = v.Leases.Lease(RestartLockLease)
	c.Alarms = 0
	c.FirstAlarm = pb.AlarmType_NONE
	c.Corrupt = nil
	for _, alarm := range v.Alarms {
		c.AddAlarm(alarm.Member, alarm.Type)
	}
}

// Confirm is like View, but first waits for a linearizable read, whose success sets Confirmed.
func (s *Surveyor) Confirm(ctx context.Context) Cluster {
	ctx, cancel := context.WithTimeout(ctx, barrierTimeout)
	defer cancel()
	err := s.Replica.Barrier(ctx)
	c := s.View()
	c.Confirmed = err == nil
	return c
}

// Ask completes a survey with the state of each member that is Up, including the local one. A member
// that does not respond is Unknown if any member is connected to it, and Down otherwise.
func (s *Surveyor) Ask(ctx context.Context, c Cluster) Cluster {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	c.Members = slices.Clone(c.Members)
	var requests sync.WaitGroup
	for i := range c.Members {
		if m := &c.Members[i]; m.IsUp() {
			requests.Go(func() { s.ask(ctx, m) })
		}
	}
	requests.Wait()
	for i := range c.Members {
		m := &c.Members[i]
		reaches := func(other Member) bool { return slices.Contains(other.RestartState.Connected, uint64(m.ID)) }
		if m.IsDown() && c.Members.Any(reaches) {
			m.Presence = Unknown
		}
		if m.IsDown() {
			s.adoptRole(m, c.Members)
		}
	}
	c.readConditions(s.Replica.View()) // The requests may have taken a while.
	return c
}

// adoptRole completes the role of a member that is down with what the others know. Any member may have missed a
// change of that role, so if they disagree, the member counts as a tie-breaker, which fewer spares can replace.
// Any other role is accepted only from a member with autopilot, because the rest do not keep it up to date.
func (s *Surveyor) adoptRole(absent *Member, all Members) {
	for _, witness := range all {
		role, isKnown := witness.RestartState.AbsentRoles[uint64(absent.ID)]
		isStricter := Member{Role: role}.IsTieBreaker() && !absent.IsTieBreaker()
		if isKnown && (isStricter || !absent.RoleKnown && witness.RunsAutopilot()) {
			absent.Role = role
			absent.RoleKnown = true
			s.AssumeRole(absent.ID, role)
		}
	}
}

// AskOne is like Ask for a single member.
func (s *Surveyor) AskOne(ctx context.Context, id member.ID) Member {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	m, _ := s.View().Members.Find(id)
	if m.IsUp() {
		s.ask(ctx, &m)
	}
	return m
}

func (s *Surveyor) ask(ctx context.Context, m *Member) {
	m.SetState(s.Peers.State(ctx, m.Member))
	if m.IsUp() {
		s.remember(m.ID, knownRole{role: m.Role, isReported: true, connection: m.ConnectedSince})
	}
}

// AssumeRole sets the role of a member until that member reports one.
func (s *Surveyor) AssumeRole(id member.ID, role *rolling.Role) {
	s.remember(id, knownRole{role: role})
}

// remember stores a role, and forgets those of the removed members.
func (s *Surveyor) remember(id member.ID, role knownRole) {
	members := s.Replica.View().Members
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.roles == nil {
		s.roles = map[member.ID]knownRole{}
	}
	s.roles[id] = role
	maps.DeleteFunc(s.roles, func(id member.ID, _ knownRole) bool { return members.Removed(id) })
}

// HasOutdatedRole reports whether m is Up, and has not reported its role since it connected.
func (s *Surveyor) HasOutdatedRole(m Member) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	known := s.roles[m.ID]
	isCurrent := known.isReported && known.connection.Equal(m.ConnectedSince)
	return m.IsUp() && !isCurrent
}
