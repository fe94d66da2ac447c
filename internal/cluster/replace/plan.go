// Package replace plans and performs the replacement of a member. "kvd member rejoin", "kvd cluster
// join", auto-rejoin and autopilot differ only in the [Request] that they pass to [Plan], and in the
// [Changer] through which [Execute] reaches the cluster. ../DESIGN.md has the safety argument.
package replace

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

// Request asks for the removal of a member, for the addition of one, or for both.
type Request struct {
	Old member.ID // the member to remove; it may be 0, or be gone already
	// Stop says when Old stops, if it is still running.
	Stop Stop
	// TieBreaker is true if the requester knows that Old is a tie-breaker. The survey may not know.
	TieBreaker bool
	// New is the member to add, unless it has no peer URLs. With the ID 0, the cluster chooses one. A
	// new learner promotes itself, because only its host knows when it is ready.
	New member.Member
	// Spare is the learner to promote in place of a voter, or 0.
	Spare member.ID
	// Automatic is true if no operator has asked for the change.
	Automatic bool

	// MaxLearners is the number of learners that the cluster accepts once Old has left, and LimitNote
	// says why spares count toward it, if they do.
	MaxLearners int
	LimitNote   string
}

// Stop says when the member to be removed stops.
type Stop uint8

// The times at which it stops.
const (
	Stopped       Stop = iota // it must be down already
	BeforeRemoval             // the others must therefore have quorum while it is still a member
	AfterRemoval              // it votes for its own removal
)

// Kind is the kind of a Step.
type Kind uint8

// The kinds. Each step is one ordinary log entry, which etcd understands.
const (
	Record  Kind = iota // record the vacancy
	Remove              // remove Step.Member
	Disarm              // clear the CORRUPT alarm of the removed Step.Member, which stops all requests
	Add                 // add Step.Member
	Promote             // promote Step.Member
	Clear               // delete the record
)

// Step is one change to the cluster.
type Step struct {
	Kind   Kind
	Member member.Member
	Record survey.Record // for the kind Record
}

// Steps is a plan.
type Steps []Step

// Has reports whether the plan has a step of the given kind.
func (steps Steps) Has(kind Kind) bool {
	return slices.ContainsFunc(steps, func(s Step) bool { return s.Kind == kind })
}

// Cause classifies an Obstacle.
type Cause uint8

// The causes.
const (
	NoQuorum        Cause = iota // the cluster has no quorum, or would lose it
	StillRunning                 // the member to remove is not known to be down
	Busy                         // another operation is in progress
	TooManyLearners              // the new member could not be added
	Unsafe                       // the change could lose data or keys
)

// Obstacle is the reason why a request cannot be carried out now.
type Obstacle struct {
	Cause Cause
	// Reason stays the same for as long as its cause does. It ends with the remedy, if there is one.
	Reason        string
	NeedsOperator bool // waiting does not help
}

func (o *Obstacle) Error() string { return o.Reason }

// State returns the state of a notice that reports the obstacle.
func (o *Obstacle) State() health.State {
	if o.NeedsOperator {
		return health.Blocked
	}
	return health.Waiting
}

func waitf(cause Cause, format string, args ...any) *Obstacle {
	return &Obstacle{Cause: cause, Reason: fmt.Sprintf(format, args...)}
}

func blockedf(cause Cause, format string, args ...any) *Obstacle {
	return &Obstacle{Cause: cause, Reason: fmt.Sprintf(format, args...), NeedsOperator: true}
}

// Plan returns the steps that remain to carry out a request, or the reason to wait. It is a pure
// function. After a failed step or a crash, the caller takes a new survey and calls Plan again.
//
// Plan returns no step unless all of them can be expected to succeed, so that a member is not removed
// when its successor could not be added.
func Plan(c survey.Cluster, r Request) (Steps, *Obstacle) {
	p := planner{Cluster: c, Request: r, vacancy: c.Vacancy()}
	p.old, p.removes = c.Members.Find(r.Old)
	p.adds = len(r.New.PeerURLs) > 0 && !c.Members.Without(r.Old).Any(p.isNew)
	for _, check := range []func() *Obstacle{p.checkQuorum, p.checkData, p.checkTurn, p.checkLearners} {
		if obstacle := check(); obstacle != nil {
			return nil, obstacle
		}
	}
	return p.steps(), nil
}

// planner holds the inputs of Plan, and the facts that several rules share.
type planner struct {
	survey.Cluster
	Request
	vacancy survey.Vacancy
	old     survey.Member
	removes bool // Old is still a member
	adds    bool // New is not a member yet
}

// isNew reports whether m is the new member, which an interrupted attempt has added.
func (p *planner) isNew(m survey.Member) bool {
	return !m.Started() && member.ShareURL(m.PeerURLs, p.New.PeerURLs)
}

func (p *planner) removesVoter() bool { return p.removes && !p.old.Learner }

// checkQuorum makes sure that the cluster has quorum before, between and after the steps. Removing a
// member that is down never raises the number of running voters that a quorum needs, and neither a
// new learner nor the promotion of a running one does.
func (p *planner) checkQuorum() *Obstacle {
	others := p.Members.Without(p.Old)
	isOther := func(m survey.Member) bool { return m.ID != p.Old && m.IsUp() }
	// Confirmed shows that there is quorum without a member that is down. An automatic mechanism also
	// must reach that quorum, because an observer that reaches few members cannot tell which are down.
	needsWitnesses := p.Stop == BeforeRemoval || p.Automatic
	switch {
	case !p.Confirmed:
		absent := p.Members.Voters().Where(func(m survey.Member) bool { return !isOther(m) })
		return waitf(NoQuorum, `the cluster has no quorum without %s; `+
			`start the members that are down, or run "kvd cluster recover" on a surviving host`, absent)
	case p.removes && len(others.Voters()) == 0:
		return blockedf(Unsafe, `%s is the only voter of its cluster, so no other member can supply the data; `+
			`restore it from a snapshot or backup with "kvd cluster recover --from"`, p.old)
	case p.removes && p.Stop == Stopped && !p.old.IsDown():
		return waitf(StillRunning, "member %s, %s, is running or is still connected; "+
			"if it runs on another host, check this host's name and peer URL", p.Old, p.old)
	case !p.removes:
	case p.Stop == AfterRemoval && !others.FormQuorum(isOther), needsWitnesses && !p.Members.FormQuorum(isOther):
		return waitf(NoQuorum, "too few of the other voters (%s) respond to keep quorum without %s; start them",
			others.Voters().Labels(), p.old.Label())
	case p.removesVoter() && p.Spare != 0 && !p.Members.FormQuorum(survey.Member.IsReady):
		return waitf(NoQuorum, "waiting for a quorum of healthy voters before replacing it")
	}
	return nil
}

// checkData makes sure that a removal does not give up the only intact copy of the data or of the CA
// keys. An operator may know better than another member's alarm, but an automatic mechanism does not.
func (p *planner) checkData() *Obstacle {
	others := p.Members.Without(p.Old)
	isCorrupt := func(m survey.Member) bool { return slices.Contains(p.Corrupt, m.ID) }
	isIntact := func(m survey.Member) bool { return !isCorrupt(m) }
	mayHaveKeys := func(m survey.Member) bool { return m.IsUp() && (m.Role == nil || !m.Role.LacksCAKeys) }
	switch {
	case !p.removes:
	case p.Spare != 0 && p.Alarms > 0:
		return blockedf(Unsafe, `an alarm prevents its replacement; see "kvctl alarm list"`)
	case slices.Contains(p.Corrupt, 0):
		return blockedf(Unsafe, "the whole cluster has a CORRUPT alarm, so any member may have the only correct copy of the data; "+
			`follow "Data corruption on one member" in the disaster recovery guide`)
	case p.Automatic && others.Any(isCorrupt):
		return blockedf(Unsafe, "the cluster has a CORRUPT alarm that is not this member's, "+
			"so the others' data cannot be trusted; run 'kvctl doctor'")
	case isIntact(p.old) && !others.Voters().Any(isIntact):
		return blockedf(Unsafe, "the CORRUPT alarm is for %s, not for this member; run this command there", others.Voters())
	case p.Spare != 0 && p.removesVoter() && !others.Any(mayHaveKeys):
		return blockedf(Unsafe, `no running member holds the CA keys, so it may hold the only copy; `+
			`start it, or see "Lost CA keys" in the disaster recovery guide`)
	}
	return nil
}

// Turn is how long a record keeps other replacements of voters from beginning. It is bounded, because a
// replacement that is stuck must never prevent the repair of another member. While one takes longer,
// its learner and max-learners keep the order.
const Turn = 20 * time.Second

// checkTurn allows one replacement of a voter at a time. A request that continues a replacement does
// not wait, and neither does one for a learner, on which a replacement may depend.
func (p *planner) checkTurn() *Obstacle {
	v := p.vacancy
	isActive := p.Cluster.Record != 0 && (v.Phase == survey.Pending || v.Phase == survey.Open) && p.RecordAge < Turn
	origin, _ := survey.OriginOf(p.New)
	switch {
	case p.adds && p.Automatic && origin.Voter && !p.removes && v.Phase == survey.Open && v.ForSpare:
		return waitf(Busy, "autopilot is promoting a spare in place of a removed voter")
	case !p.removesVoter():
	case isActive && p.Cluster.Record != p.record() && len(p.Corrupt) == 0: // A CORRUPT alarm is an outage.
		return waitf(Busy, "another voter is being replaced")
	case p.Spare != 0 && p.RestartLock:
		return waitf(Busy, "waiting for the restart lock to be released before replacing it")
	}
	return nil
}

// checkLearners makes sure that the cluster accepts the new learner.
func (p *planner) checkLearners() *Obstacle {
	learners := p.Members.Without(p.Old).Where(func(m survey.Member) bool { return m.Learner })
	isTemporary := func(m survey.Member) bool { return p.WantsVote(m) || !m.Started() }
	switch {
	case !p.adds, !p.New.Learner, len(learners) < p.MaxLearners:
		return nil
	case learners.Any(isTemporary):
		joining := learners.Where(isTemporary)[0]
		return waitf(TooManyLearners, "another host is currently joining at %s (if it will not finish, run kvctl member remove %s), "+
			"and the cluster accepts no more learners", strings.Join(joining.PeerURLs, ","), joining.ID)
	}
	remedy := "raise max-learners on all members"
	if down := p.Members.Without(p.Old).Voters().Where(survey.Member.IsDown); len(down) > 0 && p.MaxLearners > 0 {
		remedy = "max-learners counts as 1 while a voter is down, so first start or remove " + down.Labels()
	}
	obstacle := blockedf(TooManyLearners, "this member must join as a learner, but the cluster accepts only %d and has %d (%s); "+
		"%s, or remove a learner", p.MaxLearners, len(learners), learners.Labels(), remedy)
	if p.LimitNote != "" {
		obstacle.Reason += " (" + p.LimitNote + ")"
	}
	return obstacle
}

// record returns the record of the vacancy that the removal of Old leaves.
func (p *planner) record() survey.Record {
	return survey.NewRecord(p.Members, p.old, p.TieBreaker || p.old.IsTieBreaker(), p.Spare != 0)
}

func (p *planner) steps() (steps Steps) {
	var recording Steps
	continuesVacancy := p.old.Learner && p.Cluster.Record != 0 && p.vacancy.Phase == survey.Open
	isRecorded := p.Cluster.Record == p.record() || continuesVacancy
	if p.removes && p.WantsVote(p.old) && !isRecorded {
		if p.Cluster.Record != 0 {
			recording = append(recording, Step{Kind: Clear})
		}
		recording = append(recording, Step{Kind: Record, Record: p.record()})
	}
	if p.Alarms == 0 {
		steps = append(steps, recording...)
	}
	if p.removes {
		steps = append(steps, Step{Kind: Remove, Member: p.old.Member})
	}
	disarmed := 0
	for _, id := range p.Corrupt {
		if _, stays := p.Members.Without(p.Old).Find(id); id != 0 && !stays {
			steps = append(steps, Step{Kind: Disarm, Member: member.Member{ID: id}})
			disarmed++
		}
	}
	// A cluster with an alarm grants no lease. Meanwhile, the alarm keeps the voters from restarting.
	if p.Alarms > 0 && disarmed == p.Alarms {
		steps = append(steps, recording...)
	}
	if p.adds {
		steps = append(steps, Step{Kind: Add, Member: p.New})
	}
	if spare, found := p.Members.Find(p.Spare); found {
		steps = append(steps, Step{Kind: Promote, Member: spare.Member}, Step{Kind: Clear})
	}
	return steps
}
