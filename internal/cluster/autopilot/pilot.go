package autopilot

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/replica"
	"kvd/internal/state/member"
)

const (
	// electionPoll is how often a member with priority 0 checks whether it has become the leader.
	electionPoll = 100 * time.Millisecond
	// verifiedFor is how long a spare's data counts as verified.
	verifiedFor = time.Minute
)

// Options holds the member's settings.
type Options struct {
	Autopilot bool
	DeadAfter time.Duration
	Spare     bool
	Priority  uint
}

// Dependencies are the components that a Pilot uses.
type Dependencies struct {
	Surveyor *survey.Surveyor
	Replica  *replica.Replica
	Changer  replace.Changer // for a member that is not the leader
	// PinLeader calls Pilot.Pin on another member.
	PinLeader func(ctx context.Context, m member.Member, leader member.ID) error
	// VerifyCopy returns an error unless a learner's data allows its promotion; see maintenance.Manager.VerifyCopy.
	VerifyCopy func(ctx context.Context, learner member.ID) (isConfirmed bool, err error)
	// Undersized reports whether this member is a learner whose quotas are too small for the data.
	Undersized func() bool
	// LacksCAKeys returns the value of rolling.Role.LacksCAKeys.
	LacksCAKeys func() bool
	// RolesFile stores the members' roles, so that those of dead members survive a restart.
	RolesFile string
	Notices   *health.Board
	Logger    *slog.Logger
}

// Pilot runs a replacer and a balancer in a member. All methods except Run are safe for concurrent
// use.
type Pilot struct {
	Dependencies
	options Options
	timers  timers

	// Run owns these fields.
	replacer    replacer
	balancer    balancer
	verified    member.ID // the spare whose data was last verified
	verifiedAt  time.Time
	isConfirmed bool // a quorum of the voters has that data, without counting copies
	storedRoles []byte

	mu          sync.Mutex
	pinned      member.ID
	pinnedUntil time.Time
	slowUntil   time.Time // this member is impaired until then
}

// New returns a pilot. Run starts it.
func New(o Options, d Dependencies) *Pilot {
	timers := newTimers(o.DeadAfter)
	return &Pilot{Dependencies: d, options: o, timers: timers, replacer: replacer{Timers: timers}, balancer: balancer{Timers: timers}}
}

// Run observes the cluster and acts until ctx is canceled. It returns nil.
func (p *Pilot) Run(ctx context.Context) error {
	p.loadOrDeleteRoles()
	interval := min(max(p.timers.TargetReady/2, electionPoll), time.Second)
	tick := interval
	if p.options.Priority == 0 {
		tick = electionPoll
	}
	var leader uint64
	var due time.Time
	for range clock.Polls(ctx, tick) {
		if now := p.Replica.Status().Leader; now != leader || !time.Now().Before(due) {
			leader = now
			due = time.Now().Add(interval - tick)
			p.poll(ctx)
		}
	}
	return nil
}

// poll takes a survey, and carries out the decisions on it.
func (p *Pilot) poll(ctx context.Context) {
	if p.Replica.Status().Condition.WAL.Slow {
		p.mu.Lock()
		p.slowUntil = time.Now().Add(p.timers.Recovery)
		p.mu.Unlock()
	}
	p.maintainVacancy(ctx)
	o, isCurrent := p.observe(ctx)
	if !isCurrent { // This member is losing leadership, and observes again at the next poll.
		return
	}
	if p.options.Autopilot {
		p.storeRoles(o.Members)
		d := p.replacer.decide(o)
		if d.Steps == nil {
			p.report(ctx, health.Autopilot, d, nil)
		} else {
			p.replace(ctx, &o, d)
			if o, isCurrent = p.observe(ctx); !isCurrent {
				return
			}
		}
	}
	d := p.balancer.decide(o)
	p.report(ctx, health.LeaderPriority, d, p.transfer(ctx, &o, d.Transfer))
}

// maintainVacancy reports a replacement that takes long, and deletes the record of one that has ended.
func (p *Pilot) maintainVacancy(ctx context.Context) {
	c := p.Surveyor.View()
	self, _ := c.Members.Find(c.Self)
	switch v := c.Vacancy(); {
	case self.Learner: // It reports on its own promotion.
	case c.Leader == c.Self && v.Phase == survey.Open && c.RecordAge >= replace.Turn:
		p.Notices.Post(health.Promotion, health.Waiting, "coordinated restarts are waiting for "+v.String())
	default:
		p.Notices.Clear(health.Promotion)
	}
	if !replace.IsObsolete(c) {
		return
	}
	if c = p.Surveyor.Confirm(ctx); !c.Confirmed || !replace.IsObsolete(c) {
		return
	}
	if err := replace.Execute(ctx, p.Changer, replace.Steps{{Kind: replace.Clear}}, nil); err != nil {
		p.Logger.Debug("failed to delete the record of a vacancy; retrying", "error", err)
	}
}

// observe takes a survey. It asks the members only if a decision may depend on their responses, so a
// healthy cluster causes no requests. Otherwise no member is Ready, so nothing can be removed, promoted
// or transferred. observe returns false if this member is a leader that cannot confirm its view.
func (p *Pilot) observe(ctx context.Context) (observation, bool) {
	c := p.Surveyor.View()
	if p.needsResponses(c) {
		if c.Leader == c.Self { // A new leader may not have applied its predecessor's entries yet.
			term := c.Term
			c = p.Surveyor.Confirm(ctx)
			if !c.Confirmed || c.Term != term {
				return observation{}, false
			}
		}
		c = p.Surveyor.Ask(ctx, c)
	}
	o := observation{Cluster: c, Now: time.Now()}
	p.mu.Lock()
	defer p.mu.Unlock()
	if o.Now.Before(p.pinnedUntil) {
		o.Pinned = p.pinned
	}
	return o, true
}

// needsResponses reports whether the roles or the states of the members could lead to a decision.
func (p *Pilot) needsResponses(c survey.Cluster) bool {
	leader, _ := c.Members.Find(c.Leader)
	isLeading := c.Leader == c.Self
	isPreferred := p.options.Priority > survey.DefaultPriority
	mayAct := isLeading || isPreferred || p.options.Autopilot
	if c.Leader == 0 || !mayAct {
		return false
	}
	voters := c.Members.Voters()
	isOutranked := isLeading && voters.Any(func(m survey.Member) bool { return m.Priority() > p.options.Priority })
	lacksVoter := voters.Any(survey.Member.IsDown) || c.Vacancy().Phase == survey.Open
	mayTransfer := isOutranked || isPreferred && leader.IsLegacy()
	mayReplace := p.options.Autopilot && lacksVoter
	return c.Members.Any(p.Surveyor.HasOutdatedRole) || mayTransfer || mayReplace
}

// replace carries out a decision of the replacer. It verifies the spare's data first. That can take
// long, so the steps are taken only at a later poll, on a new survey.
func (p *Pilot) replace(ctx context.Context, o *observation, d decision) {
	spare := d.Steps[slices.IndexFunc(d.Steps, func(s replace.Step) bool { return s.Kind == replace.Promote })].Member
	if p.verified != spare.ID || time.Since(p.verifiedAt) > verifiedFor {
		isConfirmed, err := p.VerifyCopy(ctx, spare.ID)
		if err != nil {
			p.report(ctx, health.Autopilot, holdf(health.Waiting, "a voter is missing, but the spare %s is not promoted: %v",
				spare.Name, err), nil)
			return
		}
		p.verified = spare.ID
		p.verifiedAt = time.Now()
		p.isConfirmed = isConfirmed
		return
	}
	for _, s := range d.Steps {
		if s.Kind == replace.Remove && !s.Member.Learner && !p.isConfirmed {
			p.report(ctx, health.Autopilot, holdf(health.Blocked, "%s is down, but may have the only intact data, because too many of "+
				"the other voters have unverified copies; start it and read its journal, or replace it manually if its disk is lost",
				s.Member.Name), nil)
			return
		}
	}
	err := replace.Execute(ctx, replace.Fenced(p.Replica, o.Cluster), d.Steps, func(s replace.Step) {
		if s.Kind == replace.Remove {
			dead, _ := o.Members.Find(s.Member.ID)
			fault := "was down for"
			if dead.Learner {
				fault = "has not rejoined within"
			}
			p.Notices.Post(health.Autopilot, health.Acted, fmt.Sprintf("removed %s, which %s %s, to replace it with the spare %s",
				dead.Label(), fault, p.timers.DeadAfter, spare.Name))
		}
	})
	p.report(ctx, health.Autopilot, d, err)
}

// transfer makes a member the leader. It does nothing for the ID 0.
func (p *Pilot) transfer(ctx context.Context, o *observation, to member.ID) (err error) {
	switch to {
	case 0:
	case o.Self:
		err = p.Replica.RequestLeadership(ctx)
	default:
		err = p.Replica.Transfer(ctx, to)
	}
	if err != nil {
		target, _ := o.Members.Find(to)
		return fmt.Errorf("transfer leadership to %s: %w", target.Label(), err)
	}
	return nil
}

// report posts the notice of a decision, or the error with which its action has failed.
func (p *Pilot) report(ctx context.Context, mechanism health.Mechanism, d decision, err error) {
	switch {
	case ctx.Err() != nil:
	case err != nil:
		p.Notices.Post(mechanism, health.Waiting, fmt.Sprintf("failed to %v; retrying", err))
	case d.Text == "":
		p.Notices.Clear(mechanism)
	default:
		p.Notices.Post(mechanism, d.State, d.Text)
	}
}

// Pin records that move-leader has chosen a leader.
func (p *Pilot) Pin(leader member.ID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pinned = leader
	p.pinnedUntil = time.Now().Add(p.timers.Pin)
}

// AnnouncePin calls Pin on all connected members, if any of them could have a reason to undo the
// move. It must be called before the transfer.
func (p *Pilot) AnnouncePin(ctx context.Context, leader member.ID) {
	p.Pin(leader)
	ctx, cancel := context.WithTimeout(ctx, survey.RequestTimeout)
	defer cancel()
	others := p.Surveyor.View().Members.Without(p.Surveyor.Self).Where(survey.Member.IsUp)
	mayHavePriority := func(m survey.Member) bool {
		return p.Surveyor.HasOutdatedRole(m) || m.Priority() != survey.DefaultPriority
	}
	if p.options.Priority == survey.DefaultPriority && !others.Any(mayHavePriority) {
		return
	}
	// A member that misses the pin applies the priorities, which is safe.
	parallel.Each(others, func(_ int, m survey.Member) { p.PinLeader(ctx, m.Member, leader) }) //nolint:errcheck // see above
}
