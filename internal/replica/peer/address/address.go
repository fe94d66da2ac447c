// Package address decides what a member does about changed peer addresses: at which URL it dials
// another member, whether a process is a clone, and whether it publishes its own URLs.
//
// The package performs no I/O and reads no clock. peer.Locator collects the observations and carries
// out the decisions. The section "Changed addresses" of ../DESIGN.md explains the rules.
package address

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"kvd/internal/health"
	"kvd/internal/state/member"
	"kvd/internal/transport/localhost"
)

// Instance identifies one run of a member's process. Two instances that respond under one member ID
// at the same time are a member and its clone. Zero stands for etcd.
type Instance uint64

// Response is what a server said about itself when it was asked at URL.
type Response struct {
	URL      string           `json:"-"`
	Cluster  member.ClusterID `json:"cluster"`
	History  member.History   `json:"history"`
	Member   member.ID        `json:"member"` // zero if Instance is zero
	Instance Instance         `json:"instance"`
	// Claims lists the URLs at which the server wants to be dialed. See Observations.Claims.
	Claims []string `json:"claims"`
	// Clone means that the server is isolated. It then shows nothing against another process with its ID.
	Clone bool `json:"clone,omitempty"`
}

// CloneFile is the name of the file in member/kvd that stores CloneStatus.Original.
const CloneFile = "clone.json"

// CloneStatus says whether this process is a clone. The zero value means that there is no sign of that.
// At most one field is set. Neither is withdrawn while the process runs, because a clone does not know
// the votes that its original has cast.
type CloneStatus struct {
	// Original is the URL of the process that was copied. It is a verdict, which is stored with the
	// member's data.
	Original string
	// Suspicion describes a sign that a real member can see too. It ends with the process.
	Suspicion string
}

// Isolated reports whether the process must neither send nor receive Raft messages.
func (s CloneStatus) Isolated() bool { return s != CloneStatus{} }

// Observations holds what a member knows at the end of a round of requests.
type Observations struct {
	Self     member.ID
	Instance Instance
	Cluster  member.ClusterID
	History  member.History
	Members  []member.Member // the local membership, which may be stale

	Configured []string // the advertised peer URLs
	// Settled holds the peer URLs that the member advertised when Decision.Settle was last true,
	// and is stored with the member's data. It is nil if the member has never settled. It is empty,
	// but not nil, from just before the member publishes new URLs until it settles again.
	Settled []string
	// Clone is Decision.Clone of the previous round.
	Clone CloneStatus
	// Rejected means that another member has recently rejected this process as a clone.
	Rejected bool
	// Denied is for how long a signer has denied this member a certificate for its new address,
	// because a server with its ID responds at the old one.
	Denied time.Duration

	// Listed holds the peer URLs that this member's own configuration or DNS give for the cluster.
	Listed []string
	// Responses holds the responses of this round. It must not omit any that came from a registered
	// URL.
	Responses []Response
	// DialedAt lists the URLs at which other members last dialed this process. An empty string
	// stands for a member that does not report the URL that it dialed. Such a member dials only
	// registered URLs.
	DialedAt []string

	Quorum  time.Duration // for how long a quorum has confirmed Members; zero if none does
	Running time.Duration // for how long this process has run
}

// Decision is what a member must do after a round.
type Decision struct {
	// Hints holds the URL to dial for each member that is not at its registered URLs.
	Hints map[member.ID]string
	Clone CloneStatus
	// Publish holds the peer URLs that this member must register, or is nil.
	Publish []string
	// Settle means that the configured URLs need no publication, and must be stored as Settled.
	Settle bool

	// State and Text say why the member is not acting. State is empty if there is nothing to say.
	State health.State
	Text  string
}

// Decide applies all rules to the observations of one round.
func Decide(o Observations) Decision {
	d := Decision{Hints: map[member.ID]string{}, Clone: o.cloneStatus()}
	if d.Clone.Isolated() {
		d.State = health.Blocked
		d.Text = d.Clone.describe()
		return d
	}
	for _, m := range o.Members {
		if hint := o.hint(m); hint != "" && m.ID != o.Self {
			d.Hints[m.ID] = hint
		}
	}
	o.decideOwnURLs(&d)
	for _, m := range o.Members {
		if first, second := o.duplicates(m); second != "" && !o.Rejected {
			d.State = health.Blocked
			d.Text = DescribeClone(m, first, second)
		}
	}
	return d
}

// OriginalOf returns the URL at which another process runs as member id, or "" if there is none. The
// responses must come from the URLs at which that member is dialed, and must have been requested
// after this member first heard from the given instance. If there is an original, the instance is a
// clone, and its requests must be rejected for as long as it runs.
func (o Observations) OriginalOf(id member.ID, instance Instance) string {
	for _, r := range o.Responses {
		if o.mayBe(r, id) && r.Instance != instance {
			return r.URL
		}
	}
	return ""
}

// Moved reports whether this member has an address that it may have to publish. A member whose
// configuration has not changed has not moved, whatever an operator has registered for it.
func (o Observations) Moved() bool {
	self, known := o.self()
	return known && o.Unsettled() && !Overlap(o.Configured, self.PeerURLs) && MayReplace(o.Configured, self.PeerURLs)
}

// MayReplace reports whether URLs may take the place of the registered ones. A member that has lost
// its configuration advertises plaintext on localhost, which is not a move.
func MayReplace(urls, registered []string) bool {
	return len(urls) > 0 && !slices.ContainsFunc(urls, func(u string) bool {
		losesTLS := !Secure(u) && slices.ContainsFunc(registered, Secure)
		return losesTLS || loopback(u) && !slices.ContainsFunc(registered, loopback)
	})
}

func loopback(url string) bool {
	at, err := netip.ParseAddrPort(hostPort(url))
	return err == nil && at.Addr().IsLoopback() || localhost.Names(hostPort(url))
}

// Unsettled reports whether the configured URLs have changed since the last Decision.Settle.
func (o Observations) Unsettled() bool {
	return o.Settled == nil || !member.SameURLs(o.Settled, o.Configured)
}

// Claims returns the URLs at which this member wants to be dialed.
func (o Observations) Claims() []string {
	self, _ := o.self()
	switch {
	case o.Clone.Isolated():
		return nil
	case o.Moved():
		return o.Configured
	}
	return self.PeerURLs
}

func (o Observations) self() (member.Member, bool) {
	at := slices.IndexFunc(o.Members, func(m member.Member) bool { return m.ID == o.Self })
	if at < 0 {
		return member.Member{}, false
	}
	return o.Members[at], true
}

// inCluster reports whether a response comes from this cluster.
func (o Observations) inCluster(r Response) bool {
	return r.Cluster == o.Cluster && !o.History.Contradicts(r.History)
}

// mayBe reports whether a response comes from member id, or from a member that does not tell its ID.
func (o Observations) mayBe(r Response, id member.ID) bool {
	return o.inCluster(r) && (r.Member == id || r.Instance == 0) && !r.Clone
}

// registeredResponse returns the response of m from one of its registered URLs.
func (o Observations) registeredResponse(m member.Member) (Response, bool) {
	at := slices.IndexFunc(o.Responses, func(r Response) bool { return o.mayBe(r, m.ID) && contains(m.PeerURLs, r.URL) })
	if at < 0 {
		return Response{}, false
	}
	return o.Responses[at], true
}

// duplicates returns the URLs of two processes that both run as m, the registered one first. second is
// empty if there is at most one.
func (o Observations) duplicates(m member.Member) (first, second string) {
	one, found := o.registeredResponse(m)
	for _, r := range o.Responses {
		switch {
		case !o.inCluster(r) || r.Member != m.ID:
		case !found:
			one = r
			found = !r.Clone
		case r.Instance != one.Instance && !contains(m.PeerURLs, r.URL):
			return one.URL, r.URL
		}
	}
	return "", ""
}

// cloneStatus decides whether this process is a clone. A suspicion can still become a verdict.
func (o Observations) cloneStatus() CloneStatus {
	hasReason := (o.Moved() || o.Rejected || o.Clone.Isolated()) && len(o.Members) > 1
	if o.Clone.Original != "" || !hasReason {
		return o.Clone
	}
	if original := o.original(); original != "" {
		return CloneStatus{Original: original}
	}
	return CloneStatus{Suspicion: cmp.Or(o.Clone.Suspicion, o.suspicion())}
}

// original returns the URL of another process that runs under this member's ID and makes this process's
// data dispensable, or "".
//
// Neither a rejection nor a denial is enough. The other member may dial a stale copy of this one, or
// have found this very process at its old address.
func (o Observations) original() string {
	self, _ := o.self()
	staleAtRegisteredURL := false
	for _, r := range o.Responses {
		if !o.mayBe(r, o.Self) || r.Instance == 0 || r.Instance == o.Instance {
			continue
		}
		registered := contains(self.PeerURLs, r.URL)
		theirs := r.History.Applied.Index
		ours := o.History.Applied.Index
		// In the second case, this process has the address that its original has left.
		if registered && theirs >= ours || o.Rejected && theirs > ours {
			return r.URL
		}
		staleAtRegisteredURL = staleAtRegisteredURL || registered
	}
	// The original rejects connections from an address that is not in this member's certificate.
	if o.Denied >= LongGrace && !staleAtRegisteredURL && !o.reachedAt(self.PeerURLs) {
		return list(self.PeerURLs)
	}
	return ""
}

// suspicion describes a weaker sign that this process is a clone, or returns "".
func (o Observations) suspicion() string {
	self, _ := o.self()
	switch r, found := o.registeredResponse(self); {
	case found && r.Instance == 0:
		return fmt.Sprintf("a member that runs etcd responds at %s, where this one is registered", r.URL)
	case found && r.Instance != o.Instance:
		return fmt.Sprintf("another process with this member's ID, but with older data, responds at %s", r.URL)
	}
	for _, m := range o.Members {
		// The whole cluster may have been copied.
		first, second := o.duplicates(m)
		if o.Moved() && m.ID != o.Self && contains(m.PeerURLs, first) && contains(o.Listed, second) {
			return fmt.Sprintf("its configuration lists %s, where a copy of %s runs", second, label(m))
		}
	}
	return ""
}

// hint returns the URL at which m must be dialed, or "" for its registered URLs.
func (o Observations) hint(m member.Member) string {
	_, registered := o.registeredResponse(m)
	if _, duplicate := o.duplicates(m); registered || duplicate != "" {
		return ""
	}
	for _, r := range o.Responses {
		if o.inCluster(r) && r.Member == m.ID && contains(r.Claims, r.URL) && MayReplace([]string{r.URL}, m.PeerURLs) {
			return r.URL
		}
	}
	return ""
}

// Secure reports whether a URL uses TLS.
func Secure(url string) bool {
	return strings.HasPrefix(url, "https://") || strings.HasPrefix(url, "unixs://")
}

// hostPort strips the scheme from a URL, because a migration to TLS is not a move.
func hostPort(url string) string {
	_, rest, _ := strings.Cut(strings.TrimRight(url, "/"), "://")
	return rest
}

func contains(urls []string, url string) bool {
	return slices.ContainsFunc(urls, func(u string) bool { return hostPort(u) == hostPort(url) })
}

// Overlap reports whether two lists have an address in common. Unlike member.ShareURL, it ignores the scheme.
func Overlap(a, b []string) bool {
	return slices.ContainsFunc(a, func(u string) bool { return contains(b, u) })
}
