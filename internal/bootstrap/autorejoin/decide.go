package autorejoin

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/cluster/hoststate"
	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

// action is the next step of a member that has no usable data. Its values are sent between members.
type action string

// The actions. A replacement consists of actionRecord, actionRemove and actionJoin. actionAdd completes
// an actionRemove that was interrupted.
const (
	actionWait      action = "wait"      // observe again later
	actionBlocked   action = "blocked"   // like actionWait, but an operator must act
	actionBootstrap action = "bootstrap" // start as an initial member of a new cluster
	actionStart     action = "start"     // start as the new member that an operator has added
	actionRecord    action = "record"    // store the Intent durably
	actionRemove    action = "remove"    // remove Intent.Old from the cluster, and add Intent.New
	actionAdd       action = "add"       // add Intent.New as a learner
	actionJoin      action = "join"      // set the old data aside and start as Intent.New
)

// observation is everything that decide takes into account.
type observation struct {
	Self     Self
	Peers    []Peer // every other member that this host knows of, including those that are Silent
	Now      time.Time
	Interval time.Duration // the minimum time between two replacements of one member
}

// decision is the result of decide.
type decision struct {
	Action action `json:"action"`
	// Reason explains actionWait and actionBlocked. It stays the same for as long as its cause does.
	Reason string        `json:"reason,omitempty"`
	Intent *Intent       `json:"intent,omitempty"` // set for the steps of a replacement
	Steps  replace.Steps `json:"-"`                // for actionRemove and actionAdd
	Via    int           `json:"-"`                // for those steps, the index of the peer that they are based on
}

// state returns the state of the notice for actionWait or actionBlocked.
func (d decision) state() health.State {
	if d.Action == actionBlocked {
		return health.Blocked
	}
	return health.Waiting
}

func waitf(format string, args ...any) decision {
	return decision{Action: actionWait, Reason: fmt.Sprintf(format, args...)}
}

func blockedf(format string, args ...any) decision {
	return decision{Action: actionBlocked, Reason: fmt.Sprintf(format, args...)}
}

// decide returns the next step of a member whose data is missing or damaged. The caller performs the
// step, observes again and calls decide again, until the action is actionBootstrap, actionStart or
// actionJoin. Only Self.Intent has to survive a crash. decide is a pure function, and DESIGN.md
// explains why its rules are safe.
func decide(o observation) decision {
	empty := o.Self.isEmpty()
	if o.Self.isNew() && o.Self.Initial && !slices.ContainsFunc(o.Peers, o.Self.mayHaveRunWith) {
		return o.onceAllRespond(actionBootstrap, "a new cluster is bootstrapped only when every member has confirmed that it has no data")
	}
	via := o.bestPeer()
	if via >= 0 {
		d := o.decideWith(o.Peers[via])
		if obstacle := o.Peers[via].Obstacle; obstacle != "" && o.needsHelper(d) {
			return o.noHelper()
		}
		d.Via = via
		return d
	}
	// The addition of a voter can leave a cluster without quorum until that voter starts.
	if empty && slices.ContainsFunc(o.Peers, o.Self.isAddedVoterOf) && !slices.ContainsFunc(o.Peers, o.Self.isKnownTo) {
		return o.onceAllRespond(actionStart, "the cluster has no quorum, so every member must confirm that this one has never run")
	}
	if len(o.Peers) > 0 && !slices.ContainsFunc(o.Peers, func(p Peer) bool { return p.State != Silent || p.Obstacle == "" }) {
		return o.noHelper()
	}
	if o.Self.state() == Lost && !slices.ContainsFunc(o.Peers, func(p Peer) bool { return p.State == Running }) {
		return waitf("this host has been a member of cluster %s, so it does not bootstrap a new one (%s); "+
			"mount its data volume, start the other members, "+
			"or run 'kvd cluster recover'; to start an empty cluster instead, "+
			"delete %s in auto-rejoin-dir on every host and restart", o.Self.Cluster, o.describePeers(), recordFile)
	}
	return waitf("the other members have not confirmed a quorum without this one (%s); "+
		"if quorum is permanently lost, run 'kvd cluster recover' on a host that has the data", o.describePeers())
}

// needsHelper reports whether a step changes the membership, or needs a check of Peer.Elsewhere. The
// host that holds the intent has already passed that check.
func (o observation) needsHelper(d decision) bool {
	if d.Action == actionJoin {
		return o.Self.Intent == nil || o.Self.Intent.New != d.Intent.New
	}
	return d.Action == actionRecord || d.Action == actionRemove || d.Action == actionAdd
}

// elsewhere returns the decision for Peer.Elsewhere.
func (o observation) elsewhere(p Peer) decision {
	return blockedf("this host was not found at the member's peer URL %s, so it may be a copy or have a new address; "+
		"if it should replace that member, %s",
		strings.Join(o.Self.registeredURLs(p), ","), o.Self.remedy())
}

func (o observation) noHelper() decision {
	return blockedf("no running member can change the membership for this one (%s); correct that on one of them, or %s",
		o.obstacles(), o.Self.remedy())
}

// onceAllRespond returns the action if no peer is silent.
func (o observation) onceAllRespond(action action, why string) decision {
	if slices.ContainsFunc(o.Peers, func(p Peer) bool { return p.State == Silent }) {
		return waitf("%s (%s)", why, o.describePeers())
	}
	return decision{Action: action}
}

// bestPeer returns the index of a peer whose membership a quorum has confirmed, or -1. It prefers
// the cluster that this host belongs to, then a peer that can act, and then one that has found
// this host.
func (o observation) bestPeer() int {
	best, bestRank := -1, 0
	for i, p := range o.Peers {
		if !p.Confirmed {
			continue
		}
		rank := 1
		if _, listed := o.Self.at(p); p.Cluster == o.Self.cluster() || listed && o.Self.cluster() == 0 {
			rank += 2
		}
		if p.Obstacle == "" {
			rank++
		}
		rank *= 2
		if !p.Elsewhere {
			rank++
		}
		if rank > bestRank {
			best, bestRank = i, rank
		}
	}
	return best
}

// decideWith decides on the basis of a confirmed membership.
func (o observation) decideWith(p Peer) decision {
	s := o.Self
	here, listed := s.at(p)
	origin, automatic := survey.OriginOf(here)
	isAdded := listed && !here.Started()
	if isAdded && !automatic && !s.Damaged {
		if s.Initial { // A start would fail, unless "kvd member rejoin" first writes its rejoin file.
			return waitf("member %s has been added for this host, but initial-cluster-state is new; set it to existing, or %s",
				here.ID, s.remedy())
		}
		return decision{Action: actionStart}
	}
	state := s.stateIn(p)
	if state == hoststate.Foreign {
		return blockedf("%s is in cluster %s, but this host was a member of cluster %s; "+
			"to join that cluster, replace this member manually", p.Name, p.Cluster, s.cluster())
	}
	if isAdded && automatic && here.Learner && here.ID != s.Member {
		if p.Elsewhere {
			return o.elsewhere(p)
		}
		intent := &Intent{Cluster: p.Cluster, New: here.ID, PeerURLs: here.PeerURLs, Promote: origin.Voter}
		return decision{Action: actionJoin, Intent: intent}
	}
	if s.Member != 0 {
		here, listed = p.report().Member(s.Member)
	}
	switch {
	case listed && s.Member == 0 && here.Name != s.Name:
		return blockedf("the member at this host's peer URL is named %q, not %q; check name and initial-advertise-peer-urls",
			here.Name, s.Name)
	case state == hoststate.Copy, p.Elsewhere && s.Intent != nil:
		return o.elsewhere(p)
	case state == hoststate.Member:
		return o.replace(p, here.ID)
	case s.Intent != nil:
		return o.resume(p)
	}
	return stayOut("this host is not a member of the cluster, or has been removed from it")
}

// stateIn returns what this host is to p's cluster. It offers no evidence for a successor, because
// only an operator may move a host to another cluster.
func (s Self) stateIn(p Peer) hoststate.State {
	_, isListed := s.at(p)
	if s.Member != 0 {
		_, isListed = p.report().Member(s.Member)
	}
	return hoststate.Of(hoststate.Facts{
		HasPast: s.cluster() != 0, Listing: hoststate.ListedIf(isListed),
		Identity: hoststate.Compare(s.cluster(), p.Cluster), IsCopy: p.Elsewhere,
	})
}

func stayOut(why string) decision {
	return blockedf("%s, so it stays out; to use it again, add it as a new member", why)
}

// replace decides whether old may be removed now.
func (o observation) replace(p Peer, id member.ID) decision {
	if p.Obstacle != "" { // Such a peer does not report its connections or alarms.
		return decision{Action: actionRecord}
	}
	c := p.survey()
	old, _ := c.Members.Find(id)
	voters := c.Members.Voters().IDs()
	action, i := actionRemove, o.Self.Intent
	isCurrent := i != nil && i.Old == old.ID && slices.Equal(i.Voters, voters)
	if !isCurrent || o.Now.Sub(i.recorded()).Abs() >= intentFresh {
		action = actionRecord
		i = &Intent{Cluster: p.Cluster, Old: old.ID, PeerURLs: old.PeerURLs, Promote: c.WantsVote(old), Voters: voters}
		for at := o.Now; i.New == 0 || i.New == old.ID || slices.Contains(p.Removed, i.New); at = at.Add(time.Second) {
			i.New = survey.Origin{At: at, Voter: i.Promote}.ID(i.PeerURLs)
		}
	}
	d := o.plan(p, action, i)
	if last, automatic := survey.OriginOf(old.Member); d.Intent != nil && automatic && o.Now.Sub(last.At).Abs() < o.Interval {
		return waitf("this member was already replaced at %s, and is not replaced again before %s (auto-rejoin-interval); check its disk",
			last.At.UTC().Format(time.RFC3339), last.At.Add(o.Interval).UTC().Format(time.RFC3339))
	}
	return d
}

// resume continues a replacement whose old member is no longer in the cluster.
func (o observation) resume(p Peer) decision {
	i := o.Self.Intent
	voters := member.Voters(p.Members)
	_, taken := p.report().At(i.PeerURLs)
	newcomer := slices.ContainsFunc(voters, func(m member.Member) bool {
		origin, _ := survey.OriginOf(m)
		return !slices.Contains(i.Voters, m.ID) && !origin.Voter
	})
	switch {
	case slices.Contains(p.Removed, i.New):
		return stayOut(fmt.Sprintf("member %s, which this host was to become, has been removed", i.New))
	case taken, i.Promote && newcomer && len(voters) >= len(i.Voters):
		return stayOut("another member has taken this one's place")
	case o.Now.Sub(i.recorded()) > intentLifetime:
		return stayOut("the replacement of this member was interrupted more than a day ago")
	case p.Obstacle != "":
		return decision{Action: actionAdd, Intent: i}
	}
	return o.plan(p, actionAdd, i)
}

// plan returns the given action if the replacement that i describes is safe now.
func (o observation) plan(p Peer, action action, i *Intent) decision {
	r := replace.Request{
		Old: i.Old, New: member.Member{ID: i.New, PeerURLs: i.PeerURLs, Learner: true}, TieBreaker: o.Self.TieBreaker,
		Automatic: true, MaxLearners: p.MaxLearners, LimitNote: p.LimitNote,
	}
	if o.Self.Running {
		r.Stop = replace.BeforeRemoval
	}
	switch steps, obstacle := replace.Plan(p.survey(), r); {
	case obstacle == nil:
		return decision{Action: action, Intent: i, Steps: steps}
	case obstacle.NeedsOperator:
		return blockedf("%s", obstacle)
	default:
		return waitf("%s", obstacle)
	}
}

// describePeers lists the state of each peer.
func (o observation) describePeers() string {
	var all []string
	for _, p := range o.Peers {
		text := "is running"
		switch p.State {
		case Silent:
			text = cmp.Or(p.Obstacle, "does not respond")
		case Empty:
			text = "has no data"
		case Lost:
			text = "has lost its data"
		case Damaged:
			text = "has damaged data"
		case Running:
		}
		all = append(all, p.Name+" "+text)
	}
	return cmp.Or(strings.Join(all, ", "), "no other member is known")
}

// obstacles lists the peers that cannot act, with the reasons.
func (o observation) obstacles() string {
	var all []string
	for _, p := range o.Peers {
		if p.Obstacle != "" {
			all = append(all, p.Name+" "+p.Obstacle)
		}
	}
	return strings.Join(all, "; ")
}
