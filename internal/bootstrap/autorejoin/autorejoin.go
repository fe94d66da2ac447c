// Package autorejoin implements the option auto-rejoin, with which a member whose data is missing
// or damaged replaces itself under a new member ID.
//
// The function decide finds out which member a host may replace, and package replace decides whether
// that is safe. The member without data calls decide in a loop, and so does the running member that
// changes the membership on its behalf. DESIGN.md has the safety argument.
package autorejoin

import (
	"slices"
	"time"

	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

// Self describes the member that has no usable data.
type Self struct {
	Name     string           `json:"name"`
	PeerURLs []string         `json:"peer-urls"`
	Damaged  bool             `json:"damaged,omitempty"` // it has data, which cannot be used
	Member   member.ID        `json:"member,omitempty"`  // the ID in that data; 0 if unknown
	Cluster  member.ClusterID `json:"cluster,omitempty"` // the cluster that it belonged to; 0 if unknown
	Initial  bool             `json:"initial,omitempty"` // initial-cluster-state is "new"
	// Running is true if the member is still connected and only asks whether it could be replaced
	// if it stopped.
	Running bool    `json:"running,omitempty"`
	Intent  *Intent `json:"intent,omitempty"` // the result of the last actionRecord step

	TieBreaker bool `json:"tie-breaker,omitempty"` // its leader-priority is 0

	// The following fields let a peer decide whether this is the member's host. See Peer.Elsewhere.
	BuiltinCA  bool     `json:"builtin-ca,omitempty"`
	Instance   string   `json:"instance,omitempty"`   // a random text that identifies this process
	Advertised []string `json:"advertised,omitempty"` // with the built-in CA, the peer URLs that it would serve now
}

// State says what a peer has. Its values are sent between members.
type State string

// The states.
const (
	Silent  State = ""        // it has not responded
	Empty   State = "empty"   // it has no data, and no record of having been a member
	Lost    State = "lost"    // it has no data, but its record shows that it has been a member
	Damaged State = "damaged" // it has unusable data, or is being replaced
	Running State = "running" // it runs as a member
)

// isWaiting reports whether the peer responds, but has no usable data.
func (s State) isWaiting() bool { return s != Silent && s != Running }

// Peer is the response of another member.
type Peer struct {
	Name  string `json:"-"`
	State State  `json:"state"`
	// WasEmpty is true if the peer had no data at some time since the observing process started.
	WasEmpty bool `json:"-"`
	// Obstacle says why the peer cannot change the membership for others, or is empty if it can.
	// The text is worded to follow the peer's name, as in "does not have the CA keys".
	Obstacle string `json:"obstacle,omitempty"`

	// The following fields are set if the peer is Running.
	Cluster member.ClusterID `json:"cluster,omitempty"`
	Members []member.Member  `json:"members,omitempty"`
	// Confirmed is true if Members was read after a linearizable read barrier.
	Confirmed bool `json:"confirmed,omitempty"`

	// The following fields are set only by a Running peer that has auto-rejoin enabled.
	Elections   bool          `json:"elections,omitempty"` // its Raft term shows that an election has begun
	Removed     []member.ID   `json:"removed,omitempty"`
	Connected   []member.ID   `json:"connected,omitempty"` // including the peer itself
	Corrupt     []member.ID   `json:"corrupt,omitempty"`   // the members with a CORRUPT alarm; 0 is the whole cluster
	MaxLearners int           `json:"max-learners,omitempty"`
	Record      survey.Record `json:"vacancy,omitempty"`
	LimitNote   string        `json:"limit-note,omitempty"` // see Cluster.LearnerLimit
	// Elsewhere is true if the peer did not find the asking process at the URLs that
	// Self.registeredURLs returns. The asking host may be a copy of the member's host, or may have a
	// new address.
	Elsewhere bool `json:"elsewhere,omitempty"`

	local *survey.Cluster // the complete survey, if the peer is this process
}

func (p Peer) report() member.Report { return member.Report{Cluster: p.Cluster, Members: p.Members} }

// peerOf returns the response of the running member that has taken a survey.
func peerOf(c survey.Cluster) Peer {
	return Peer{
		State: Running, Cluster: c.ID, Members: c.Members.Membership(), Confirmed: c.Confirmed, Removed: c.Removed, Corrupt: c.Corrupt,
		Connected: c.Members.Where(survey.Member.IsUp).IDs(), Record: c.Record, local: &c,
	}
}

// survey returns the survey on which p is based, as far as p shows it.
func (p Peer) survey() survey.Cluster {
	if p.local != nil {
		return *p.local
	}
	c := survey.Cluster{
		ID: p.Cluster, Members: survey.MembersOf(p.Members), Confirmed: p.Confirmed, Removed: p.Removed,
		Corrupt: p.Corrupt, Alarms: len(p.Corrupt), Record: p.Record,
		RecordAge: replace.Turn, // The peer knows the age, and decides again.
	}
	for i, m := range p.Members {
		c.Members[i].Presence = survey.Down
		if slices.Contains(p.Connected, m.ID) {
			c.Members[i].Presence = survey.Up
		}
	}
	return c
}

// connectedAs returns the ID of the connected member with that name, or 0.
func (p Peer) connectedAs(name string) member.ID {
	for _, m := range p.Members {
		if m.Name == name && slices.Contains(p.Connected, m.ID) {
			return m.ID
		}
	}
	return 0
}

// at returns the member that p lists at this host's peer URLs.
func (s Self) at(p Peer) (member.Member, bool) { return p.report().At(s.PeerURLs) }

// isEmpty reports whether nothing in the data directory shows that a member has run on this host.
func (s Self) isEmpty() bool { return !s.Damaged && s.Intent == nil }

// isNew reports whether nothing on this host shows that it has been a member.
func (s Self) isNew() bool { return s.isEmpty() && s.Cluster == 0 }

// state returns what this host tells the others.
func (s Self) state() State {
	switch {
	case s.isNew():
		return Empty
	case s.isEmpty():
		return Lost
	}
	return Damaged
}

// registeredURLs returns the peer URLs that this host's replacement would have, according to p. It
// returns nil if the host has no member to replace.
func (s Self) registeredURLs(p Peer) []string {
	if m, listed := p.report().Member(s.Member); listed {
		return m.PeerURLs
	}
	if m, listed := s.at(p); listed {
		return m.PeerURLs
	}
	if s.Intent != nil {
		return s.Intent.PeerURLs
	}
	return nil
}

// remedy returns the command with which an operator replaces the member.
func (s Self) remedy() string {
	if s.BuiltinCA {
		return "run 'echo TOKEN | kvd cluster join -' on this host, with a token from 'kvctl cluster invite'"
	}
	return "run 'kvd member rejoin' on this host"
}

func (s Self) cluster() member.ClusterID {
	if s.Intent != nil {
		return s.Intent.Cluster
	}
	return s.Cluster
}

// mayHaveRunWith reports whether p's response shows that this host must not bootstrap, because the
// host may have run before or is not an initial member of p's cluster.
func (s Self) mayHaveRunWith(p Peer) bool {
	if p.State != Running {
		return p.State == Damaged || p.State == Lost
	}
	m, listed := s.at(p)
	isUnusedInitialMember := listed && m.Started() && !m.HasRun()
	mayHaveVoted := p.Elections && !p.WasEmpty
	return !isUnusedInitialMember || mayHaveVoted
}

// isAddedVoterOf reports whether p lists this host as a voter that was added and has not run.
func (s Self) isAddedVoterOf(p Peer) bool {
	m, listed := s.at(p)
	return listed && !m.Learner && !m.Started()
}

// isKnownTo reports whether p knows that this host has run, or has no usable data and so may have
// forgotten it.
func (s Self) isKnownTo(p Peer) bool {
	m, _ := s.at(p)
	return m.Started() || p.State.isWaiting()
}

const (
	// intentFresh is how long after actionRecord the old member may be removed. An older Intent is
	// recorded again, because the new member ID contains a timestamp that should be the time of the
	// replacement.
	intentFresh = time.Minute
	// intentLifetime is how long after actionRecord the new member may be added.
	intentLifetime = 24 * time.Hour
)

// Intent is the plan for one replacement. The host stores it before the old member is removed. The
// stored Intent distinguishes that removal from a removal by an operator or by autopilot.
type Intent struct {
	Cluster  member.ClusterID `json:"cluster"`
	Old      member.ID        `json:"old"`
	New      member.ID        `json:"new"`
	PeerURLs []string         `json:"peer-urls"`
	Promote  bool             `json:"promote"` // the new member is to become a voter
	Voters   []member.ID      `json:"voters"`  // the voters before the removal, in ascending order
}

func (i *Intent) recorded() time.Time { return survey.OriginTime(i.New) }
