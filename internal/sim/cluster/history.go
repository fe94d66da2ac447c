package cluster

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

// A history is one Raft log and everything that clients have seen of it. A run begins with one. A
// recovery or a restore begins another, which reuses indexes, so most checks apply within a history.
type history struct {
	world   *world
	cluster uint64
	succession
	// successor is the latest history that was recovered or restored from this one.
	successor *history

	entries map[position]uint32    // the checksum of each entry
	leaders map[uint64]*host       // by term
	states  map[uint64]int64       // the revision at each applied index
	hashes  map[[2]int64]uint32    // by revision and compacted revision
	durable map[string][]member.ID // the members that have synced each write to the ledger

	// members is the newest membership that a member has reported, as of the index membersIndex.
	members           []*pb.Member
	membersIndex      uint64
	maxVoters         int    // the largest number of voters so far
	reconfiguredIndex uint64 // of the latest entry that changes the membership
	lastReconfigured  time.Duration
	lastPromotion     time.Duration
	addedAt           map[member.ID]int64 // the revision that clients had seen when each member was added

	// ledger holds the keys whose writes were acknowledged, and which must therefore exist.
	ledger    []string
	lastWrite time.Duration
	keys      keyHistory
	log       logSummary
}

type position struct{ term, index uint64 }

// histories knows which history each member belongs to.
type histories struct {
	world     *world
	all       []*history // oldest first
	byCluster map[uint64]*history
	byMember  map[[2]uint64]*history // by cluster and member ID, for members that were added
}

func newHistories(w *world) *histories {
	return &histories{world: w, byCluster: map[uint64]*history{}, byMember: map[[2]uint64]*history{}}
}

func (hs *histories) newHistory(cluster uint64) *history {
	h := &history{
		world:   hs.world,
		cluster: cluster,
		entries: map[position]uint32{},
		leaders: map[uint64]*host{},
		states:  map[uint64]int64{},
		hashes:  map[[2]int64]uint32{},
		durable: map[string][]member.ID{},
		addedAt: map[member.ID]int64{},
		log:     logSummary{firstIndex: map[uint64]uint64{}, leases: map[int64]*leaseRecord{}},
	}
	h.keys = newKeyHistory(h)
	hs.all = append(hs.all, h)
	return h
}

// of returns the history that a member was added to or has bootstrapped.
func (hs *histories) of(cluster uint64, id member.ID) *history {
	if h := hs.byMember[[2]uint64{cluster, uint64(id)}]; h != nil {
		return h
	}
	if hs.byCluster[cluster] == nil {
		hs.byCluster[cluster] = hs.newHistory(cluster)
	}
	return hs.byCluster[cluster]
}

func (hs *histories) add(h *history, id member.ID) {
	hs.byMember[[2]uint64{h.cluster, uint64(id)}] = h
	if _, known := h.addedAt[id]; !known {
		h.addedAt[id] = h.keys.revision
	}
}

// fork begins the history of a recovery.
func (hs *histories) fork(parent *history, survivor *host) *history {
	h := hs.newHistory(parent.cluster)
	h.begin(parent, survivor)
	return h
}

// recordEntry checks that an index and term have one content, and reports whether the entry is new.
func (h *history) recordEntry(writer *host, entry *raftpb.Entry) (isNew bool) {
	at := position{entry.GetTerm(), entry.GetIndex()}
	sum := crc32.ChecksumIEEE(entry.GetData())
	earlier, known := h.entries[at]
	if known && earlier != sum {
		h.world.failf(plan.EntriesDiffer, "%v writes a second content for index %d and term %d", writer, at.index, at.term)
	}
	h.entries[at] = sum
	if !known {
		h.summarize(entry)
	}
	return !known
}

// A logSummary holds what the clients' checks need to know about the entries in all members' WALs,
// committed or not.
type logSummary struct {
	lastTerm        uint64
	firstIndex      map[uint64]uint64 // by term
	maxCompaction   int64
	hasCorruptAlarm bool
	leases          map[int64]*leaseRecord
}

func (h *history) summarize(entry *raftpb.Entry) {
	at := position{entry.GetTerm(), entry.GetIndex()}
	if first, known := h.log.firstIndex[at.term]; !known || at.index < first {
		h.log.firstIndex[at.term] = at.index
	}
	if at.term > h.log.lastTerm {
		h.log.lastTerm = at.term
		h.world.clients.nextTerm.fire()
	}
	var request pb.InternalRaftRequest
	if entry.GetType() != raftpb.EntryNormal || proto.Unmarshal(entry.GetData(), &request) != nil {
		return
	}
	switch {
	case request.Compaction != nil:
		h.log.maxCompaction = max(h.log.maxCompaction, request.Compaction.Revision)
	case request.LeaseRevoke != nil:
		h.recordRevocation(request.LeaseRevoke.ID, at)
	case request.Alarm.GetAction() == pb.AlarmRequest_ACTIVATE && request.Alarm.GetAlarm() == pb.AlarmType_CORRUPT:
		h.log.hasCorruptAlarm = true
	}
}

// mayBeSuperseded reports whether the leader of a later term may lack an entry.
func (h *history) mayBeSuperseded(at position) bool {
	for term, first := range h.log.firstIndex {
		_, hasIndex := h.entries[position{term, at.index}]
		isOverwritten := term > at.term && first <= at.index
		hasOlderRival := term < at.term && hasIndex && at.term < h.log.lastTerm
		if isOverwritten || hasOlderRival {
			return true
		}
	}
	return false
}

// lastLeader returns the host that has led the latest term with an entry, or nil.
func (h *history) lastLeader() *host { return h.leaders[h.log.lastTerm] }

func (h *history) recordDurable(id member.ID, entry *raftpb.Entry) {
	data := entry.GetData()
	if i := bytes.Index(data, []byte(ledgerPrefix)); i >= 0 && i+ledgerKeyBytes <= len(data) {
		key := string(data[i : i+ledgerKeyBytes])
		if !slices.Contains(h.durable[key], id) {
			h.durable[key] = append(h.durable[key], id)
		}
	}
}

// knownQuorum returns the quorum, or 1 while a change of the membership has not been reported, or the
// leader has not applied it. Until it has, it commits with the former voters.
func (h *history) knownQuorum() int {
	leader := h.leader()
	if h.membersIndex < h.reconfiguredIndex || leader != nil && leader.status.applied < h.reconfiguredIndex {
		return 1
	}
	return h.quorum()
}

// acknowledge adds a write to the ledger, and checks that it is durable on a quorum.
func (h *history) acknowledge(x exchange, key string) {
	w, by := h.world, x.host
	needed := x.quorum
	if h.reconfiguredIndex != x.reconfiguredIndex {
		needed = 1
	}
	if needed > 1 {
		w.count(plan.CheckedWrites)
	}
	if have := len(h.durable[key]); have < needed {
		w.failf(plan.NotDurable, "%v has acknowledged %s, which is on %d disks instead of %d", by, key, have, needed)
	}
	h.ledger = append(h.ledger, key)
	h.lastWrite = w.now()
	w.checkReturnedMembers(h)
}

func (h *history) voterCount() int {
	return len(filter(h.members, func(m *pb.Member) bool { return !m.IsLearner }))
}

func (h *history) quorum() int { return h.voterCount()/2 + 1 }

// member returns the membership record of a host, or nil.
func (h *history) member(of *host) *pb.Member {
	i := slices.IndexFunc(h.members, func(m *pb.Member) bool { return member.ID(m.ID) == of.id() })
	if i < 0 || of.history() != h || of.role == clone {
		return nil
	}
	return h.members[i]
}

// hasAddressOf reports whether the members look for a host at its present address, even if it now runs another member.
func (h *history) hasAddressOf(of *host) bool {
	return h.world.setup.HostNames || !slices.ContainsFunc(h.members, func(m *pb.Member) bool {
		return m.Name == of.Name && !strings.Contains(strings.Join(m.PeerURLs, ","), "//"+of.address.String()+":")
	})
}

func (h *history) isVoter(of *host) bool { return h.member(of) != nil && !h.member(of).IsLearner }

// intactVoters returns the voters that still have their data, whether or not they are running.
func (h *history) intactVoters() []*host {
	return filter(h.world.hosts, func(v *host) bool { return h.isVoter(v) && !v.lost && !v.damaged && !v.unmounted })
}

// serving returns the hosts whose members have joined this history since they started.
func (h *history) serving() []*host {
	return filter(h.world.hosts, func(s *host) bool { return s.history() == h && s.isServing() && s.role != clone })
}

// leader returns the running member that has led the highest term, if it has not restarted since
// and still reports that it leads. Otherwise it returns nil.
func (h *history) leader() *host {
	var highest uint64
	for term := range h.leaders {
		highest = max(highest, term)
	}
	leader := h.leaders[highest]
	if leader == nil || leader.history() != h || !leader.service.isRunning() || !leader.wal.hasLed {
		return nil
	}
	if leader.status.term >= highest && leader.status.leader != leader.id() {
		return nil
	}
	return leader
}

// A keyHistory checks linearizability and the content of watch events.
//
// Every write has a revision, and every read reports one, so the revisions are the only order that
// can explain the responses. It suffices to check that this order respects real time, that each
// revision has one content, and that each read saw the latest write up to its revision.
type keyHistory struct {
	world   *world
	history *history
	// revision is the highest that a completed linearizable request has seen.
	revision  int64
	compacted int64             // the highest revision of an acknowledged compaction
	writes    map[int64][]write // by revision
	isWhole   map[int64]bool    // the revisions whose writes are all known
	byValue   map[write]int64
	reads     []read
}

// A write puts a value that no other write uses, unless it is compound. A deletion has no value.
type write struct{ key, value string }

// A read claims that key was not written after revision modified, up to revision at.
type read struct {
	by           *host
	key          string
	modified, at int64
}

func newKeyHistory(h *history) keyHistory {
	return keyHistory{world: h.world, history: h, writes: map[int64][]write{}, isWhole: map[int64]bool{}, byValue: map[write]int64{}}
}

// complete records a response at a revision, which must not be lower than least.
func (k *keyHistory) complete(by *host, revision, least int64) {
	if revision < least {
		k.world.failf(plan.NotLinearizable, "%v responds at revision %d; earlier responses require at least %d",
			by, revision, least)
	}
	k.history.checkNewRevision(by, revision)
	k.revision = max(k.revision, revision)
}

func (k *keyHistory) recordWrite(by *host, revision int64, key, value []byte) {
	const significantBytes = 32
	seen := write{string(key), string(value[:min(len(value), significantBytes)])}
	others := k.writes[revision]
	if slices.Contains(others, seen) {
		return
	}
	conflicts := func(other write) bool { return other.key == seen.key || !other.isCompound() || !seen.isCompound() }
	if k.isWhole[revision] || slices.ContainsFunc(others, conflicts) {
		k.world.failf(plan.NotLinearizable, "revision %d has %v at %v, but was %v before", revision, seen, by, others)
	}
	if earlier, known := k.byValue[seen]; known && len(value) > 0 && !seen.isCompound() {
		k.world.failf(plan.NotLinearizable, "%v has revision %d at %v, but had %d before", seen, revision, by, earlier)
	}
	k.writes[revision] = append(others, seen)
	k.byValue[seen] = revision
}

// recordRevision records all events of a revision.
func (k *keyHistory) recordRevision(by *host, revision int64, events []*mvccpb.Event) {
	for _, event := range events {
		k.recordWrite(by, revision, event.Kv.Key, event.Kv.Value)
	}
	if known := k.writes[revision]; len(known) != len(events) {
		k.world.failf(plan.WatchBroken, "revision %d has %d events at %v, but consists of %v",
			revision, len(events), by, known)
	}
	k.isWhole[revision] = true
}

func (k *keyHistory) recordRead(by *host, key string, response *pb.RangeResponse, at int64) {
	r := read{by: by, key: key, at: at}
	for _, kv := range response.Kvs {
		r.modified = kv.ModRevision
		k.recordWrite(by, kv.ModRevision, kv.Key, kv.Value)
	}
	k.reads = append(k.reads, r)
	k.world.count(plan.CheckedReads)
}

// checkReads runs at the end, when the most writes are known.
func (k *keyHistory) checkReads() {
	revisions := map[string][]int64{} // by key, in ascending order
	for _, revision := range slices.Sorted(maps.Keys(k.writes)) {
		for _, w := range k.writes[revision] {
			revisions[w.key] = append(revisions[w.key], revision)
		}
	}
	for _, r := range k.reads {
		all := revisions[r.key]
		if next, _ := slices.BinarySearch(all, r.modified+1); next < len(all) && all[next] <= r.at {
			k.world.failf(plan.NotLinearizable, "a read of %s at %v and revision %d has missed revision %d",
				r.key, r.by, r.at, all[next])
		}
	}
}

func (w write) isCompound() bool { return strings.HasPrefix(w.key, compoundPrefix) }

func (w write) String() string { return fmt.Sprintf("%s=%q", w.key, w.value) }
