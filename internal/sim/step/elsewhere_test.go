package step

import (
	"fmt"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/member"
	"kvd/internal/state"
	"kvd/internal/store"
)

// This file gives hosts the wrong data directory, and simulates the operator who repairs that.

const (
	mostMoves    = 3
	moveWithin   = 4000          // maximum steps between one move and the first attempt at the next
	moveWait     = 400           // steps after which the cluster is healed so that a move becomes possible
	operatorWait = 600           // steps until a running member that the cluster rejects is replaced
	defaultBump  = 1_000_000_000 // the revision bump of kvd's restore; etcd's has none
)

// move tracks a wrong directory from when it is put on a host until the cluster is repaired.
type move struct {
	since   int64      // step
	behind  uint64     // At this index, the member has regained all entries that it lost.
	proper  *directory // the right directory for an initial member that has never taken part; otherwise nil
	refused bool
	fresh   *node // the member that replaces it
}

// elsewhere holds the sources of wrong directories.
type elsewhere struct {
	lineage  lineage                // the lineage of the cluster that the clients use
	bump     uint64                 // how much a restore raises the revision
	began    int64                  // the revision at which the cluster began
	copies   map[uint64][]directory // copies of its members' directories, by member
	foreign  map[uint64][]directory // directories of the members of a diverged cluster
	moves    int                    // remaining moves
	nextMove int64                  // step
	// The cluster has had a single voter, and a copy from that time would consult no peer.
	shrunk bool
}

// found bootstraps a cluster, either empty or restored from a snapshot. It does not start the
// members.
func (w *world) found(snapshot *store.Mem) {
	w.lineage, w.copies = foundedEmpty, map[uint64][]directory{}
	if snapshot != nil {
		w.lineage = "restored at the beginning"
	}
	for _, id := range founders {
		n := &node{w: w, id: id, directory: w.emptyDirectory(foundedEmpty)}
		if snapshot != nil {
			n.directory = w.restoredDirectory(id, snapshot, w.lineage)
			w.copies[id] = append(w.copies[id], n.copied(w))
		}
		w.admit(id, n)
	}
	w.began = revisionIn(w.nodes[1].store)
}

// earlier runs a cluster without failures for some writes, and returns it with copies of its
// directories.
func (w *world) earlier(snapshot *store.Mem) *world {
	e := emptyWorld(w.random, none)
	e.bump, e.value = w.bump, w.value
	e.found(snapshot)
	clear(e.copies)
	for _, id := range e.ids {
		e.nodes[id].start()
	}
	for !e.rests() || e.some(func(n *node) bool { return !n.published() }) != nil {
		e.roundBefore(settleIn, "an earlier cluster does not begin")
	}
	for range 2 {
		for range 1 + w.random.IntN(12) {
			e.value++
			put := &op{kind: "put", key: w.random.IntN(keys), value: fmt.Sprint(e.value)}
			e.propose(e.leader(), nil, put.request())
		}
		for !e.rests() {
			e.roundBefore(settleIn, "an earlier cluster does not come to rest")
		}
		for _, id := range e.ids {
			e.nodes[id].flush()
			e.copies[id] = append(e.copies[id], e.nodes[id].copied(e))
		}
	}
	w.value = e.value
	return e
}

// prepare bootstraps the cluster and a diverged one. One of the two is restored from the other,
// which started empty.
func (w *world) prepare() {
	if w.random.IntN(4) > 0 {
		w.bump = defaultBump
	}
	w.planMove(w.random.IntN(mostMoves + 1))
	old := w.earlier(nil)
	source := old.nodes[1]
	if w.random.IntN(2) == 0 {
		w.foreign = w.earlier(source.store).copies
		w.found(nil)
	} else {
		w.foreign = old.copies
		w.found(source.store)
		for key := range keys { // Record the values that clients must find.
			o := &op{client: clients, kind: "put", key: key, begin: -2, end: -1, known: true, over: true}
			o.read(w, source.view)
			o.value = o.got
			w.history = append(w.history, o)
		}
	}
	order := w.random.Perm(len(founders))
	switch restored := w.lineage != foundedEmpty; w.random.IntN(12) {
	case 0:
		w.misfound("a forgotten host", 3, w.pick(w.foreign[3]))
	case 1:
		if restored {
			w.misfound("one host not restored", 3, w.emptyDirectory(foundedEmpty))
		}
	case 2:
		if restored {
			w.misfound("one host restored alone", 2, w.emptyDirectory(foundedEmpty))
			w.misfound("one host restored alone", 3, w.emptyDirectory(foundedEmpty))
			order = []int{0, 1, 2} // Two members that never hear from the first form a normal cluster.
		}
	}
	for _, i := range order {
		w.nodes[founders[i]].start()
	}
}

// misfound gives an initial member the wrong directory before its first start.
func (w *world) misfound(kind string, id uint64, d directory) {
	n := w.nodes[id]
	n.moved = &move{proper: new(n.directory)}
	w.put(kind, n, d)
}

func (w *world) put(kind string, n *node, d directory) {
	w.tracef("member %d: %s; log %s, database %s", n.id, kind, d.logOf, d.dataOf)
	w.did[kind]++
	n.directory = d
	maps.DeleteFunc(w.votes, func(b ballot, _ vote) bool { return b.member == n.id }) // See dispensable.
}

func (w *world) pick(from []directory) directory {
	return from[w.random.IntN(len(from))].copied(w)
}

// keepCopy copies a random member's directory, as a backup of its host would.
func (w *world) keepCopy() {
	if n := w.some(func(n *node) bool { return !n.removed && n.moved == nil }); n != nil && w.moves > 0 {
		w.tracef("member %d is copied", n.id)
		w.copies[n.id] = append(w.copies[n.id], n.copied(w))
	}
}

// planMove chooses when the next move is tried. It favors early steps, while terms and indexes
// still resemble those of the diverged cluster.
func (w *world) planMove(left int) {
	w.moves, w.nextMove = left, w.now+w.random.Int64N(1+w.random.Int64N(moveWithin))
}

// move replaces files of a member that the cluster can do without.
func (w *world) move() {
	if w.moves == 0 || w.now < w.nextMove || w.shrunk || w.mending() {
		return
	}
	n := w.some(w.dispensable)
	if n == nil && w.now > w.nextMove+moveWait {
		w.heal()
		w.nextMove, n = w.now, w.some(w.dispensable)
	}
	if n == nil || w.shrunk {
		return
	}
	if w.random.IntN(12) == 0 {
		w.putBackTail()
		return
	}
	kind, d, ok := w.source(n)
	if !ok {
		return
	}
	w.retire(n)
	// Without a revision bump, nothing in a database identifies its history.
	if part := w.random.IntN(5); part < 3 && d.hasLog && (w.bump > 0 || d.dataOf == w.lineage) {
		switch part {
		case 0:
			kind, d = "the log of "+kind, directory{logFiles: d.logFiles, dataFiles: n.dataFiles, origin: n.origin}
		case 1:
			kind, d = "the database of "+kind, directory{logFiles: n.logFiles, dataFiles: d.dataFiles, origin: n.origin}
		default:
			kind, d = "all but the log of "+kind, directory{logFiles: n.logFiles, dataFiles: d.dataFiles, origin: d.origin}
		}
	}
	w.put(kind, n, d)
	if w.random.IntN(2) == 0 {
		n.start()
	}
}

// putBackTail partitions the leader and copies its directory, including entries that are never
// committed. It restores the copy after the member has acknowledged other entries at those indexes.
// Random moves almost never produce such a copy.
func (w *world) putBackTail() {
	w.heal()
	n := w.leader()
	if !w.dispensable(n) {
		return
	}
	for _, id := range w.ids {
		w.blocked[[2]uint64{n.id, id}], w.blocked[[2]uint64{id, n.id}] = true, true
	}
	for range 1 + w.random.IntN(12) {
		w.propose(n, nil, &state.Request{Put: &pb.PutRequest{Key: []byte("overruled")}})
	}
	for end := w.now + settleIn; w.leader() == n || w.leader() == nil; {
		w.roundBefore(end, "nobody follows a leader that is cut off")
	}
	d := n.copied(w)
	w.heal()
	if !w.shrunk && w.dispensable(n) {
		w.retire(n)
		w.put("an old copy with entries that were overruled", n, d)
		n.start()
	}
}

// source chooses a wrong directory for a member. Diverged clusters have directories only for the
// initial members' IDs.
func (w *world) source(n *node) (kind string, d directory, ok bool) {
	choice := w.random.IntN(7)
	if choice < 2 || !slices.Contains(founders, n.id) {
		if len(w.copies[n.id]) == 0 {
			return "", d, false
		}
		return "an old copy", w.pick(w.copies[n.id]), true
	}
	switch choice {
	case 2:
		return "an empty directory", w.emptyDirectory(foundedEmpty), true
	case 3, 4:
		return "another cluster's directory", w.pick(w.foreign[n.id]), true
	}
	snapshots := slices.Concat(w.copies[n.id], w.foreign[n.id], []directory{n.directory})
	d = w.restoredDirectory(n.id, snapshots[w.random.IntN(len(snapshots))].store, lineage(fmt.Sprint("restored at step ", w.now)))
	return "a restored directory", d, revisionIn(d.store) != w.began
}

// dispensable reports whether Raft stays correct if this member loses all its state. That requires
// two or more other voters that agree on the membership. Each must have applied every entry that
// this member may have acknowledged, and be in a term no earlier than any in which this member has
// voted.
func (w *world) dispensable(n *node) bool {
	leader := w.leader()
	if n.removed || leader == nil || slices.ContainsFunc(w.net, func(p *packet) bool { return changesMembers(p.m) }) {
		return false
	}
	if _, belongs := leader.view.Members.Member(member.ID(n.id)); !belongs {
		return false
	}
	held, witnesses := n.held(), 0
	for _, id := range leader.core.Voters() {
		other := w.nodes[id]
		if other == n {
			continue
		}
		if !other.up || other.changing() || !slices.Equal(other.core.Voters(), leader.core.Voters()) || other.view.Keys.Revision() == w.began {
			return false
		}
		if at := other.view; at.Term < held.Term || at.Term == held.Term && at.Applied < held.Index {
			return false
		}
		witnesses++
	}
	return witnesses >= 2 && !(n.up && n.changing())
}

// held returns the term that a member has reached, and its last index if that entry is from this
// term.
func (n *node) held() store.ConsistentIndex {
	if !n.up {
		return n.last
	}
	hard, _, err := n.log.InitialState()
	must(err)
	last, err := n.log.LastIndex()
	must(err)
	if term, err := n.log.Term(last); err == nil && term < hard.GetTerm() {
		last = 0
	}
	return store.ConsistentIndex{Index: last, Term: hard.GetTerm()}
}

// changing reports whether a member has a membership change that it has not applied.
func (n *node) changing() bool {
	last, err := n.log.LastIndex()
	must(err)
	if slices.ContainsFunc(n.appends, changesMembers) {
		return true
	}
	if last <= n.view.Applied {
		return false
	}
	entries, err := n.log.Entries(n.view.Applied+1, last+1, 1<<30)
	return err != nil || changesMembers(&raftpb.Message{Entries: entries})
}

func changesMembers(m *raftpb.Message) bool {
	return m.GetSnapshot() != nil || slices.ContainsFunc(m.GetEntries(), func(e *raftpb.Entry) bool { return e.GetType() == raftpb.EntryConfChange })
}

// retire starts a move. It stops the member, and permanently stops all removed members, because an
// old copy could form a quorum with them. This takes long enough for the other members' stores to
// commit.
func (w *world) retire(host *node) {
	members := w.leader().view.Members
	for _, id := range w.ids {
		n := w.nodes[id]
		n.removed = n.removed || members.Removed(member.ID(id))
		switch {
		case !n.up:
		case n == host || n.removed:
			n.appends = nil // Otherwise it would hold more entries than its witnesses.
			n.crash()
		default:
			n.flush()
		}
	}
	host.moved = &move{since: w.now, behind: w.applied()}
	w.planMove(w.moves - 1)
}

// mending reports whether some host has wrong files. No other membership changes are made during
// that time.
func (w *world) mending() bool {
	return slices.ContainsFunc(w.ids, func(id uint64) bool { return w.nodes[id].moved != nil })
}

// mend runs the next repair step for each host that has wrong files. An old copy is repaired only
// if it was rejected.
func (w *world) mend() {
	for _, id := range w.ids {
		n := w.nodes[id]
		switch m := n.moved; {
		case m == nil:
		case m.refused && m.proper != nil:
			w.put("begun as the other founders", n, *m.proper)
			n.moved = nil
			n.start()
		case m.refused:
			w.replace(n)
		case !n.up:
		case n.foreign() && w.now > m.since+operatorWait:
			n.refuse("kept out", errSilent)
		case !n.foreign() && n.view.Applied >= m.behind:
			w.tracef("member %d has caught up", id)
			w.did["caught up"]++
			n.moved = nil
		}
	}
}

// replace runs the next step of "kvd member rejoin".
func (w *world) replace(n *node) {
	n.removed = true
	leader := w.leader()
	if leader == nil || !works(leader) {
		return
	}
	id, m := member.ID(n.id), n.moved
	if !leader.view.Members.Removed(id) {
		w.change(leader, removal(id))
		return
	}
	if m.fresh == nil {
		m.fresh = w.join(leader)
	}
	if _, added := leader.view.Members.Member(member.ID(m.fresh.id)); !added {
		w.change(leader, addition(m.fresh.id, false))
		return
	}
	w.tracef("member %d has taken the place of %d", m.fresh.id, n.id)
	w.did["replaced"]++
	n.moved = nil
}

// foreign reports whether a running member's data has diverged from the clients' cluster.
func (n *node) foreign() bool { return n.dataOf != n.w.lineage }
