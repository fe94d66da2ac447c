package survey

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"kvd/internal/base/parallel"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/transport/httpproxy"
	"kvd/internal/transport/localhost"
)

// dialTimeout is how long a host may take to accept a connection before it counts as down.
const dialTimeout = 5 * time.Second

// ErrDown is Member.Err if no member with data runs at the peer URLs.
var ErrDown = errors.New("it does not respond")

// Observer describes the process that surveys a cluster from the outside.
type Observer struct {
	Cluster member.ClusterID // of the data on its host; 0 if there is none
	ID      member.ID        // of the data on its host; 0 if there is none
	Members []member.Member  // according to that data
	// URLs are the peer URLs that lead to its host now. They are not probed, because a connection to a
	// socket unit would start the member.
	URLs []string
}

// others returns the observer's other members. If the address of one of them now leads to the observer's
// host, the two hosts have probably swapped, so that member gets the observer's listed URLs.
func (o Observer) others() []member.Member {
	self, isListed := member.Report{Members: o.Members}.Member(o.ID)
	all := MembersOf(o.Members).Without(o.ID).Membership()
	for i, m := range all {
		if isListed && member.ShareURL(m.PeerURLs, o.URLs) {
			all[i].PeerURLs = self.PeerURLs
		}
	}
	return all
}

// Hosts probes the observer's other members, the given ones, and then the further members that the
// responses from the observer's cluster list. The lists may be outdated, so each result describes the
// member that has responded, which may be another one or belong to another cluster.
func Hosts(ctx context.Context, client Prober, o Observer, more []member.Member) Members {
	probed := slices.Clone(o.URLs)
	probeNew := func(candidates []member.Member) Members {
		var unprobed []member.Member
		for _, m := range candidates {
			isOwn := o.ID != 0 && m.ID == o.ID
			if !isOwn && !member.ShareURL(m.PeerURLs, probed) {
				unprobed = append(unprobed, m)
				probed = append(probed, m.PeerURLs...)
			}
		}
		return Probe(ctx, client, unprobed)
	}
	first := append(o.others(), more...)
	var former Members
	var probing sync.WaitGroup
	probing.Go(func() { former = o.probeFormerAddress(ctx, client, first) })
	all := probeNew(first)
	probing.Wait()
	for _, m := range former {
		all = append(all, m)
		probed = append(probed, m.PeerURLs...)
	}
	var listed []member.Member
	for _, m := range all.RunningIn(o.Cluster) {
		listed = append(listed, m.Report.Members...)
	}
	all = append(all, probeNew(listed)...)
	running := all.RunningIn(o.Cluster)
	return all.Where(func(m Member) bool {
		_, hasMoved := running.Find(m.ID)
		return !m.IsDown() || !hasMoved
	})
}

// probeFormerAddress returns the member that has taken the observer's listed address, if the observer has moved
// and none of the given members is listed there. Any other server at that address is irrelevant.
func (o Observer) probeFormerAddress(ctx context.Context, client Prober, others []member.Member) Members {
	self, _ := member.Report{Members: o.Members}.Member(o.ID)
	if _, isTaken := (member.Report{Members: others}).At(self.PeerURLs); isTaken || member.ShareURL(self.PeerURLs, o.URLs) {
		return nil
	}
	return Probe(ctx, client, []member.Member{{Name: "a member", PeerURLs: self.PeerURLs}}).Where(func(m Member) bool {
		isOtherMember := m.IsUp() && m.Report.Cluster == o.Cluster && m.ID != 0 && m.ID != o.ID
		return isOtherMember || errors.Is(m.Err, peer.ErrRemoved)
	})
}

// Probe asks the members concurrently, through their peer ports.
func Probe(ctx context.Context, client Prober, members []member.Member) Members {
	all := MembersOf(members)
	parallel.Each(all, func(i int, _ Member) { all[i].probe(ctx, client) })
	return all
}

func (m *Member) probe(ctx context.Context, client Prober) {
	m.Presence = Down
	m.Err = ErrDown
	for _, url := range m.PeerURLs {
		mayBeOpen := strings.HasPrefix(url, "unix") || Accepts(ctx, url)
		viaProxy := isProxied(url) // A proxy may forward a request although it opens no tunnel.
		if !mayBeOpen && !viaProxy {
			continue
		}
		report, err := client.Report(ctx, url)
		if err == nil {
			m.Presence = Up
			m.Err = nil
			m.Report = report
			m.describe(ctx, client, url)
			return
		}
		isClosed := errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.ECONNREFUSED)
		if viaProxy { // Any other error may be the proxy's own.
			isClosed = !mayBeOpen && !errors.Is(err, peer.ErrRemoved)
		}
		if !isClosed && !client.AwaitsRejoin(ctx, url) {
			m.Presence = Unknown
			m.Err = err
		}
	}
}

// describe completes m, which has responded at url.
func (m *Member) describe(ctx context.Context, client Prober, url string) {
	// etcd does not tell its ID, so the responder is the one that its own list has at this URL.
	responder, found := m.Report.At([]string{url})
	if status, err := client.MemberStatus(ctx, url); err == nil {
		m.PeerStatus = &status
		responder, found = m.Report.Member(status.Member)
	}
	if found {
		responder.PeerURLs = m.PeerURLs
		m.Member = responder
	}
	if m.PeerStatus == nil || m.PeerStatus.HasLeader { // Without a leader, the request would only time out.
		m.HasQuorum = hasQuorum(ctx, client, url)
	}
}

// Client is the part of *peer.Client that WithQuorum uses.
type Client interface {
	Report(ctx context.Context, url string) (member.Report, error)
	DowngradeEnabled(ctx context.Context, url string) (bool, error)
}

// Prober is the part of *peer.Client that Hosts and Probe use.
type Prober interface {
	Client
	MemberStatus(ctx context.Context, url string) (peer.MemberStatus, error)
	AwaitsRejoin(ctx context.Context, url string) bool
}

// hasQuorum reports whether the member at url completes a linearizable read. kvd and etcd both serve the
// downgrade status with one.
func hasQuorum(ctx context.Context, client Client, url string) bool {
	_, err := client.DowngradeEnabled(ctx, url)
	return err == nil
}

// WithQuorum returns the members that have quorum in the cluster, each with the peer URL at which it has
// responded. A member that reports the caller as removed counts too, because its cluster has continued.
// Unlike Probe, WithQuorum waits for a member that has no leader, because an election may be under way.
func WithQuorum(ctx context.Context, client Client, cluster member.ClusterID, members Members) Members {
	var all Members = parallel.Map(members, func(m Member) Member {
		at := slices.IndexFunc(m.PeerURLs, func(url string) bool {
			report, err := client.Report(ctx, url)
			isInCluster := err == nil && report.Cluster == cluster
			return errors.Is(err, peer.ErrRemoved) || isInCluster && hasQuorum(ctx, client, url)
		})
		m.HasQuorum = at >= 0
		if m.HasQuorum {
			m.PeerURLs = []string{m.PeerURLs[at]}
		}
		return m
	})
	return all.Where(func(m Member) bool { return m.HasQuorum })
}

// Accepts reports whether a TCP connection to any of the URLs succeeds, either directly or through the
// proxy in HTTPS_PROXY. It tries both, because a command may have another environment than the members.
func Accepts(ctx context.Context, urls ...string) bool {
	return slices.ContainsFunc(urls, func(text string) bool {
		u, err := url.Parse(text)
		if err != nil {
			return false
		}
		conn, err := localhost.Dial(ctx, &net.Dialer{Timeout: dialTimeout}, "tcp", u.Host)
		if err != nil && isProxied("https://"+u.Host) {
			limited, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			conn, err = httpproxy.Dial(limited, "tcp", u.Host)
		}
		if err != nil {
			return false
		}
		conn.Close()
		return true
	})
}

// isProxied reports whether the environment selects a proxy for HTTP requests to a URL.
func isProxied(text string) bool {
	u, err := url.Parse(text)
	if err != nil {
		return false
	}
	via, err := http.ProxyFromEnvironment(&http.Request{URL: u})
	return err == nil && via != nil
}

// The following methods interpret the results of Probe.

// RunningIn returns the members that have responded as members of the cluster.
func (all Members) RunningIn(cluster member.ClusterID) Members {
	return all.Where(func(m Member) bool { return m.IsUp() && m.Report.Cluster == cluster })
}

// AreQuorumOf reports whether the members that have responded are a quorum of the reported cluster.
// The last argument is the ID of one more member to count, or 0.
func (all Members) AreQuorumOf(r member.Report, also member.ID) bool {
	running := all.RunningIn(r.Cluster).IDs()
	return member.FormQuorum(r.Members, func(m member.Member) bool { return m.ID == also || slices.Contains(running, m.ID) })
}

// Live returns the running members whose cluster has quorum. A cluster also counts as live if enough
// of its voters respond, because they are about to elect a leader.
func (all Members) Live() Members {
	return all.Where(func(m Member) bool { return m.IsUp() && (m.HasQuorum || all.AreQuorumOf(m.Report, 0)) })
}

// Newest returns the running member of the cluster with the newest log, if that log is newer than one
// that ends at own. A cluster ID of 0 matches every cluster.
func (all Members) Newest(cluster member.ClusterID, own peer.LogEnd) (newest Member, found bool) {
	for _, m := range all {
		if !m.IsUp() || cluster != 0 && m.Report.Cluster != cluster {
			continue
		}
		// Without a status, only the last applied entry is known. That entry is committed, so a log that
		// does not reach it is worse, whatever its term.
		end := peer.LogEnd{Term: own.Term, Index: m.Report.History.Applied.Index}
		if m.PeerStatus != nil {
			end = m.PeerStatus.Log
		}
		if end.Compare(own) > 0 {
			newest = m
			found = true
			own = end
		}
	}
	return newest, found
}

// Survivor is a member that is to become the only member of its cluster.
type Survivor struct {
	Observer
	Removed []member.ID // according to its data
	Log     peer.LogEnd
}

// Objection is a reason not to recover a cluster from a Survivor. Its text describes another member.
type Objection string

// The objections, in the order in which they are checked.
const (
	IsLive         Objection = "has quorum"
	MayBeLive      Objection = "accepts connections but cannot be asked"
	HasContinued   Objection = "has continued without this member"
	RestoresQuorum Objection = "is part of a quorum with this member"
	HasNewerLog    Objection = "has entries that this member lacks"
)

// Objection returns "" if quorum is lost and the survivor has the best data that is left. Otherwise it also returns
// the member that objects. Both the command that requests a recovery and the start that performs it decide with it.
func (s Survivor) Objection(others Members) (Objection, Member) {
	if live := others.Live(); len(live) > 0 {
		return IsLive, live[0]
	}
	if unknown := others.Where(Member.IsUnknown); len(unknown) > 0 {
		return MayBeLive, unknown[0]
	}
	// The log of a removed member can look newer, because a recovery reuses terms and indexes.
	running := others.RunningIn(s.Cluster).Where(func(m Member) bool { return !slices.Contains(s.Removed, m.ID) })
	if later := running.Where(s.isLeftOutBy); len(later) > 0 {
		return HasContinued, later[0]
	}
	if others.AreQuorumOf(member.Report{Cluster: s.Cluster, Members: s.Members}, s.ID) {
		if voters := running.Voters(); len(voters) > 0 {
			return RestoresQuorum, voters[0]
		}
		self, _ := MembersOf(s.Members).Find(s.ID) // It is the only voter.
		return RestoresQuorum, self
	}
	if newest, found := running.Newest(s.Cluster, s.Log); found {
		return HasNewerLog, newest
	}
	return "", Member{}
}

// isLeftOutBy reports whether the cluster of a running member has continued without the survivor. It has then
// removed the survivor or, in a recovery, a member that the survivor lists.
func (s Survivor) isLeftOutBy(other Member) bool {
	_, isListed := other.Report.Member(s.ID)
	wasRemoved := func(m member.Member) bool { return slices.Contains(other.PeerStatus.Removed, m.ID) }
	return !isListed && other.PeerStatus != nil && slices.ContainsFunc(s.Members, wasRemoved)
}
