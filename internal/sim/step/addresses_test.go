package step

import (
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/member"
	"kvd/internal/peer/address"
)

// This file routes messages by peer URL, and drives package address as the transport does.

// locator is what a process knows about addresses.
type locator struct {
	instance    address.Instance
	hints       map[member.ID]string
	original    string                    // not empty if this process has found that it is a clone
	accepted    map[address.Instance]bool // the verdict on each process that has connected
	quorumSince int64                     // step; 0 without a quorum
}

func newLocator(instance int) locator {
	return locator{instance: address.Instance(instance), accepted: map[address.Instance]bool{}}
}

// setURL gives a host an address. A port may be written with a leading zero.
func (f *fleet) setURL(h *host, url string) {
	for spelling, holder := range f.at {
		if holder == h {
			delete(f.at, spelling)
		}
	}
	h.url, f.at[url], f.at[strings.Replace(url, ":2380", ":02380", 1)] = url, h, h
}

// reachable reports whether both hosts are on, and the network connects them.
func (f *fleet) reachable(a, b *host) bool {
	return b != nil && f.on(a) && f.on(b) && f.w.now >= f.cutUntil[[2]*host{a, b}]
}

// serverAt returns the member that responds to n at a URL, or nil.
func (f *fleet) serverAt(n *node, url string) *node {
	if h := f.at[url]; f.reachable(n.host, h) && h.node != nil && h.node.up {
		return h.node
	}
	return nil
}

// urlOf returns the URL at which n dials a member, or "".
func (n *node) urlOf(id uint64) string {
	if hint := n.hints[member.ID(id)]; hint != "" {
		return hint
	}
	if n.view == nil { // A new initial member knows only initial-cluster.
		return peerURL(id)
	}
	if m, known := n.view.Members.Member(member.ID(id)); known {
		return m.PeerURLs[0]
	}
	return ""
}

func (f *fleet) dials(from, to *node) bool { return f.serverAt(from, from.urlOf(to.id)) == to }

// linked reports whether two members exchange Raft messages. For that, one of them must be able to
// dial the other.
func (f *fleet) linked(a, b *node) bool {
	if !a.up || !b.up || a == b {
		return a.up && b.up
	}
	return (f.dials(a, b) || f.dials(b, a)) && f.accepts(a, b) && f.accepts(b, a)
}

// accepts reports whether n talks to the other process. At the first contact, it checks that no
// other process responds at that member's address.
func (f *fleet) accepts(n, other *node) bool {
	if n.view.Members.Removed(member.ID(other.id)) {
		return false
	}
	if f.w.bug == acceptedClones {
		return true
	}
	accepted, known := n.accepted[other.instance]
	if !known {
		o := f.observeAddresses(n)
		o.Responses = f.ask(n, []string{n.urlOf(other.id)})
		accepted = o.OriginalOf(member.ID(other.id), other.instance) == ""
		n.accepted[other.instance] = accepted
		if !accepted {
			f.w.did["clone rejected by a peer"]++
		}
	}
	return accepted && n.original == ""
}

// recipients returns the processes that receive n's messages to a member.
func (f *fleet) recipients(n *node, id uint64) (all []*node) {
	for _, h := range f.hosts {
		if h.node != nil && h.node.id == id && f.linked(n, h.node) {
			all = append(all, h.node)
		}
	}
	return all
}

// connected returns the members with which n exchanges messages, including n.
func (f *fleet) connected(n *node) (ids []member.ID) {
	for _, m := range n.view.Members.Members() {
		if len(f.recipients(n, uint64(m.ID))) > 0 {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// observeAddresses returns what n knows without asking another member.
func (f *fleet) observeAddresses(n *node) address.Observations {
	return address.Observations{
		Self: member.ID(n.id), Instance: n.instance, Cluster: cluster, History: n.history(), Members: n.view.Members.Members(),
		Configured: []string{n.host.url}, Settled: n.settled, Original: n.original,
		Running: time.Duration(f.w.now-n.started) * stepTime,
	}
}

func (f *fleet) ask(n *node, urls []string) (responses []address.Response) {
	for i, url := range urls {
		if server := f.serverAt(n, url); server != nil && !slices.Contains(urls[:i], url) {
			responses = append(responses, address.Response{
				URL: url, Cluster: cluster, History: server.history(), Member: member.ID(server.id),
				Instance: server.instance, Claims: f.observeAddresses(server).Claims(),
			})
		}
	}
	return responses
}

// locate runs one round of the address rules. A member asks at the registered URLs, at its hints,
// and where the members that dial it claim to be. If it has moved, its initial-cluster also lists
// the current URLs of all hosts.
func (f *fleet) locate(n *node) {
	o := f.observeAddresses(n)
	var urls []string
	for _, m := range o.Members {
		urls = append(urls, m.PeerURLs[0], n.urlOf(uint64(m.ID)))
	}
	for _, h := range f.hosts {
		if other := h.node; other != nil && other != n && other.up && f.dials(other, n) {
			o.DialedAt = append(o.DialedAt, other.urlOf(n.id))
			urls = append(urls, f.observeAddresses(other).Claims()...)
		}
		if o.Moved() {
			urls = append(urls, h.url)
		}
	}
	o.Responses = f.ask(n, urls)
	switch {
	case !f.confirmed(n):
		n.quorumSince = 0
	case n.quorumSince == 0:
		n.quorumSince = f.w.now
		fallthrough
	default:
		o.Quorum = time.Duration(1+f.w.now-n.quorumSince) * stepTime
	}
	f.carryOutAddress(n, address.Decide(o))
}

func (f *fleet) carryOutAddress(n *node, d address.Decision) {
	w := f.w
	if d.Original != "" && n.original == "" && w.bug != acceptedClones {
		w.check(w.nodes[n.id] != n, "member %d takes itself for a clone of %s", n.id, d.Original)
		w.did["clone stands aside"]++
		n.original = d.Original
	}
	if w.bug != ignoredHints {
		n.hints = d.Hints
	}
	switch {
	case d.Settle:
		n.settled = []string{n.host.url}
	case d.Publish != nil:
		w.tracef("member %d publishes %v", n.id, d.Publish)
		w.did["address published"]++
		if d.Publish[0] != n.host.url {
			w.did["alias published"]++
		}
		n.settled = []string{}
		id := member.ID(n.id)
		w.change(n, member.Change{Type: raftpb.ConfChangeUpdateNode, ID: id, Member: member.Member{ID: id, PeerURLs: d.Publish}})
	}
}
