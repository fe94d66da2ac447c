package bootstrap

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// A member's data takes precedence over its options, so it can start with options that describe a
// different member. This file warns about the differences that are probably unintended.

// warnOfStaleOptions warns about options that the member's data overrides.
func (m *Member) warnOfStaleOptions(o *Options) {
	all := m.Machine.Members().View()
	self, known := all.Member(m.ID)
	if !known {
		return
	}
	isSingle := len(all.Members()) == 1
	if isSingle && len(all.RemovedIDs()) == 0 && len(o.Cluster) > 1 {
		o.Logger.Warn(o.singleMemberWarning())
	}
	if !o.hasMoved(self) || isSingle && !o.ForceNew { // a single member has no peers that must reach it
		return
	}
	o.Logger.Warn(fmt.Sprintf("the cluster knows this member at %s, and initial-advertise-peer-urls is %s; "+
		"if the option has changed and only the new address works, the member publishes it",
		strings.Join(self.PeerURLs, ","), strings.Join(o.Advertised, ",")))
}

// hasMoved reports whether the options contain none of this member's registered peer addresses. It
// returns false with DNS discovery, where the registered names need not appear in the options.
func (o *Options) hasMoved(self member.Member) bool {
	if o.SRV.Domain != "" {
		return false
	}
	own, _ := candidate{o}.ownSeed(o.Cluster) // the option may no longer list this member
	return !address.Overlap(self.PeerURLs, slices.Concat(o.Advertised, own.PeerURLs))
}

func (o *Options) singleMemberWarning() string {
	return fmt.Sprintf("initial-cluster is ignored: it lists %d members, "+
		"but this member has already bootstrapped a single-member cluster; "+
		"if it was restored, restore the snapshot again on each host with --name, --initial-cluster and --initial-advertise-peer-urls; "+
		"to keep this member's current data, stop the other members, move %s away on their hosts, and add them (kvctl member add); "+
		"moving it away on all hosts bootstraps the listed cluster without any data",
		len(o.Cluster), o.Paths().Member)
}

// IgnoredInitialClusterWarning returns a warning if initial-cluster lists several members but the data belongs to a
// cluster that has only ever had one. Otherwise it returns "". It only reads the WAL, so it is safe
// to call while the member runs.
func (o *Options) IgnoredInitialClusterWarning() string {
	id, err := wal.IdentityOf(o.Paths().Log)
	if err != nil || len(o.Cluster) < 2 || member.ClusterIDOf([]member.ID{member.ID(id.Member)}) != member.ClusterID(id.Cluster) {
		return ""
	}
	errHadOthers := errors.New("it has had another member")
	err = wal.Dump(o.Paths().Log, func(r wal.Record) error {
		conf := r.Snapshot.ConfState
		change := &raftpb.ConfChange{}
		changes := r.Entry.GetType() == raftpb.EntryConfChange && proto.Unmarshal(r.Entry.GetData(), change) == nil
		if len(conf.GetVoters())+len(conf.GetLearners()) > 1 || changes && change.GetNodeId() != id.Member {
			return errHadOthers
		}
		return nil
	})
	// a running member may be writing the tail
	if _, torn := errors.AsType[*wal.CorruptError](err); err != nil && !torn {
		return ""
	}
	return o.singleMemberWarning()
}
