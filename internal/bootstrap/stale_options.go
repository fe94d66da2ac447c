package bootstrap

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/member"
	"kvd/internal/wal"
)

// Data goes before options, so a member starts with options that describe another one. These are
// the differences that an operator has hardly meant.

// warnOfStaleOptions warns of options that the member's data overrules.
func (m *Member) warnOfStaleOptions(o *Options) {
	all := m.Machine.Members().View()
	self, known := all.Member(m.ID)
	if !known {
		return
	}
	alone := len(all.Members()) == 1
	if alone && len(all.RemovedIDs()) == 0 && len(o.Cluster) > 1 {
		o.Logger.Warn(o.foundedAlone())
	}
	if !o.hasMoved(self) || alone && !o.ForceNew { // no member has to reach one that is alone
		return
	}
	at := strings.Join(self.PeerURLs, ",")
	remedy := fmt.Sprintf("put the old configuration or address back, or run 'kvctl member update %s --peer-urls=%s' at a member that has a leader; "+
		"if all have moved, start one with force-new-cluster, update it, and add the others anew", m.ID, strings.Join(o.Advertised, ","))
	m.KnownAt = at
	o.Logger.Warn(fmt.Sprintf("the cluster knows this member at %s, and initial-advertise-peer-urls is %s: %s", at, strings.Join(o.Advertised, ","), remedy))
}

// hasMoved reports whether the options have none of the addresses that the cluster knows this
// member at. Where DNS has the members, it knows them by names that the options need not have.
func (o *Options) hasMoved(self member.Member) bool {
	if o.SRV.Domain != "" {
		return false
	}
	own, _ := candidate{o}.ownSeed(o.Cluster) // it need not be there any more
	var addresses []string
	for _, u := range slices.Concat(o.Advertised, own.PeerURLs) {
		addresses = append(addresses, addressOf(u))
	}
	return !slices.ContainsFunc(self.PeerURLs, func(u string) bool { return slices.Contains(addresses, addressOf(u)) })
}

// addressOf leaves the scheme out, which changes while a cluster moves to TLS.
func addressOf(text string) string {
	if u, err := url.Parse(text); err == nil {
		return u.Host + u.Path
	}
	return text
}

func (o *Options) foundedAlone() string {
	return fmt.Sprintf("initial-cluster has no effect any more: this member has founded a cluster of its own, and is alone in it, while initial-cluster names %d members; "+
		"to found that cluster, stop them, move %s away on each host and start them again; to keep this member's data, do so on the other hosts only, and add them (kvctl member add)",
		len(o.Cluster), o.Paths().Member)
}

// FoundedAlone returns a warning if initial-cluster names several members and the data is of one that
// has always been alone; else "". It reads the log, which it can beside a member that runs.
func (o *Options) FoundedAlone() string {
	id, err := wal.IdentityOf(o.Paths().Log)
	if err != nil || len(o.Cluster) < 2 || member.ClusterIDOf([]member.ID{member.ID(id.Member)}) != member.ClusterID(id.Cluster) {
		return ""
	}
	errNotAlone := errors.New("it has had another member")
	err = wal.Dump(o.Paths().Log, func(r wal.Record) error {
		conf, change := r.Snapshot.ConfState, &raftpb.ConfChange{}
		changes := r.Entry.GetType() == raftpb.EntryConfChange && proto.Unmarshal(r.Entry.GetData(), change) == nil
		if len(conf.GetVoters())+len(conf.GetLearners()) > 1 || changes && change.GetNodeId() != id.Member {
			return errNotAlone
		}
		return nil
	})
	if _, torn := errors.AsType[*wal.CorruptError](err); err != nil && !torn { // its end may be being written
		return ""
	}
	return o.foundedAlone()
}
