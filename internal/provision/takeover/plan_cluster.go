package takeover

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/base/etcdversion"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// inspectCluster checks the versions, the data and the health of the cluster.
func (p *plan) inspectCluster(ctx context.Context, c command) error {
	own, err := p.cluster.refresh(ctx)
	if err != nil {
		return err
	}
	p.record.EtcdVersion = own.Server
	p.record.Members = p.cluster.members
	versions := p.cluster.versions(ctx)
	p.versions = append(versions, own)
	if c.Offline && p.record.isFromEtcd34() {
		p.note("Once kvd has had quorum, etcd %s cannot start on the data, so a later rollback restores a snapshot.", own.Server)
	}
	if err := checkVersions(own, versions, c.Offline); err != nil || c.Offline {
		return err
	}
	if len(survey.MembersOf(p.cluster.members).Voters()) <= 2 {
		p.note("The cluster needs this member for quorum, so it is unavailable during the switch.")
	}
	if err := p.cluster.connect(ctx); err != nil {
		return err
	}
	if err := p.cluster.checkHealthBetweenRestarts(ctx, c); err != nil {
		return err
	}
	p.observeMix(ctx, c.AcceptDivergenceRisk)
	return nil
}

// observeMix finds out what kvd would run beside. All members must just have passed the health check.
func (p *plan) observeMix(ctx context.Context, isAccepted bool) {
	p.acceptsMix = isAccepted
	for _, m := range p.cluster.states.Without(p.cluster.self) {
		isKvd := m.RestartState.Process != ""
		p.acceptsMix = p.acceptsMix || isKvd
		// A member that has stopped since is being taken over, or fails the next health check.
		if v, err := p.cluster.versionsOf(ctx, m.Member); err == nil && etcdversion.SkipsTxnPermissionChecks(v.Server) {
			p.laxMembers = append(p.laxMembers, labelOf(m.Member))
		}
	}
}

// checkMix returns an error if the takeover would begin to mix kvd with an etcd whose data can diverge from
// kvd's. It adds a note instead if that is accepted.
func (p *plan) checkMix() error {
	if !p.authEnabled || len(p.laxMembers) == 0 {
		return nil
	}
	const risk = "etcd before 3.5.30 or 3.6.11 applies some unauthorized transactions that kvd rejects"
	if p.acceptsMix {
		p.note(`Authentication is enabled, and %s. Take over the other hosts promptly, and compare the data with "kvctl doctor".`, risk)
		return nil
	}
	remedy := "upgrade etcd there first"
	if member.ReleaseLine(p.record.EtcdVersion) != member.ReleaseLine(member.EtcdVersion) { // checkVersions allows --offline.
		remedy += `, or stop your applications and run "kvd takeover --offline" on each host`
	}
	return fmt.Errorf("authentication is enabled, and %s, so the data of %s could diverge from this member's; %s; "+
		"to continue regardless, use --accept-divergence-risk", risk, strings.Join(p.laxMembers, ", "), remedy)
}

// noteClientChanges adds what changes for the cluster's clients to the plan.
func (p *plan) noteClientChanges(authEnabled bool) {
	isOld := func(v peer.Versions) bool { return servesAnonymousRequests(v.Server) }
	if authEnabled && slices.ContainsFunc(p.versions, isOld) {
		p.note("Authentication is enabled. Unlike etcd before 3.4.42, 3.5.28 and 3.6.9, " +
			"kvd requires a login for the member list, status, alarms and leases, " +
			"and the root role for compaction and for disarming alarms. Patroni before 3.3.9, 4.0.8 and 4.1.1 then stops working: " +
			"upgrade it first, or set \"use_proxies: true\" in its etcd3 section.")
	}
	if member.ReleaseLine(p.record.EtcdVersion) != member.ReleaseLine(member.EtcdVersion) {
		p.note(`Clients will see etcd %s. Read "What changes for clients" in the guide "Migrating from etcd".`, member.EtcdVersion)
	}
}

// servesAnonymousRequests reports whether a server of the given etcd version serves the member list and
// leases without a login although authentication is enabled. It returns false if the version is invalid.
func servesAnonymousRequests(version string) bool {
	var minor, patch int
	_, err := fmt.Sscanf(version, "3.%d.%d", &minor, &patch)
	return err == nil && (minor < 4 || minor == 4 && patch < 42 || minor == 5 && patch < 28 || minor == 6 && patch < 9)
}

// checkVersions returns an error if the chosen method does not work with the cluster's versions.
// The first argument holds the local member's versions, and the second those of every member that
// responds.
func checkVersions(own peer.Versions, all []peer.Versions, offline bool) error {
	kvdLine := member.ReleaseLine(member.EtcdVersion)
	local := member.ReleaseLine(own.Server)
	oldest := member.ReleaseLine(own.Cluster)
	for _, v := range append(all, own) {
		if line := member.ReleaseLine(v.Server); !oldest.Known() || line.Compare(oldest) < 0 {
			oldest = line
		}
	}
	switch {
	case !local.Known() || local.Compare(kvdLine) > 0:
		return fmt.Errorf("this member runs etcd %s, but this kvd implements etcd %s; upgrade kvd", own.Server, member.EtcdVersion)
	case local.Compare(member.Version{Major: 3, Minor: 4}) < 0:
		return fmt.Errorf(`kvd cannot open the data of etcd %s; run "etcdctl snapshot save", stop etcd on all members, `+
			`and run "kvd snapshot restore" on each`, own.Server)
	case offline && local == kvdLine:
		return fmt.Errorf("etcd %s can be replaced while the cluster serves clients; omit --offline", own.Server)
	case !offline && oldest.Compare(peer.OldestVersion) < 0:
		return fmt.Errorf("the cluster is at etcd %d.%d, which cannot run beside kvd, so all members must stop before any starts kvd: "+
			"stop your applications, and run \"kvd takeover --offline\" on each host", oldest.Major, oldest.Minor)
	}
	return nil
}
