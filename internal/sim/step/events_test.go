package step

import (
	"math"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// This file holds the events of a self-healing run.

// event injects one fault, or plays one scenario.
func (f *fleet) event() {
	w := f.w
	hosts := f.present()
	h, leader := hosts[w.random.IntN(len(hosts))], w.leader()
	f.turbulent = true
	switch p := w.random.IntN(100); {
	case p < 12:
		w.did["reboot"]++
		f.reboot(h, w.random.Int64N(deadSteps))
	case p < 20:
		w.did["host isolated"]++
		f.cut(h, w.random.Int64N(2*deadSteps), hosts...)
	case p < 25 && leader != nil:
		w.did["cut off from the leader alone"]++
		f.cut(h, 2*deadSteps, leader.host)
	case p < 30:
		f.flap(slices.MaxFunc(hosts, func(a, b *host) int { return int(a.priority) - int(b.priority) }))
	case !f.whole(): // Two permanent faults at once could cost the quorum.
	case p < 46:
		w.did["disk lost"]++
		f.wipe(h)
	case p < 60:
		w.did["host dies"]++
		f.discard(h)
	case p < 74:
		f.renumber(hosts)
	case p < 80:
		f.cloneHost()
	case p < 90:
		f.rollBackAll()
	case p < 93:
		f.rollBackFollowers()
	case p < 98:
		f.wipeTwo()
	default:
		f.rebootInTurn()
	}
}

// cut separates a host from others for some steps.
func (f *fleet) cut(h *host, steps int64, from ...*host) {
	for _, other := range from {
		if other != h {
			f.w.tracef("hosts %s and %s are cut off from each other for %d steps", h.name, other.name, steps)
			f.cutUntil[[2]*host{h, other}], f.cutUntil[[2]*host{other, h}] = f.w.now+steps, f.w.now+steps
		}
	}
}

// flap reboots the preferred host again and again.
func (f *fleet) flap(h *host) {
	f.w.did["preferred host flaps"]++
	for range 3 {
		f.reboot(h, 2*pollSteps)
		f.runFor(2*pollSteps + f.w.random.Int64N(3*pollSteps))
	}
}

// rebootInTurn turns each host off for nine tenths of dead-after, which must replace no member.
func (f *fleet) rebootInTurn() {
	settle := func() { // Autopilot cannot notice a host that is up only between two of its polls.
		f.calm()
		f.runFor(2 * pollSteps)
		f.calm()
	}
	settle()
	f.w.did["long reboots in turn"]++
	before := f.lastControl
	for _, h := range f.present() {
		f.reboot(h, deadSteps*9/10)
		f.runFor(deadSteps * 9 / 10)
		settle()
	}
	f.w.check(f.lastControl == before, "a reboot has changed the membership")
}

// wipe replaces a host's disk with an empty one.
func (f *fleet) wipe(h *host) {
	f.reboot(h, f.w.random.Int64N(deadSteps*3/2)*f.w.random.Int64N(2))
	h.node, h.recovery = nil, &recovery{}
}

// wipeTwo takes the data of two voters away while all other hosts are off. The two must wait, also
// when the others return. In the end their volumes are mounted again.
func (f *fleet) wipeTwo() {
	w := f.w
	f.calm()
	voters := w.leader().core.Voters()
	if len(voters) != len(founders) {
		return
	}
	w.did["two disks lost"]++
	for _, h := range f.present() {
		f.reboot(h, 200)
	}
	spared := w.random.IntN(len(voters))
	wiped := slices.Delete(slices.Clone(voters), spared, spared+1)
	for _, id := range wiped {
		h := w.nodes[id].host
		h.node, h.recovery, h.bootAt = nil, &recovery{}, 0
	}
	f.runFor(300)
	for _, id := range wiped {
		n := w.nodes[id]
		w.check(n.host.node == nil && n.host.recovery.empty() && !n.host.gone, "host %s has acted without a quorum", n.host.name)
		f.install(n.host, n)
	}
}

// renumber gives one host or all hosts a new address, or swaps the addresses of two.
func (f *fleet) renumber(hosts []*host) {
	w := f.w
	w.random.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	var urls []string
	switch w.random.IntN(3) {
	case 0:
		w.did["one host renumbered"]++
		urls = []string{f.newURL()}
	case 1:
		w.did["addresses swapped"]++
		urls = []string{hosts[1].url, hosts[0].url}
	default:
		w.did["all hosts renumbered"]++
		for range hosts {
			urls = append(urls, f.newURL())
		}
	}
	for i, url := range urls {
		w.tracef("host %s moves to %s", hosts[i].name, url)
		f.reboot(hosts[i], w.random.Int64N(60))
		f.setURL(hosts[i], url)
	}
}

// cloneHost runs a copy of a host at a new address, during an election. The original stays
// reachable, because a clone could otherwise not be told from a move.
func (f *fleet) cloneHost() {
	w := f.w
	f.calm()
	leader := w.leader()
	original := w.some(func(n *node) bool { return n.up && n != leader })
	w.tracef("member %d is cloned", original.id)
	w.did["host cloned"]++
	h := f.addHost(original.name(), f.newURL())
	n := &node{w: w, id: original.id, directory: original.copied(w)}
	w.admit(math.MaxUint64-uint64(len(f.hosts)), n)
	f.install(h, n)
	f.runFor(w.random.Int64N(30))
	f.reboot(leader.host, 100)
	f.runFor(150)
	f.discard(h)
	h.node, h.recovery = nil, &recovery{}
}

// saveDisks copies the disks of some hosts, one after the other and under load. It returns nil if
// an election or a membership change intervenes.
func (f *fleet) saveDisks(hosts []*host) (disks []directory) {
	w := f.w
	term, control := w.leader().led, f.lastControl
	for _, h := range hosts {
		if h.node.held().Term != term {
			return nil
		}
		h.node.flush()
		disks = append(disks, h.node.copied(w))
		for range 1 + w.random.IntN(3) {
			w.begin(w.random.IntN(clients))
			f.runFor(8)
		}
	}
	for _, h := range f.present() {
		if h.node.core.Status().Term != term || h.node.changing() || f.lastControl != control {
			return nil
		}
	}
	return disks
}

// restore rolls hosts back to their saved disks.
func (f *fleet) restore(hosts []*host, disks []directory, offFor int64) {
	w := f.w
	term := w.leader().led
	for i, h := range hosts {
		f.reboot(h, w.random.Int64N(offFor))
		h.node.directory, h.node.restoredIn = disks[i], term
	}
	w.net, w.rolledBack = nil, true
}

// rollBackAll rolls all hosts back to disks that were saved at different times. That may lose the
// writes that were acknowledged after the first disk was saved, and no others.
func (f *fleet) rollBackAll() {
	w := f.w
	f.calm()
	hosts := f.present()
	w.random.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	firstSaved, kept := w.now, w.applied()
	disks := f.saveDisks(hosts)
	if disks == nil {
		return
	}
	w.tracef("all hosts are rolled back; entry %d must survive", kept)
	w.did["all hosts rolled back"]++
	w.forgetWritesSince(firstSaved)
	w.entries, w.forkFrom, w.forkTo = w.entries[:kept+1], kept, 0
	for _, h := range hosts {
		w.forkTo = max(w.forkTo, h.node.appended, h.node.view.Applied)
	}
	f.restore(hosts, disks, 40)
	if w.random.IntN(3) > 0 { // The others elect a leader while the newest is running.
		f.cut(hosts[len(hosts)-1], 100+w.random.Int64N(150), hosts...)
	}
}

// forgetWritesSince checks the history so far, and then treats every operation that had not ended
// at a step as one without a response.
func (w *world) forgetWritesSince(step int64) {
	fault := w.judge()
	w.check(fault == "", "%s", fault)
	for _, o := range w.history {
		if o.end >= step {
			o.end, o.known, o.over = math.MaxInt64, false, true
		}
	}
}

// rollBackFollowers rolls back all hosts but the leader, which is as if the leader had been saved
// last, with its memory. The followers hear from it in time, so no write may be lost.
func (f *fleet) rollBackFollowers() {
	w := f.w
	f.calm()
	leader := w.leader()
	hosts := slices.DeleteFunc(f.present(), func(h *host) bool { return h == leader.host })
	disks := f.saveDisks(hosts)
	if disks == nil || w.leader() != leader {
		return
	}
	// The leader must know that every follower has lost a committed entry.
	lost := leader.appended + 1
	w.propose(leader, nil, (&op{kind: "delete", key: keys}).request())
	f.runFor(20)
	known := leader.up && leader.led != 0 && leader.view.Applied >= lost && leader.led == leader.view.Term && f.whole()
	if known {
		leader.core.Progress(func(_, match uint64) { known = known && match >= lost })
	}
	if !known || w.leader() != leader || slices.ContainsFunc(disks, func(d directory) bool { return d.consistentIndex().Term != leader.led }) {
		return
	}
	w.tracef("the followers of %d are rolled back", leader.id)
	w.did["followers rolled back"]++
	f.restore(hosts, disks, 1)
	before := f.lastControl
	f.calm()
	w.check(f.lastControl == before, "a follower was replaced, although an election heals it")
}

// withoutComparison makes an append agree with the log of a member that was rolled back, so that
// the member cannot notice a difference.
func (n *node) withoutComparison(m *raftpb.Message) {
	if term, err := n.log.Term(m.GetIndex()); err == nil && m.GetIndex() <= n.view.Applied {
		m.LogTerm = &term
	}
	for i, e := range m.GetEntries() {
		if own, err := n.log.Entries(e.GetIndex(), e.GetIndex()+1, math.MaxUint64); err == nil && e.GetIndex() <= n.view.Applied {
			m.Entries[i] = own[0]
		}
	}
}
