package doctor

import (
	"cmp"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/health/symptom"
	"kvd/internal/state/quorum"
	"kvd/internal/transport/localhost"
)

// This file checks name resolution and the connections between members.

const (
	remedyResolve   = "check that DNS resolves the client URLs on this host (`getent hosts NAME`)"
	remedyReconnect = "restore the connections between the members, and restart no member until then"
)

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
	severity := Warning
	isDisconnected := func(m *Member) bool { return c.missingConnections(m) > 0 }
	if c.Leader() == nil || slices.ContainsFunc(affected, isDisconnected) {
		severity = Problem
	}
	r.add(severity, describeLookups(affected),
		"on each affected host, check the name server and the records (`getent hosts NAME`), or add the names to /etc/hosts. "+
			"Open connections keep working, so do not restart a running member until the names resolve")
}

// checkNamesOfDownMembers reports the failed lookups that checkDNS leaves out. They are more likely a
// consequence than a cause, because Kubernetes, for example, removes the name of a pod that is down.
func (c *Cluster) checkNamesOfDownMembers(r *report) {
	if c.onlyDownMembersUnresolved() {
		r.add(Warning, describeLookups(c.filter((*Member).cannotResolve)),
			"these names belong to members that are down, and may resolve only while they run. If the members are running, "+
				"DNS may be the cause: check the name server and the records (`getent hosts NAME`)")
	}
}

// onlyDownMembersUnresolved reports whether lookups fail, but only for members that are down.
func (c *Cluster) onlyDownMembersUnresolved() bool {
	var words []string
	for _, m := range c.Members {
		words = append(words, strings.Fields(strings.ReplaceAll(m.failedLookups(), ",", " "))...)
	}
	unresolved := c.filter(func(m *Member) bool {
		return slices.ContainsFunc(m.GetPeerURLs(), func(text string) bool {
			u, err := url.Parse(text)
			return err == nil && slices.Contains(words, u.Hostname())
		})
	})
	return len(unresolved) > 0 && !slices.ContainsFunc(unresolved, func(m *Member) bool { return m.Up() || m.obscured })
}

func describeLookups(affected []*Member) string {
	found := affected[0].Label() + ": " + affected[0].failedLookups()
	if len(affected) > 1 {
		found += "; lookups also fail on " + Names(affected[1:])
	}
	return found
}

// failedLookups returns the text in which the member lists the names that it cannot resolve, or "".
func (m *Member) failedLookups() string {
	s, _ := m.symptom(symptom.PeerUnresolved)
	return s.Text
}

func (m *Member) cannotResolve() bool { return m.Symptoms().Has(symptom.PeerUnresolved) }

// causeOfFailedDials returns the DNS finding if it concerns one of the members, and otherwise the zero cause.
func causeOfFailedDials(members ...*Member) cause {
	if slices.ContainsFunc(members, (*Member).cannotResolve) {
		return cause{check: "dns"}
	}
	return cause{}
}

// inspectDials returns what to check if connections to the members fail although their ports are open.
// It names DNS for any host name, because etcd members do not report failed lookups.
func inspectDials(members ...*Member) string {
	for _, m := range members {
		if slices.ContainsFunc(m.GetPeerURLs(), needsDNS) {
			return "Check that DNS resolves the names on every host (`getent hosts NAME`). " + inspectHandshake
		}
	}
	return inspectHandshake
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

// inspectHandshake names the causes of a failed connection to an open port. A TLS handshake has
// large packets, so a wrong MTU blocks it.
const inspectHandshake = "If connections are allowed, check `journalctl -u kvd` for rejected certificates, " +
	"and check for a wrong MTU (" + testMTU + ")"

func (c *Cluster) checkNetwork(r *report) {
	up := c.up()
	pairs := c.Disconnected()
	if len(up) > 2 && len(pairs) == len(up)*(len(up)-1)/2 {
		var urls []string
		for _, m := range up {
			urls = append(urls, m.GetPeerURLs()...)
		}
		r.add(Problem, "no member can reach another member's peer URL: "+strings.Join(urls, ", "),
			"open those ports between the hosts. "+inspectDials(up...)+
				". If the hosts' addresses have changed, see \"Change addresses\" in docs/guides/cluster-membership.md").
			dueTo(causeOfFailedDials(up...))
		return
	}
	for _, m := range up {
		if len(up) > 2 && c.missingConnections(m) == len(up)-1 {
			r.add(Problem, m.Label()+" is partitioned from all other members",
				fmt.Sprintf("allow connections to %s, and from that host to the other members' peer URLs. %s",
					strings.Join(m.GetPeerURLs(), ","), inspectDials(up...))).
				about(m).dueTo(cmp.Or(causeOfFailedDials(m), cause{"certificates", m.GetID()}))
		}
	}
	for _, p := range pairs {
		r.add(Problem, fmt.Sprintf("%s and %s cannot reach each other", p[0].Label(), p[1].Label()),
			fmt.Sprintf("allow connections to %s and %s between the two hosts, in both directions. %s",
				strings.Join(p[0].GetPeerURLs(), ","), strings.Join(p[1].GetPeerURLs(), ","), inspectDials(p[:]...))).
			dueTo(cmp.Or(causeOfFailedDials(p[:]...), c.causeOfDisconnection(p)))
	}
	c.reportFailingDials(r)
	if reporting := c.filter(func(m *Member) bool { return m.metrics != nil }); len(reporting) > 1 {
		r.passIfEmpty(fmt.Sprintf("%d members can reach each other", len(reporting)))
	}
}

// reportFailingDials reports the members whose connections would not come back after a restart.
func (c *Cluster) reportFailingDials(r *report) {
	for _, m := range c.withSymptom(symptom.PeerDialsFail) {
		s, _ := m.symptom(symptom.PeerDialsFail)
		severity := Problem
		if m.cannotResolve() { // checkDNS decides how serious that is.
			severity = Warning
		}
		r.add(severity, m.Label()+": "+s.Text,
			"restart no member until new connections work. Check the firewall and any proxy between the hosts. "+inspectHandshake).
			dueTo(causeOfFailedDials(m))
	}
}
