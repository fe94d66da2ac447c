package provision

import (
	"context"
	"fmt"
	"slices"

	"kvd/internal/bootstrap/offline"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/state/member"
)

// This file keeps a rejoin, a join and a restore from harming a cluster that is in use.

// partialSetup returns a partial setup, which can only query members. It uses the certificates
// that c configures.
func partialSetup(c *config.Config) setup {
	return setup{config: &configFile{Config: c, path: c.File}, member: localMember{socket: c.Listen.Local}}
}

// checkMayLeave returns an error if the local member belongs to a working cluster with other running
// members. next holds the members of the cluster that the host is about to join.
func (s setup) checkMayLeave(ctx context.Context, l localState, next []member.Member) error {
	self, listed := l.report().Member(l.id)
	// The data of a stopped member at another address is a copy, or has moved. Its cluster does not
	// depend on this host.
	isDetached := !l.running && !member.SameURLs(self.PeerURLs, s.ownPeerURLs())
	if !listed || isDetached {
		return nil
	}
	if err := l.checkMayLeave(s.surveyOthers(ctx, l, nil), next); err != nil {
		return err
	}
	if len(survey.MembersOf(l.members).Voters().Without(l.id)) == 0 {
		return nil
	}
	if hasQuorum, err := s.hasLocalQuorum(ctx, l); !hasQuorum {
		return err
	}
	return l.errStillWorking("hosts that this command cannot reach")
}

func (l localState) checkMayLeave(others survey.Members, next []member.Member) error {
	isPeer := func(m survey.Member) bool {
		_, listsThisMember := m.Report.Member(l.id)
		return m.IsUp() && m.Report.Cluster == l.cluster && listsThisMember
	}
	hasMovedOn := func(m survey.Member) bool {
		_, isInNext := member.Report{Members: next}.At(m.PeerURLs)
		return !isPeer(m) && isInNext
	}
	// Count the local member even if it is stopped, because starting it would bring the quorum
	// back. The exception is a cluster that has been recovered elsewhere, whose old quorum must not
	// return.
	self := l.id
	peers := others.Where(isPeer)
	if others.Any(hasMovedOn) && !l.running {
		self = 0
	}
	hasQuorum := func(m survey.Member) bool { return m.HasQuorum || peers.AreQuorumOf(m.Report, self) }
	if !peers.Any(hasQuorum) {
		return nil
	}
	return l.errStillWorking(peers.String())
}

func (l localState) errStillWorking(hosts string) error {
	howToStop := ""
	if hasSystemctl() {
		howToStop = ` (with kvd, "systemctl stop kvd.socket kvd-peer.socket kvd")`
	}
	return fmt.Errorf("nothing was changed: this host's member belongs to cluster %s, which is still running on %s, "+
		"and which has quorum with this member\n"+
		"to keep that cluster, join the other hosts to it instead\n"+
		"to move only this host, first run \"kvctl member remove %s\" in that cluster\n"+
		"to give that cluster up, stop its other members%s, and then run this command again",
		l.cluster, hosts, l.id, howToStop)
}

// CheckRestore returns an error if a running cluster has a member on this host, so that the restored
// member would form a second cluster beside it. c is the configuration that uses the data directory
// into which r restores.
func CheckRestore(ctx context.Context, c *config.Config, r *offline.Restore, o offline.Options) error {
	s := partialSetup(c)
	here := remoteMembers([]member.Member{{PeerURLs: s.ownPeerURLs()}, {PeerURLs: r.Member.Advertised}})
	if len(here) == 0 {
		return nil
	}
	isHere := func(m member.Member) bool {
		return slices.ContainsFunc(here, func(h member.Member) bool { return member.SameURLs(h.PeerURLs, m.PeerURLs) })
	}
	source, _ := offline.ContentsOf(ctx, r.Snapshot, o) // The restore reports an unreadable source.
	known := slices.Concat(s.configuredMembers(), remoteMembers(source.Members))
	others := s.surveyOthers(ctx, localState{}, slices.DeleteFunc(known, isHere))
	found := clusterWith(others, isHere, source.Members, len(r.Member.Cluster) == 1)
	if found == "" {
		return ctx.Err()
	}
	return fmt.Errorf("nothing was changed: %s, so the restored member would form a second cluster\n"+
		"to return this host to the running cluster, run \"kvd member rejoin\" "+
		"(with the built-in CA, \"echo TOKEN | kvd cluster join -\")\n"+
		"to restore the whole cluster, use \"kvd cluster recover --from\", or first stop kvd on all of its hosts", found)
}

// clusterWith describes a working cluster that has a member for which isHere is true, and returns "" if
// there is none. The argument former holds the members in the snapshot being restored, and isSingle is
// true if the restore creates a single-member cluster.
func clusterWith(others survey.Members, isHere func(member.Member) bool, former []member.Member, isSingle bool) string {
	// In a restore of several members, those that were restored first already list this one and
	// wait for it. That is not a conflict. It can be recognized because this member has not
	// published client URLs yet.
	conflicts := func(m member.Member) bool { return isHere(m) && (isSingle || m.HasRun()) }
	for _, m := range others.Live() {
		if slices.ContainsFunc(m.Report.Members, conflicts) {
			return fmt.Sprintf("%s has quorum in cluster %s, which has a member at this host's peer URL", m, m.Report.Cluster)
		}
	}
	// This host may be unable to query the others, because the certificates of the built-in CA are
	// lost together with the data directory. Open ports are then the only evidence.
	unknown := others.Where(survey.Member.IsUnknown)
	mayRun := func(m member.Member) bool {
		return unknown.Any(func(other survey.Member) bool { return member.ShareURL(other.PeerURLs, m.PeerURLs) })
	}
	if isSingle && slices.ContainsFunc(former, isHere) && member.FormQuorum(former, mayRun) {
		return fmt.Sprintf("this host was a member of a cluster whose majority still accepts connections (%s)", unknown)
	}
	return ""
}
