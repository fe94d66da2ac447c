package step

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/autopilot"
	"kvd/internal/maintenance"
	"kvd/internal/member"
	"kvd/internal/replica"
)

// This file holds the hosts of a self-healing run, and the loop that drives them.

const (
	fleetSteps = 1500
	eventSteps = 130  // mean steps between two events
	pollSteps  = 10   // steps between two decisions of a mechanism
	deadSteps  = 300  // dead-after
	healWithin = 6000 // steps

	maxLearners = 3
	maxInFlight = 2000 // messages
)

// fleet is the set of hosts in a self-healing run. No operator repairs anything in such a run. The
// operator only supplies spares, and discards hosts that are no longer members.
type fleet struct {
	w          *world
	hosts      []*host
	at         map[string]*host   // by every spelling of the host's current peer URL
	cutUntil   map[[2]*host]int64 // step at which two hosts can reach each other again
	priorities bool               // the hosts have different priorities
	turbulent  bool               // hosts may fail right after a step of a mechanism
	idle       bool               // the clients send no requests

	addresses, instances int              // numbers handed out so far
	lastControl          uint64           // index of the last applied change of members or of the intent
	lastContact          map[uint64]int64 // step at which a leader could last know that a voter was alive
	lastDown             map[uint64]int64 // step at which a leader could last know that it was down
}

// host is a machine, which outlives the members that run on it.
type host struct {
	name     string
	url      string // the advertised peer URL
	founder  uint64 // its ID in initial-cluster, or 0
	spare    bool
	priority uint
	promote  bool // its member is a learner that replaces a voter

	node     *node     // nil while the host has no usable data
	recovery *recovery // set while the host has no usable data
	ran      bool      // a member has run on it
	bootAt   int64     // the host is off until this step
	gone     bool      // the host is off for good
}

// process is the state of the self-healing mechanisms in one run of a member.
type process struct {
	locator
	started  int64 // step
	replacer autopilot.Replacer
	balancer autopilot.Balancer
	awaits   uint64 // autopilot decides again once this entry is applied
}

func timers() autopilot.Timers { return autopilot.NewTimers(deadSteps * stepTime) }

// runFleet is the body of a self-healing run.
func (w *world) runFleet() {
	f := &fleet{
		w: w, at: map[string]*host{}, cutUntil: map[[2]*host]int64{}, lastContact: map[uint64]int64{}, lastDown: map[uint64]int64{},
		priorities: w.random.IntN(3) > 0, turbulent: true,
	}
	w.fleet, w.lineage = f, foundedEmpty
	for _, id := range founders {
		h := f.addHost(name(id), peerURL(id))
		h.founder, h.recovery, h.bootAt = id, &recovery{}, w.random.Int64N(60)
	}
	for w.now < fleetSteps {
		f.runFor(1 + w.random.Int64N(2*eventSteps))
		f.event()
	}
	f.idle = true
	f.calm()
	f.waitFor("the voter with the highest priority does not lead", func() bool { return f.whole() && f.preferredLeads() && w.rests() })
	w.finalReads()
}

func (f *fleet) addHost(name, url string) *host {
	h := &host{name: name, priority: autopilot.DefaultPriority}
	if f.priorities {
		h.priority = f.w.random.UintN(3)
	}
	f.hosts = append(f.hosts, h)
	f.setURL(h, url)
	return h
}

// install gives a host a member, which starts when the host is on.
func (f *fleet) install(h *host, n *node) {
	n.host, h.node, h.recovery, h.ran = h, n, nil, true
}

func (f *fleet) on(h *host) bool { return !h.gone && f.w.now >= h.bootAt }

// started resets the mechanisms of a member that has just started.
func (f *fleet) started(n *node) {
	f.instances++
	n.process = process{
		started: f.w.now, locator: newLocator(f.instances),
		replacer: autopilot.Replacer{Timers: timers()}, balancer: autopilot.Balancer{Timers: timers()},
	}
}

// exited handles a member that has stopped itself. Only a rollback may make data unusable. The
// product leaves a diverged member to the operator, for whom auto-rejoin stands in here.
func (f *fleet) exited(n *node, why error) {
	f.w.check(f.w.rolledBack, "member %d has its own files, and is refused: %v", n.id, why)
	// The service manager restarts a member that cannot tell which data is correct. The operator can
	// tell once the others serve without it.
	leader := f.w.leader()
	if errors.Is(why, maintenance.ErrUndecided) && (n.restoredIn == 0 || leader == nil || !f.confirmed(leader)) {
		n.host.bootAt = f.w.now + 50
		f.stopRivalOf(n)
		return
	}
	f.w.check(n.restoredIn != 0, "member %d is refused although it has followed a leader since the rollback: %v", n.id, why)
	if errors.Is(why, replica.ErrDiverged) {
		f.w.did["diverged from a new leader"]++
	}
	n.host.node, n.host.recovery = nil, &recovery{damaged: member.ID(n.id)}
}

// stopRivalOf follows the advice of ErrUndecided. A member that has not followed a leader since the
// rollback can keep the others from starting, one at a time.
func (f *fleet) stopRivalOf(n *node) {
	if n.restoredIn != 0 || f.turbulent {
		return
	}
	if rival := f.w.some(func(other *node) bool { return other.up && other.restoredIn != 0 }); rival != nil {
		f.reboot(rival.host, 150)
	}
}

func (f *fleet) runFor(steps int64) {
	for range steps {
		f.step()
	}
}

func (f *fleet) waitFor(late string, done func() bool) {
	for end := f.w.now + healWithin; !done(); f.step() {
		f.w.check(f.w.now < end, "%s: %s", late, f.w)
	}
}

// step gives every host a turn, in which each of its stages may run, and delivers some messages.
func (f *fleet) step() {
	w := f.w
	w.depart()
	for i, h := range f.hosts {
		if !f.on(h) {
			continue
		}
		if n := h.node; n != nil && n.up {
			n.turn()
		}
		if (w.now+int64(i))%pollSteps == 0 {
			f.poll(h)
		}
	}
	w.check(len(w.net) < maxInFlight, "the members flood the network")
	for range len(w.net) - w.random.IntN(2) {
		w.deliver()
	}
	switch p := w.random.IntN(100); {
	case f.idle:
	case p < 7:
		w.client()
	case p < 8 && !w.rolledBack:
		w.lease()
	}
	if w.now%(2*pollSteps) == 0 {
		f.operate()
	}
	w.now++
}

// turn runs some of a member's stages.
func (n *node) turn() {
	random := n.w.random
	for len(n.appends) > 0 && random.IntN(4) > 0 {
		n.append()
	}
	for len(n.applies) > 0 && random.IntN(4) > 0 {
		n.apply()
	}
	if len(n.rows) > 0 && random.IntN(10) == 0 {
		n.flush()
	}
	if random.IntN(5) == 0 {
		n.tick()
	}
}

// poll lets a host start its member, or run the mechanisms.
func (f *fleet) poll(h *host) {
	switch n := h.node; {
	case n == nil:
		f.rejoin(h)
	case n.up:
		f.locate(n)
		if h.promote && f.confirmed(n) {
			h.promote = n.self().Learner
			if h.promote {
				f.w.change(n, promotion(n.id))
			}
		}
		f.pilot(n)
	case !n.removed:
		n.start()
	}
}

// operate discards the hosts that are no longer members, and keeps one spare in the cluster.
func (f *fleet) operate() {
	w, leader := f.w, f.w.leader()
	if leader == nil || !f.confirmed(leader) || leader.changing() {
		return
	}
	var spare *node
	for _, h := range f.hosts {
		if h.node != nil && !h.gone && leader.view.Members.Removed(member.ID(h.node.id)) {
			f.discard(h)
		}
		if h.node == nil {
			continue
		}
		switch m, listed := leader.view.Members.Member(member.ID(h.node.id)); {
		case !h.spare || listed && !m.Learner:
		case !h.gone:
			spare = h.node
		case listed:
			w.change(leader, removal(m.ID))
			return
		}
	}
	if slices.ContainsFunc(f.hosts, func(h *host) bool { return h.spare && !h.gone && h.node == nil }) {
		return
	}
	if spare == nil {
		h := f.addHost(name(w.next), peerURL(w.next))
		h.spare = true
		spare = w.newMember(w.next, leader)
		f.install(h, spare)
		w.next++
	}
	if _, listed := leader.view.Members.Member(member.ID(spare.id)); !listed {
		w.change(leader, learnerAt(member.ID(spare.id), []string{spare.host.url}))
	}
}

// discard turns a host off for good.
func (f *fleet) discard(h *host) {
	f.w.tracef("host %s is gone", h.name)
	f.reboot(h, 0)
	h.gone = true
}

// reboot cuts a host's power for some steps.
func (f *fleet) reboot(h *host, steps int64) {
	f.w.tracef("host %s is off for %d steps", h.name, steps)
	h.bootAt = f.w.now + steps
	if h.node != nil && h.node.up {
		h.node.crash()
	}
	if h.recovery != nil {
		clear(h.recovery.wasEmpty)
	}
}

// confirmed reports whether a linearizable read would succeed on a member, and show it the current
// membership. It stands for the barrier that precedes the decisions of the mechanisms.
func (f *fleet) confirmed(n *node) bool {
	if !n.up || n.original != "" || n.view.Applied < f.lastControl {
		return false
	}
	s := n.core.Status()
	leader := f.w.nodes[s.Leader]
	if leader == nil || !leader.up || leader.led != s.Term || n.view.Term != s.Term || !f.linked(n, leader) {
		return false
	}
	following := 0
	for _, id := range leader.core.Voters() {
		if voter := f.w.nodes[id]; voter != nil && f.linked(leader, voter) && voter.core.Status().Term == s.Term {
			following++
		}
	}
	return following > len(leader.core.Voters())/2
}

// whole reports whether nothing remains to be healed, although hosts may be off or partitioned for
// a while. Only then can the cluster bear the loss of another disk.
func (f *fleet) whole() bool {
	leader := f.w.leader()
	if leader == nil || !f.confirmed(leader) || leader.changing() || intentIn(leader) != 0 || len(leader.core.Voters()) < len(founders) {
		return false
	}
	hosts := f.present()
	for _, h := range hosts {
		if h.node == nil || h.promote || h.node.restoredIn != 0 || !slices.Equal(h.node.settled, []string{h.url}) {
			return false
		}
		if m, _ := leader.view.Members.Member(member.ID(h.node.id)); !m.HasRun() || m.PeerURLs[0] != h.url {
			return false
		}
	}
	return len(hosts) == len(leader.view.Members.Members()) && len(hosts) > len(leader.core.Voters())
}

// present returns the hosts that are not gone.
func (f *fleet) present() []*host {
	return slices.DeleteFunc(slices.Clone(f.hosts), func(h *host) bool { return h.gone })
}

// calm ends all temporary faults, and waits until the cluster has healed itself.
func (f *fleet) calm() {
	f.w.tracef("everything heals")
	f.turbulent = false
	clear(f.cutUntil)
	for _, h := range f.hosts {
		h.bootAt = 0
	}
	f.waitFor("the cluster does not heal itself", func() bool {
		return f.whole() && !slices.ContainsFunc(f.present(), func(h *host) bool { return !f.confirmed(h.node) })
	})
}

func (f *fleet) preferredLeads() bool {
	leader := f.w.leader()
	return !slices.ContainsFunc(leader.core.Voters(), func(id uint64) bool { return f.w.nodes[id].host.priority > leader.host.priority })
}

// wallClock returns the time that the mechanisms see.
func (f *fleet) wallClock() time.Time { return f.w.clock().AddDate(50, 0, 0) }

func (n *node) self() member.Member {
	self, _ := n.view.Members.Member(member.ID(n.id))
	return self
}

func (n *node) name() string {
	if n.host != nil {
		return n.host.name
	}
	return name(n.id)
}

func removal(id member.ID) member.Change {
	return member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id, Member: member.Member{ID: id}}
}

func promotion(id uint64) member.Change {
	c := addition(id, false)
	c.Promote = true
	return c
}

func learnerAt(id member.ID, urls []string) member.Change {
	c := addition(uint64(id), true)
	c.Member.PeerURLs, c.MaxLearners = urls, maxLearners
	return c
}

func (f *fleet) newURL() string {
	f.addresses++
	return fmt.Sprintf("http://new%d:2380", f.addresses)
}
