package cluster

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"path"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/sim/kernel"
	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// recoveryRequest exists from "kvd cluster recover" until the member has raised its revision.
const recoveryRequest = dataDir + "/member/kvd/force-next"

// A walObserver reads a host's WAL from the disk whenever the member syncs it. It tells the checks
// what is durable without relying on what kvd reports.
type walObserver struct {
	host    *host
	member  member.ID
	history *history
	// These are the durable term and vote, and the index of the last durable entry or snapshot.
	term, vote, last uint64

	segments  map[kernel.File]*segmentReader
	unsynced  []walRecord
	recovered map[member.ID]*history // the histories that recoveries on this host have begun
	replaying bool                   // the records were written before the process started
	hasForked bool                   // the running process has begun a history
	hasLed    bool                   // the running process has won an election
}

// reset reads the WAL from the start, before a new process opens it.
func (o *walObserver) reset() {
	*o = walObserver{host: o.host, recovered: o.recovered, segments: map[kernel.File]*segmentReader{}, replaying: true}
	if dir, exists := o.host.Open(o.host.walDir()); exists {
		for _, file := range dir.Entries() {
			o.syncing(file)
			o.synced(file)
		}
	}
	o.replaying = false
}

// syncing takes note of the records that have been written to a file.
func (o *walObserver) syncing(file kernel.File) {
	isSegment := strings.HasSuffix(file.Name(), ".wal")
	if !isSegment || !o.replaying && !o.host.service.isRunning() {
		return
	}
	if o.segments[file] == nil {
		o.segments[file] = &segmentReader{file: file}
	}
	for record, ok := o.segments[file].next(); ok; record, ok = o.segments[file].next() {
		switch record.kind {
		case wal.KindMetadata:
			o.identify(record.data)
		case wal.KindEntry:
			record.entry = &raftpb.Entry{}
			mustUnmarshal(record.data, record.entry)
			o.written(record.entry)
		case wal.KindState:
			record.state = &raftpb.HardState{}
			mustUnmarshal(record.data, record.state)
			o.checkVote(record.state)
		case wal.KindSnapshot:
			record.snapshotIndex, _ = protowire.ConsumeVarint(record.data[min(1, len(record.data)):]) // the first field
			o.checkSnapshot(record.snapshotIndex)
		}
		o.unsynced = append(o.unsynced, record)
	}
}

func (o *walObserver) identify(metadata []byte) {
	var identity pb.Metadata
	mustUnmarshal(metadata, &identity)
	o.member = member.ID(identity.GetNodeID())
	o.history = o.recovered[o.member]
	if o.history == nil || o.history.cluster != identity.GetClusterID() {
		o.history = o.host.world.histories.of(identity.GetClusterID(), o.member)
	}
	if o.replaying && o.isRestoring() {
		o.history.begin(cmp.Or(o.history.parent, o.host.world.currentHistory()), o.host)
	}
}

// isRestoring reports whether the member has been restored, and has not completed its first start.
func (o *walObserver) isRestoring() bool {
	isNew := o.history == o.host.world.histories.byCluster[o.history.cluster] && len(o.history.leaders) == 0
	return isNew && o.host.hasFile(recoveryRequest)
}

func (o *walObserver) written(entry *raftpb.Entry) {
	h, w := o.host, o.host.world
	if !o.hasForked && (!o.replaying || o.isUnseenConfChange(entry)) && h.hasFile(recoveryRequest) && !o.isRestoring() {
		o.hasForked = true
		o.history = w.histories.fork(o.history, h)
		if o.recovered == nil {
			o.recovered = map[member.ID]*history{}
		}
		o.recovered[o.member] = o.history
	}
	if isNew := o.history.recordEntry(h, entry); isNew && !o.replaying {
		o.announce(entry)
	}
}

// isUnseenConfChange reports whether a process may have written an entry for a recovery, and ended before its sync.
func (o *walObserver) isUnseenConfChange(entry *raftpb.Entry) bool {
	_, isSeen := o.history.entries[position{entry.GetTerm(), entry.GetIndex()}]
	return !isSeen && entry.GetType() == raftpb.EntryConfChange && o.recovered[o.member] == nil
}

// announce emits the event for an entry that no member has written before.
func (o *walObserver) announce(entry *raftpb.Entry) {
	h, w := o.host, o.host.world
	if entry.GetType() == raftpb.EntryNormal {
		var request pb.InternalRaftRequest
		if proto.Unmarshal(entry.GetData(), &request) != nil {
			return
		}
		if observe := w.clients.onCommand; observe != nil {
			observe(&request)
		}
		if request.GetLeaseCheckpoint() != nil {
			w.logf(h, "proposes a lease checkpoint")
			w.emit(plan.Checkpointed, h)
		}
		alarm := request.GetAlarm()
		isCorrupt := alarm.GetAction() == pb.AlarmRequest_ACTIVATE && alarm.GetAlarm() == pb.AlarmType_CORRUPT
		if isCorrupt && !w.mayDiverge {
			w.failf(plan.FalseAlarm, "%v has raised the CORRUPT alarm for member %x", h, alarm.GetMemberID())
		}
		return
	}
	var change raftpb.ConfChange
	if entry.GetTerm() == member.BootstrapTerm || proto.Unmarshal(entry.GetData(), &change) != nil {
		return
	}
	id := member.ID(change.GetNodeId())
	w.logf(h, "proposes %v %v", change.GetType(), id)
	o.history.lastReconfigured = w.now()
	o.history.reconfiguredIndex = max(o.history.reconfiguredIndex, entry.GetIndex())
	w.changed()
	switch change.GetType() {
	case raftpb.ConfChangeAddLearnerNode:
		w.histories.add(o.history, id)
		w.emit(plan.Joined, h)
	case raftpb.ConfChangeAddNode:
		w.histories.add(o.history, id)
		o.history.lastPromotion = w.now()
		w.emit(plan.Promoted, h)
	case raftpb.ConfChangeRemoveNode:
		w.emit(plan.Removed, h)
	}
}

// synced takes note that the written records are durable.
func (o *walObserver) synced(file kernel.File) {
	if o.segments[file] == nil {
		return
	}
	for _, record := range o.unsynced {
		switch record.kind {
		case wal.KindState:
			o.term = record.state.GetTerm()
			o.vote = record.state.GetVote()
		case wal.KindSnapshot:
			o.last = max(o.last, record.snapshotIndex)
		case wal.KindEntry:
			o.checkSegment(file)
			o.last = record.entry.GetIndex()
			o.history.recordDurable(o.member, record.entry)
		}
	}
	o.unsynced = nil
}

// checkSegment checks that a member finds its new entries after a power cut.
func (o *walObserver) checkSegment(segment kernel.File) {
	h := o.host
	if o.replaying || h.runsEtcd() || h.servedAs != h.id() { // A new member may still be creating its directories.
		return
	}
	isReachable := segment.HasDurableName()
	for dir := h.walDir(); dir != "/"; dir = path.Dir(dir) {
		file, exists := h.Open(dir)
		isReachable = isReachable && (!exists || file.HasDurableName())
	}
	if !isReachable {
		h.world.failf(plan.NotDurable, "%v writes entries to %s before it has synced the directories above it", h, segment.Name())
	}
}

// checkSnapshot checks that the files of a snapshot are durable before the WAL refers to them.
func (o *walObserver) checkSnapshot(index uint64) {
	h := o.host
	dir, exists := h.Open(snapDir)
	if o.replaying || h.runsEtcd() || !exists || index == 0 {
		return
	}
	suffixes := []string{".snap"}
	if index > o.last { // It comes from the leader.
		suffixes = append(suffixes, ".snap.db")
	}
	for _, suffix := range suffixes {
		isDurable := func(f kernel.File) bool {
			return strings.HasSuffix(f.Name(), fmt.Sprintf("%016x%s", index, suffix)) && f.HasDurableName() && f.Unsynced() == ""
		}
		if !slices.ContainsFunc(dir.Entries(), isDurable) {
			h.world.failf(plan.NotDurable, "%v records a snapshot at index %d before it has synced its %s file", h, index, suffix)
		}
	}
}

// checkVote checks that a member keeps its vote, and that the request for it has not left before the
// candidate's term was durable.
func (o *walObserver) checkVote(state *raftpb.HardState) {
	w := o.host.world
	candidate := member.ID(state.GetVote())
	votesAgain := state.GetTerm() == o.term && o.vote != 0 && state.GetVote() != o.vote
	if !o.replaying && (state.GetTerm() < o.term || votesAgain) {
		w.failf(plan.VoteChanged, "%v writes %v after term %d and vote %x", o.host, state, o.term, o.vote)
	}
	if o.replaying || candidate == o.member || state.GetTerm() == o.term {
		return
	}
	hosts := filter(w.hosts, func(h *host) bool { return h.id() == candidate && h.history() == o.history })
	if len(hosts) != 1 || hosts[0].damaged {
		return
	}
	w.count(plan.CheckedVotes)
	if hosts[0].wal.term < state.GetTerm() {
		w.failf(plan.NotDurable, "%v votes for %v in term %d, whose disk has only term %d",
			o.host, hosts[0], state.GetTerm(), hosts[0].wal.term)
	}
}

// checkElection checks the log line in which the member announces that it leads a term.
func (o *walObserver) checkElection(line string) {
	h, w := o.host, o.host.world
	term, _ := strconv.ParseUint(line[strings.LastIndexByte(line, ' ')+1:], 10, 64)
	if o.term < term {
		w.failf(plan.NotDurable, "%v leads term %d, but its disk has only term %d", h, term, o.term)
		return
	}
	if earlier := o.history.leaders[term]; earlier != nil {
		w.failf(plan.TermLedTwice, "%v leads term %d, which %v has led before", h, term, earlier)
	}
	o.history.leaders[term] = h
	o.hasLed = true
}

type walRecord struct {
	kind wal.Kind
	data []byte
	// One of these may be decoded from data.
	entry         *raftpb.Entry
	state         *raftpb.HardState
	snapshotIndex uint64
}

// A segmentReader reads the records of a segment that is still being written. The format is in
// ../../storage/wal/DESIGN.md.
type segmentReader struct {
	file   kernel.File
	offset int64
	crc    uint32
}

// next returns false at the end of the intact records.
func (r *segmentReader) next() (record walRecord, ok bool) {
	const headerBytes = 8
	header := r.file.Read(r.offset, headerBytes)
	if len(header) < headerBytes {
		return record, false
	}
	size := int64(binary.LittleEndian.Uint64(header) & (1<<56 - 1))
	padding := int64(header[7] & 7)
	var crc uint32
	for rest := r.file.Read(r.offset+headerBytes, size); len(rest) > 0; {
		field, wireType, n := protowire.ConsumeField(rest)
		if n < 0 {
			return record, false
		}
		value, _ := protowire.ConsumeVarint(rest[1:])
		switch {
		case field == 1:
			record.kind = wal.Kind(value)
		case field == 2:
			crc = uint32(value)
		case wireType == protowire.BytesType:
			record.data, _ = protowire.ConsumeBytes(rest[1:])
		}
		rest = rest[n:]
	}
	isIntact := crc == crc32.Update(r.crc, crc32.MakeTable(crc32.Castagnoli), record.data)
	if size == 0 || !isIntact && record.kind != wal.KindCRC {
		return record, false
	}
	r.crc = crc
	r.offset += headerBytes + size + padding
	return record, true
}

// mustUnmarshal decodes data whose checksum has been verified.
func mustUnmarshal(data []byte, message proto.Message) {
	if err := proto.Unmarshal(data, message); err != nil {
		panic(err)
	}
}
