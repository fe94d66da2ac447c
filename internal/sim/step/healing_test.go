package step

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/autopilot"
	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/member"
	"kvd/internal/mvcc"
	"kvd/internal/state"
)

// This file collects the observations of packages autorejoin and autopilot, carries out their
// decisions, and compares those with what the simulator knows.

const (
	rejoinInterval = 2 * time.Second
	// intentKey holds autopilot's intent. The product uses a lease, which the simulator's checks of
	// leases would mistake for a client's.
	intentKey = "intent"
)

// recovery is the state of a host that has no usable data.
type recovery struct {
	damaged  member.ID          // the ID in its damaged data; 0 if it has no data
	intent   *autorejoin.Intent // survives a reboot
	wasEmpty map[*host]bool     // does not survive a reboot
}

func (r *recovery) empty() bool { return r.damaged == 0 && r.intent == nil }

func (r *recovery) sawEmpty(h *host) {
	if r.wasEmpty == nil {
		r.wasEmpty = map[*host]bool{}
	}
	r.wasEmpty[h] = true
}

// observeRejoin asks the other hosts, and returns the hosts in the order of the peers. A wiped host
// has lost the record of its cluster too, which is the worst case.
func (f *fleet) observeRejoin(h *host) (o autorejoin.Observation, hosts []*host) {
	r := h.recovery
	o = autorejoin.Observation{Now: f.wallClock(), Interval: rejoinInterval, Self: autorejoin.Self{
		Name: h.name, PeerURLs: []string{h.url}, Initial: h.founder != 0, Damaged: r.damaged != 0, Member: r.damaged, Intent: r.intent,
	}}
	if r.damaged != 0 {
		o.Self.Cluster = cluster
	}
	for _, other := range f.hosts {
		if other == h || other.founder == 0 && (other.gone || !h.ran) {
			continue
		}
		p := autorejoin.Peer{Name: other.name}
		switch n := other.node; {
		case !f.reachable(h, other), n != nil && !n.up:
			if f.w.bug == unaskedSilent {
				continue
			}
		case n != nil:
			p = f.describeForRejoin(n)
			registered := o.Self.Registered(p)
			p.Elsewhere = len(registered) > 0 && !slices.Contains(registered, h.url)
			if m, _ := n.report().At(o.Self.PeerURLs); m.HasRun() {
				clear(r.wasEmpty)
			}
		case other.recovery.empty():
			p.State = autorejoin.Empty
			r.sawEmpty(other)
			if r.empty() {
				other.recovery.sawEmpty(h)
			}
		default:
			p.State = autorejoin.Damaged
		}
		p.WasEmpty = r.wasEmpty[other]
		o.Peers, hosts = append(o.Peers, p), append(hosts, other)
	}
	return o, hosts
}

func (f *fleet) describeForRejoin(n *node) autorejoin.Peer {
	p := autorejoin.Peer{
		Name: n.name(), State: autorejoin.Running, Cluster: cluster, Members: n.view.Members.Members(), Confirmed: f.confirmed(n),
		Elections: n.core.Status().Term > member.BootstrapTerm, Connected: f.connected(n), MaxLearners: maxLearners,
	}
	for _, id := range f.w.ids {
		if n.view.Members.Removed(member.ID(id)) {
			p.Removed = append(p.Removed, member.ID(id))
		}
	}
	return p
}

// rejoin performs the next step of a host that has no usable data.
func (f *fleet) rejoin(h *host) {
	w := f.w
	o, hosts := f.observeRejoin(h)
	d := autorejoin.Decide(o)
	w.tracef("host %s decides: %s %s", h.name, d.Action, d.Reason)
	switch d.Action {
	case autorejoin.Wait:
		return
	case autorejoin.Blocked: // Autopilot may have given the host's place to a spare.
		w.did["rejoin blocked"]++
		f.discard(h)
		return
	case autorejoin.Bootstrap:
		f.bootstrap(h)
	case autorejoin.Start:
		w.check(false, "host %s starts under an ID that no operator has added for it", h.name)
	case autorejoin.Record:
		h.recovery.intent = d.Intent
	case autorejoin.Remove:
		w.change(hosts[d.Via].node, removal(d.Intent.Old))
	case autorejoin.Add:
		w.change(hosts[d.Via].node, learnerAt(d.Intent.New, d.Intent.PeerURLs))
	case autorejoin.Join:
		w.check(w.nodes[uint64(d.Intent.New)] == nil, "host %s rejoins under the used ID %d", h.name, d.Intent.New)
		w.did["rejoined"]++
		f.install(h, w.newMember(uint64(d.Intent.New), hosts[d.Via].node))
		h.promote, h.spare = d.Intent.Promote, h.spare && !d.Intent.Promote
	}
	f.interrupt(h)
}

// bootstrap starts an initial member. If its host has run before, that begins a second cluster.
func (f *fleet) bootstrap(h *host) {
	w, history := f.w, foundedEmpty
	if h.ran {
		history = "founded again"
	}
	n := &node{w: w, id: h.founder, directory: w.emptyDirectory(history)}
	w.admit(n.id, n)
	f.install(h, n)
	n.start()
}

// interrupt sometimes reboots the leader, or the host that acts, between two steps of a mechanism.
func (f *fleet) interrupt(acting *host) {
	w := f.w
	if !f.turbulent || w.random.IntN(6) > 0 {
		return
	}
	if leader := w.leader(); leader != nil && w.random.IntN(2) == 0 {
		acting = leader.host
	}
	w.did["reboot between two steps"]++
	f.reboot(acting, w.random.Int64N(60))
}

func intentIn(n *node) autopilot.Intent {
	reply, err := n.view.Range(&pb.RangeRequest{Key: []byte(intentKey)})
	must(err)
	if len(reply.KVs) == 0 {
		return 0
	}
	kv, err := mvcc.Parse(reply.KVs[0])
	must(err)
	intent, err := strconv.ParseUint(string(kv.Value), 10, 32)
	must(err)
	return autopilot.Intent(intent)
}

func (f *fleet) observePilot(n *node) autopilot.Observation {
	s := n.core.Status()
	o := autopilot.Observation{Now: f.wallClock(), Self: member.ID(n.id), Leader: member.ID(s.Leader), Term: s.Term, Intent: intentIn(n)}
	for _, m := range n.view.Members.Members() {
		seen := autopilot.Member{ID: m.ID, Name: m.Name, Learner: m.Learner, Autopilot: true, Priority: autopilot.DefaultPriority}
		other := f.w.nodes[uint64(m.ID)]
		if other != nil {
			seen.Spare, seen.Priority = other.host.spare, other.host.priority
		}
		if other == n || other != nil && f.dials(n, other) {
			seen.Responded, seen.Ready, seen.Connected = true, f.confirmed(other), f.connected(other)
		}
		if f.w.bug == leadersViewOnly {
			seen.Connected = slices.DeleteFunc(seen.Connected, func(id member.ID) bool { return !slices.Contains(f.connected(n), id) })
		}
		o.Members = append(o.Members, seen)
	}
	return o
}

// pilot runs autopilot and the leader priorities on a leader. Followers act only under a leader
// that runs etcd or an older kvd, which the simulator does not have.
func (f *fleet) pilot(n *node) {
	w := f.w
	if n.led == 0 || n.view.Applied < n.awaits || !f.confirmed(n) {
		return
	}
	for _, id := range n.core.Voters() {
		switch voter := w.nodes[id]; {
		case voter == nil || !voter.up:
			f.lastDown[id] = w.now
		case f.linked(n, voter):
			for _, alive := range f.connected(voter) {
				f.lastContact[uint64(alive)] = w.now
			}
		}
	}
	if w.bug == hastyTransfers {
		n.balancer.Timers.TargetReady = 0
	}
	o := f.observePilot(n)
	d := n.replacer.Decide(o)
	if slices.Contains([]autopilot.Action{autopilot.None, autopilot.Wait, autopilot.Blocked}, d.Action) {
		d = n.balancer.Decide(o)
	}
	target := w.nodes[uint64(d.Member)]
	switch d.Action {
	case autopilot.None, autopilot.Wait, autopilot.Blocked:
		return
	case autopilot.Record, autopilot.Clear:
		w.propose(n, nil, &state.Request{Put: &pb.PutRequest{Key: []byte(intentKey), Value: fmt.Append(nil, uint32(d.Intent))}})
	case autopilot.Remove:
		f.removeDeadVoter(n, d.Member)
	case autopilot.Promote:
		w.did["spare promoted"]++
		w.change(n, promotion(target.id))
	case autopilot.Transfer:
		up := time.Duration(w.now-f.lastDown[target.id]) * stepTime
		w.check(target.host.priority > n.host.priority, "member %d hands over to %d, whose priority is not higher", n.id, target.id)
		w.check(n.host.priority == 0 || up >= timers().TargetReady,
			"member %d hands over to %d, which was down only %v ago", n.id, target.id, up)
		w.did["transfer by priority"]++
		n.core.Transfer(target.id)
		n.work()
	}
	w.tracef("member %d decides: %+v", n.id, d)
	n.awaits = n.appended
	f.interrupt(n.host)
}

func (f *fleet) removeDeadVoter(leader *node, id member.ID) {
	w := f.w
	silent := w.now - f.lastContact[uint64(id)]
	w.check(silent >= deadSteps, "member %d is removed, although a voter was in contact with it %d steps ago", id, silent)
	spare := w.some(func(n *node) bool { return n.host.spare && f.linked(leader, n) && n.self().Learner })
	w.check(spare != nil, "member %d is removed without a spare", id)
	w.did["dead voter removed"]++
	w.change(leader, removal(id))
	if f.turbulent && w.random.IntN(4) == 0 {
		w.did["spare dies after the removal"]++
		f.discard(spare.host)
	}
}
