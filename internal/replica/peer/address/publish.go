package address

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/health"
	"kvd/internal/state/member"
)

const (
	// ShortGrace is how long a moved member must have had a quorum before it publishes its
	// configured URLs, provided that another member has dialed it at one of them. The delay gives
	// other members time to reach it at its registered URLs, which would make publishing
	// unnecessary.
	ShortGrace = time.Second
	// LongGrace is how long such a member waits before it reports that no member dials it at all. It
	// is also the time that a signer has to dial a member before its denial counts as a verdict.
	LongGrace = 5 * time.Second
	// SearchTime is how long a moved member looks for a quorum before it asks for an operator. It
	// keeps looking afterward.
	SearchTime = 30 * time.Second
)

// defaultURL is what a restore registers unless it is given a peer URL. No other host can use it.
const defaultURL = "http://localhost:2380"

// decideOwnURLs decides whether this member publishes its configured URLs.
func (o Observations) decideOwnURLs(d *Decision) {
	self, known := o.self()
	hasDefaultURL := len(o.Members) == 1 && slices.Equal(self.PeerURLs, []string{defaultURL}) &&
		!slices.ContainsFunc(o.Configured, loopback)
	switch {
	case !known || !o.Unsettled():
	case !o.Moved():
		d.Settle = o.Settled == nil || o.Quorum > 0 // Without a quorum, a stale membership may match by chance.
	case o.Quorum == 0 && o.Settled == nil && (o.Running < SearchTime || o.reachedAt(self.PeerURLs)):
		// After an upgrade, a member behind NAT looks like one that has moved.
	case o.Quorum == 0:
		d.State, d.Text = o.describeSearch(self, d.Hints)
	case Overlap(self.PeerURLs, alias(o.Configured)):
		if owner, taken := o.registeredAt(o.Configured); taken {
			d.State = health.Waiting
			d.Text = fmt.Sprintf("this member is registered at %s until %s, which is still registered at this address, "+
				"has published its new address or is removed",
				list(self.PeerURLs), label(owner))
		} else {
			d.Publish = o.Configured
		}
	case hasDefaultURL && o.reachedAt(o.Configured):
		d.Publish = o.Configured
	case hasDefaultURL && o.Quorum < LongGrace: // The next round may reach it.
	case o.reachedAt(self.PeerURLs) || slices.Contains(o.DialedAt, ""), o.Settled == nil && len(o.Members) == 1:
		d.Settle = true
	default:
		o.decidePublication(self, d)
	}
}

// decidePublication handles a moved member that has a quorum, and is not reached at its registered
// URLs.
func (o Observations) decidePublication(self member.Member, d *Decision) {
	witnessed := Overlap(o.DialedAt, o.Configured)
	// Reaching itself at a URL is enough only in a single-member cluster. Behind NAT, for example,
	// a member may reach itself at a URL that the other members cannot reach.
	singleMember := len(o.Members) == 1 && o.reachedAt(o.Configured)
	switch {
	case witnessed && o.Quorum >= ShortGrace, singleMember:
		d.Publish = o.Configured
		if _, taken := o.registeredAt(o.Configured); taken {
			d.Publish = alias(o.Configured)
		}
	case o.Quorum >= LongGrace:
		d.State = health.Waiting
		if o.Quorum >= SearchTime {
			d.State = health.Blocked
		}
		d.Text = fmt.Sprintf("no member reaches this one at %s, where it is registered, or at %s, which it advertises; "+
			"check the firewall and initial-advertise-peer-urls; if it has moved and the others run etcd, "+
			"run \"kvctl member update %s --peer-urls=%[2]s\"", list(self.PeerURLs), list(o.Configured), o.Self)
	}
}

// reachedAt reports whether a request to one of the URLs has arrived at this process.
func (o Observations) reachedAt(urls []string) bool {
	return Overlap(o.DialedAt, urls) ||
		slices.ContainsFunc(o.Responses, func(r Response) bool { return r.Instance == o.Instance && contains(urls, r.URL) })
}

// registeredAt returns another member that is registered at one of the URLs.
func (o Observations) registeredAt(urls []string) (member.Member, bool) {
	for _, m := range o.Members {
		if m.ID != o.Self && Overlap(m.PeerURLs, urls) {
			return m, true
		}
	}
	return member.Member{}, false
}

// alias returns other spellings of the URLs, with a zero before the port. The membership rejects a
// URL that another member has registered, so if two members swap addresses, neither could publish
// first. Publishing an alias frees the member's old URL, and the alias leads to the same address as
// its new URL.
func alias(urls []string) (aliases []string) {
	for _, u := range urls {
		port := strings.LastIndexByte(u, ':') + 1
		aliases = append(aliases, u[:port]+"0"+u[port:])
	}
	return aliases
}

// describeSearch says why a moved member has no quorum.
func (o Observations) describeSearch(self member.Member, hints map[member.ID]string) (health.State, string) {
	var missing []string
	for _, m := range o.Members {
		if _, registered := o.registeredResponse(m); m.ID != o.Self && !registered && hints[m.ID] == "" {
			missing = append(missing, label(m))
		}
	}
	text := fmt.Sprintf("this member has moved from %s to %s, and needs a quorum to publish that", list(self.PeerURLs), list(o.Configured))
	if o.Settled == nil {
		text = fmt.Sprintf("this member is registered at %s but advertises %s, "+
			"and needs a quorum to find out whether it has moved", list(self.PeerURLs), list(o.Configured))
	}
	if len(missing) == 0 {
		return health.Waiting, text
	}
	text += "; it has not found " + strings.Join(missing, ", ")
	for _, r := range o.Responses {
		if _, registered := o.registeredAt([]string{r.URL}); o.inCluster(r) && r.Instance == 0 && !registered {
			return health.Blocked, text + fmt.Sprintf("; the member at %s runs etcd, "+
				"which cannot follow a move without a quorum; run kvd there", r.URL)
		}
	}
	if o.Running < SearchTime {
		return health.Waiting, text
	}
	return health.Blocked, text + "; start them, or if they have moved too, " +
		"list their new peer URLs in initial-cluster and restart this member"
}

// describe returns the notice of an isolated process.
func (s CloneStatus) describe() string {
	if s.Original == "" {
		return fmt.Sprintf("this member takes no part in the cluster, because this host may be a copy: %s; "+
			"if this is the real member, keep its data, stop that server if it is a copy or else give it another address, "+
			"and restart this member", s.Suspicion)
	}
	return fmt.Sprintf("this host is a copy and takes no part in the cluster, because the original was found running at %s; "+
		"if the original has been stopped for good and this host has its latest data, delete member/kvd/%s in the data directory "+
		"and restart this member; if the original is in use, stop this member, and delete its data before you add the host "+
		"as a new member; see \"Cloned hosts\" in the manual", s.Original, CloneFile)
}

// DescribeClone returns the notice about a second process that runs as member m.
func DescribeClone(m member.Member, original, clone string) string {
	return fmt.Sprintf("%s runs twice, at %s and at %s, and the second is rejected; stop the one that is the copy",
		label(m), original, clone)
}

func label(m member.Member) string {
	if m.Name == "" {
		return "member " + m.ID.String()
	}
	return "member " + m.Name
}

func list(urls []string) string { return strings.Join(urls, ",") }
