package doctor

import (
	"cmp"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/state/quorum"
	"kvd/internal/transport/localhost"
)

// This file checks name resolution and the connections between members.

const remedyReconnect = "restore the connections between the members, and restart no member until then"

func resolve() remedy.Remedy {
	return remedy.New("check that DNS resolves the client URLs on this host (", health.LookUp(), ")")
}

// linked reports whether two members are connected, as far as they tell.
func linked(a, b *Member) bool {
	return a == b || len((&Cluster{Members: []*Member{a, b}}).Disconnected()) == 0
}

// countConnected returns the size of a group of the selected members that are all connected to each
// other. It leaves out the worst-connected member until the rest are, so the result is a lower bound.
func (c *Cluster) countConnected(selects func(*Member) bool) int {
	group := &Cluster{Members: c.filter(selects)}
	for len(group.Disconnected()) > 0 {
		worst := slices.MaxFunc(group.Members, func(a, b *Member) int { return group.missingConnections(a) - group.missingConnections(b) })
		group.Members = group.filter(func(m *Member) bool { return m != worst })
	}
	return len(group.Members)
}

// writersDisconnected reports whether two voters that can write are not connected.
func (c *Cluster) writersDisconnected() bool {
	return c.countConnected((*Member).isWriter) < c.writers()
}

// partitioned reports whether no voter is connected to enough others to lead them.
func (c *Cluster) partitioned() bool {
	all, _ := c.voters()
	return !quorum.CanElect(all, c.filter((*Member).isWriter), linked)
}

// checkDNS reports the members that cannot resolve the names of other members. It relies on their
// symptoms, because this host may use another name server.
func (c *Cluster) checkDNS(r *report) {
	affected := c.filter((*Member).cannotResolve)
	if len(affected) == 0 || c.onlyDownMembersUnresolved() {
		return
	}
	row := c.row(affected[0].failedLookups())
	isDisconnected := func(m *Member) bool { return c.missingConnections(m) > 0 }
	if c.Leader() == nil || slices.ContainsFunc(affected, isDisconnected) {
		row.Severity = Problem
	}
	r.add(row.Severity, describeLookups(affected), row.Remedy)
}

// checkNamesOfDownMembers reports the failed lookups that checkDNS leaves out. They are more likely a
// consequence than a cause, because Kubernetes, for example, removes the name of a pod that is down.
func (c *Cluster) checkNamesOfDownMembers(r *report) {
	if c.onlyDownMembersUnresolved() {
		r.add(Warning, describeLookups(c.filter((*Member).cannotResolve)),
			"these names belong to members that are down, and may resolve only while they run",
			then, "If the members are running, DNS may be the cause: check the name server and the records (", health.LookUp(), ")")
	}
}

// onlyDownMembersUnresolved reports whether lookups fail, but only for members that are down.
func (c *Cluster) onlyDownMembersUnresolved() bool {
	var hosts []string
	for _, m := range c.Members {
		hosts = append(hosts, strings.Split(m.failedLookups().Args["hosts"], health.ListSeparator)...)
	}
	unresolved := c.filter(func(m *Member) bool {
		return slices.ContainsFunc(m.GetPeerURLs(), func(text string) bool {
			u, err := url.Parse(text)
			return err == nil && u.Hostname() != "" && slices.Contains(hosts, u.Hostname())
		})
	})
	return len(unresolved) > 0 && !slices.ContainsFunc(unresolved, func(m *Member) bool { return m.Up() || m.obscured })
}

func describeLookups(affected []*Member) string {
	found := affected[0].Label() + ": " + affected[0].failedLookups().Text
	if len(affected) > 1 {
		found += "; lookups also fail on " + Names(affected[1:])
	}
	return found
}

func (m *Member) failedLookups() health.Problem { return m.problem(health.PeerUnresolved) }

func (m *Member) cannotResolve() bool { return m.Problems().Has(health.PeerUnresolved) }

// causeOfFailedDials returns the DNS finding if it concerns one of the members, and otherwise the zero cause.
func causeOfFailedDials(members ...*Member) cause {
	if slices.ContainsFunc(members, (*Member).cannotResolve) {
		return cause{check: "dns"}
	}
	return cause{}
}

// inspectDials returns what to check if connections to the members fail although their ports are open.
// It names DNS for any host name, because etcd members do not report failed lookups.
func inspectDials(members ...*Member) remedy.Remedy {
	for _, m := range members {
		if slices.ContainsFunc(m.GetPeerURLs(), needsDNS) {
			return remedy.New("Check that DNS resolves the names on every host (", health.LookUp(), ")", then, health.InspectHandshake())
		}
	}
	return health.InspectHandshake()
}

// needsDNS reports whether a URL has a host name that must be resolved.
func needsDNS(text string) bool {
	u, err := url.Parse(text)
	if err != nil || !strings.HasPrefix(u.Scheme, "http") || localhost.Is(u.Hostname()) {
		return false
	}
	_, err = netip.ParseAddr(u.Hostname())
	return err != nil
}

func (c *Cluster) checkLinks(r *report) {
	up := c.up()
	pairs := c.Disconnected()
	if len(up) > 2 && len(pairs) == len(up)*(len(up)-1)/2 {
		var urls []string
		for _, m := range up {
			urls = append(urls, m.GetPeerURLs()...)
		}
		r.add(Problem, "no member can reach another member's peer URL: "+strings.Join(urls, ", "),
			"open those ports between the hosts", then, inspectDials(up...),
			then, "If the hosts' addresses have changed, see \"Change addresses\" in docs/guides/cluster-membership.md").
			dueTo(causeOfFailedDials(up...))
		return
	}
	for _, m := range up {
		if len(up) > 2 && c.missingConnections(m) == len(up)-1 {
			r.add(Problem, m.Label()+" is partitioned from all other members",
				"allow connections to ", m.peerURLs(), ", and from that host to the other members' peer URLs", then, inspectDials(up...)).
				about(m).dueTo(cmp.Or(causeOfFailedDials(m), cause{"certificates", m.GetID()}))
		}
	}
	for _, p := range pairs {
		r.add(Problem, fmt.Sprintf("%s and %s cannot reach each other", p[0].Label(), p[1].Label()),
			"allow connections to ", p[0].peerURLs(), " and ", p[1].peerURLs(), " between the two hosts, in both directions",
			then, inspectDials(p[:]...)).
			dueTo(cmp.Or(causeOfFailedDials(p[:]...), c.causeOfDisconnection(p)))
	}
	if reporting := c.filter(func(m *Member) bool { return m.facts != nil }); len(reporting) > 1 {
		r.passIfEmpty(fmt.Sprintf("%d members can reach each other", len(reporting)))
	}
}

// checkNetwork also reports the peer ports that this host has failed to reach. The members need a few seconds to
// notice that their connections have gone silent.
func (e *examination) checkNetwork(r *report) {
	e.checkLinks(r)
	if len(r.findings) > 0 {
		return
	}
	for _, m := range e.filter(func(m *Member) bool { return e.hashes[m.GetID()].isPeerPortClosed }) {
		r.add(Warning, fmt.Sprintf("this host cannot reach %s at %s: %s", m.Label(), m.peerURLs(), Reason(e.hashes[m.GetID()].err)),
			"check the firewall, and allow connections to that peer URL from every member's host", then, inspectDials(m))
	}
}
