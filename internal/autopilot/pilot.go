package autopilot

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/clock"
	"kvd/internal/lease"
	"kvd/internal/member"
	"kvd/internal/notice"
	"kvd/internal/replica"
	"kvd/internal/rolling"
	"kvd/internal/state"
)

// IntentLease stores the Intent. It is a lease without keys, whose ID is ASCII for "kvd-swap".
const IntentLease lease.ID = 0x6b76642d73776170

// intentTTL is the base TTL of IntentLease, in seconds. The lease stores the Intent by having a TTL
// of intentTTL plus the Intent. The base is large because the lease must not expire between the
// removal of a voter and the promotion of a spare.
const intentTTL = 1 << 30

const (
	// requestTimeout bounds a barrier and a request to another member.
	requestTimeout = 3 * time.Second
	// electionPoll is how often a member with priority 0 checks whether it has become the leader.
	electionPoll = 100 * time.Millisecond
)

// Options holds the member's settings.
type Options struct {
	Autopilot bool
	DeadAfter time.Duration
	Spare     bool
	Priority  uint
}

// Peers is the pilot's interface to the other members. All methods are safe for concurrent use.
type Peers interface {
	// RestartState returns the state of another member. If that member runs etcd, RestartState
	// performs a linearizable read there instead, and returns the zero value.
	RestartState(ctx context.Context, m member.Member) (rolling.Member, error)
	// PinLeader calls Pilot.Pin on another member.
	PinLeader(ctx context.Context, m member.Member, leader member.ID) error
	// ActiveSince returns the time at which a member connected, or zero if it is not connected.
	ActiveSince(id member.ID) time.Time
}

// Dependencies are the components that a Pilot uses.
type Dependencies struct {
	ID      member.ID
	Replica *replica.Replica
	Peers   Peers
	// State returns this member's state, as RestartState would on another member.
	State       func(context.Context) rolling.Member
	RestartLock lease.ID
	// Undersized reports whether this member is a learner whose quotas are too small for the data.
	Undersized func() bool
	Notices    *notice.Board
}

// Pilot runs a replacer and a balancer in a member. All methods except Run are safe for concurrent
// use.
type Pilot struct {
	Dependencies
	options Options
	timers  timers
	roles   roles

	replacer replacer // owned by Run
	balancer balancer // owned by Run

	mu          sync.Mutex
	pinned      member.ID
	pinnedUntil time.Time
	slowUntil   time.Time // this member is impaired until then
}

// New returns a pilot. Run starts it.
func New(o Options, d Dependencies) *Pilot {
	timers := newTimers(o.DeadAfter)
	return &Pilot{
		Dependencies: d, options: o, timers: timers, roles: roles{peers: d.Peers, known: map[member.ID]knownRole{}},
		replacer: replacer{Timers: timers}, balancer: balancer{Timers: timers},
	}
}

// Run observes the cluster and acts until ctx is canceled. It returns nil.
func (p *Pilot) Run(ctx context.Context) error {
	interval := min(max(p.timers.TargetReady/2, electionPoll), time.Second)
	tick := interval
	if p.options.Priority == 0 {
		tick = electionPoll
	}
	var leader uint64
	var due time.Time
	for range clock.Every(ctx, tick) {
		if now := p.Replica.Status().Leader; now != leader || !time.Now().Before(due) {
			leader, due = now, time.Now().Add(interval-tick)
			p.poll(ctx)
		}
	}
	return nil
}

// poll carries out decisions until there is nothing more to do now.
func (p *Pilot) poll(ctx context.Context) {
	if p.Replica.Status().Condition.WAL.Slow {
		p.mu.Lock()
		p.slowUntil = time.Now().Add(p.timers.Recovery)
		p.mu.Unlock()
	}
	for {
		o, err := p.observe(ctx)
		if err != nil { // This member is losing leadership, and observes again at the next poll.
			return
		}
		if !p.options.Autopilot || !p.carryOut(ctx, notice.Autopilot, &o, p.replacer.decide(o)) {
			p.carryOut(ctx, notice.LeaderPriority, &o, p.balancer.decide(o))
			return
		}
	}
}

// carryOut acts on a decision and reports it. It returns true if it has changed something.
func (p *Pilot) carryOut(ctx context.Context, mechanism notice.Mechanism, o *observation, d decision) bool {
	if d.Action == actionNone {
		p.Notices.Clear(mechanism)
		return false
	}
	if state, idle := map[action]notice.State{actionWait: notice.Waiting, actionBlocked: notice.Blocked}[d.Action]; idle {
		p.Notices.Post(mechanism, state, d.Reason)
		return false
	}
	what, err := p.act(ctx, o, d)
	switch {
	case ctx.Err() != nil:
	case err != nil:
		p.Notices.Post(mechanism, notice.Waiting, fmt.Sprintf("failed to %s, and will retry: %v", what, err))
	case d.Reason != "":
		p.Notices.Post(mechanism, notice.Acted, d.Reason)
	}
	return err == nil
}

var errNoEffect = errors.New("the cluster rejected the request, possibly because of a concurrent change")

// act performs an action. It returns a description of the action for an error message.
func (p *Pilot) act(ctx context.Context, o *observation, d decision) (what string, err error) {
	fence, name := replica.Fence{Term: o.Term, Voters: ids(o.voters())}, o.member(d.Member).Name
	done := func(v *state.View) bool { return intentOf(v) == d.Intent }
	switch d.Action {
	case actionRecord:
		what, err = "begin replacing "+name, fence.Propose(ctx, p.Replica, state.NewGrant(int64(IntentLease), intentTTL+int64(d.Intent)))
	case actionClear:
		what, err = "end a replacement", fence.Propose(ctx, p.Replica, &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(IntentLease)}})
	case actionRemove:
		what, err = "remove "+name, fence.Change(ctx, p.Replica, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: d.Member})
		done = func(v *state.View) bool { return v.Members.Removed(d.Member) }
	case actionPromote:
		what, err = "promote "+name, fence.Change(ctx, p.Replica, member.Change{ID: d.Member, Promote: true})
		done = func(v *state.View) bool { m, found := v.Members.Member(d.Member); return found && !m.Learner }
	case actionTransfer:
		if d.Member == p.ID {
			return "obtain leadership", replica.RequestLeadership(ctx, p.Replica)
		}
		return "transfer leadership to " + name, p.Replica.Transfer(ctx, d.Member)
	case actionNone, actionWait, actionBlocked:
	}
	if err == nil && !done(p.Replica.View()) {
		err = errNoEffect
	}
	return what, err
}

// intentOf returns the stored intent, or 0. A lease that a client has granted with the same ID
// yields an intent that matches no voters.
func intentOf(v *state.View) Intent {
	l, held := v.Leases.Lease(IntentLease)
	if !held {
		return 0
	}
	return max(Intent(l.TTL-intentTTL), 1)
}

// Owed reports whether autopilot is about to promote a spare in place of a voter that has been removed.
func Owed(v *state.View) bool {
	var voters []member.ID
	for _, m := range v.Members.Members() {
		if !m.Learner {
			voters = append(voters, m.ID)
		}
	}
	return intentOf(v) == IntentFor(voters)
}

// Role returns what this member reports about itself to the others.
func (p *Pilot) Role() *rolling.Role {
	c := p.Replica.Status().Condition
	undersized := p.Undersized() // Clears Spare below, so that leaders too old to know Undersized do not promote this member either.
	p.mu.Lock()
	defer p.mu.Unlock()
	return &rolling.Role{
		Autopilot: p.options.Autopilot, Spare: p.options.Spare && !undersized, Undersized: undersized, Priority: p.options.Priority,
		Impaired: c.WAL.Slow || c.Resigned != "" || time.Now().Before(p.slowUntil),
	}
}

// IsSpare reports whether this member is a learner that waits for autopilot to promote it.
func (p *Pilot) IsSpare() bool {
	self, _ := p.Replica.View().Members.Member(p.ID)
	return self.Learner && p.options.Spare
}

// IsUndersized reports whether this member is a learner whose quotas are too small for the data.
func (p *Pilot) IsUndersized() bool { return p.Undersized() }

// CheckLearner returns an error unless a learner confirms that it could serve as a voter now. The
// leader's record of the learner's progress is not enough, because the record remains after the
// learner has failed.
func (p *Pilot) CheckLearner(ctx context.Context, m member.Member) error {
	if p.Peers.ActiveSince(m.ID).IsZero() {
		return errors.New("it is not connected")
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	s, err := p.Peers.RestartState(ctx, m)
	switch {
	case err != nil:
		return fmt.Errorf("it does not respond: %w", err)
	case s.Unavailable != "":
		return errors.New("it " + s.Unavailable)
	case s.Role != nil && s.Role.Undersized:
		return errors.New("its memory limit or quotas are too small for the data")
	}
	return nil
}

// Pin records that move-leader has chosen a leader.
func (p *Pilot) Pin(leader member.ID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pinned, p.pinnedUntil = leader, time.Now().Add(p.timers.Pin)
}

// AnnouncePin calls Pin on all connected members, if any of them could have a reason to undo the
// move. It must be called before the transfer.
func (p *Pilot) AnnouncePin(ctx context.Context, leader member.ID) {
	p.Pin(leader)
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	others := p.connected(p.Replica.View())
	needed := p.options.Priority != defaultPriority
	for _, m := range others {
		needed = needed || p.roles.stale(m.ID) || p.Priority(m.ID) != defaultPriority
	}
	if !needed {
		return
	}
	var requests sync.WaitGroup
	for _, m := range others {
		// A member that misses the pin applies the priorities, which is safe.
		requests.Go(func() { p.Peers.PinLeader(ctx, m, leader) }) //nolint:errcheck // see above
	}
	requests.Wait()
}

// Priority returns the priority that another member last reported.
func (p *Pilot) Priority(id member.ID) uint {
	if role, _ := p.roles.of(id); role != nil {
		return role.Priority
	}
	return defaultPriority
}

// Spares returns how many of the members are learners that do not count toward max-learners. Spares
// are exempt only if all members have autopilot enabled, because a member without it would refuse
// to start while the limit is exceeded. If there are spares but they are not exempt, the error
// names a member without autopilot.
func (p *Pilot) Spares(ctx context.Context, members []member.Member) (n int, err error) {
	if !p.options.Autopilot {
		return 0, nil
	}
	p.roles.query(ctx, p.connected(p.Replica.View()))
	for _, m := range members {
		role, _ := p.roles.of(m.ID)
		if m.ID == p.ID { // A spare adds learners when it helps with an auto-rejoin.
			role = p.Role()
		} else if !m.HasRun() {
			continue
		}
		if role == nil || !role.Autopilot && !role.Spare {
			err = fmt.Errorf("spares count toward the limit, because %s does not report that autopilot is enabled", m.Name)
		} else if role.Spare && m.Learner {
			n++
		}
	}
	switch {
	case n == 0:
		return 0, nil
	case err != nil:
		return 0, err
	}
	return n, nil
}
