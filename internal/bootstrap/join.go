package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

// join looks up this member in a running cluster. Its WAL starts empty, and the leader later
// contacts it and replicates the log.
func (c candidate) join(ctx context.Context, seeds []Seed) (*identity, error) {
	own, err := c.ownSeed(seeds)
	if err != nil {
		return nil, err
	}
	if err := checkDistinct("initial cluster", seeds); err != nil {
		return nil, err
	}
	if len(c.o.peerQuery().otherURLs(seeds)) == 0 {
		return nil, fmt.Errorf("this member's data is missing, and initial-cluster has only this member (%s), "+
			"so it cannot join a cluster. "+
			"If the member has run before, put its data back, or replace it: "+
			"run 'kvd cluster join' with a token from 'kvctl cluster invite' (built-in CA), "+
			"or 'kvd member rejoin'. For a new member, also list the other members and their peer URLs, "+
			"as printed by 'kvctl member add'", pairs(own))
	}
	report, err := c.o.peerQuery().members(ctx, c.o.peerQuery().otherURLs(seeds), membersTimeout)
	if err != nil {
		return nil, fmt.Errorf("cannot fetch cluster info from peer urls: %w", err)
	}
	if prepared, err := ReadRejoin(c.o.DataDir); err == nil && prepared != nil {
		seeds = prepared.seedsIn(report, own)
	}
	members := report.Members
	slices.SortFunc(members, func(a, b member.Member) int { return slices.Compare(sorted(a.PeerURLs), sorted(b.PeerURLs)) })
	matched, err := c.match(ctx, members, seeds)
	if err != nil {
		return nil, fmt.Errorf("error validating peerURLs %s: %w", describeMembers(members), err)
	}
	// Such a member could vote twice in the same term, and entries that it acknowledged could be lost.
	if self, _ := report.Member(matched[own.Name]); self.HasRun() {
		return nil, fmt.Errorf("%w: member %s has run before, but its data is missing; %s", ErrCluster, self.ID, lostDataRemedy)
	}
	if err := c.o.peerQuery().checkVersions(ctx, seeds); err != nil {
		return nil, err
	}
	if err := checkLearners(members, c.o); err != nil {
		return nil, err
	}
	return &identity{cluster: report.Cluster, self: matched[own.Name], remotes: members, origin: report.History.Origin}, nil
}

// match pairs each member with a seed by peer URLs, and returns the member IDs by seed name. It
// resolves host names only for URLs that do not match as text.
func (c candidate) match(ctx context.Context, members []member.Member, seeds []Seed) (map[string]member.ID, error) {
	if len(members) != len(seeds) {
		return nil, fmt.Errorf("member count is unequal: the cluster has %d members and initial-cluster %d", len(members), len(seeds))
	}
	ctx, cancel := context.WithTimeout(ctx, resolveLimit)
	defer cancel()
	ids := map[string]member.ID{}
	var open []member.Member
	for _, m := range members {
		at := slices.IndexFunc(seeds, func(s Seed) bool { return member.SameURLs(s.PeerURLs, m.PeerURLs) })
		if at < 0 {
			open = append(open, m)
			continue
		}
		ids[seeds[at].Name] = m.ID
	}
	for _, m := range open {
		var last error
		found := false
		for _, s := range seeds {
			if _, taken := ids[s.Name]; taken {
				continue
			}
			if last = c.o.resolver().checkSameAddresses(ctx, m.PeerURLs, s.PeerURLs); last == nil {
				ids[s.Name] = m.ID
				found = true
				break
			}
		}
		if !found {
			return nil, fmt.Errorf("PeerURLs: no match found for existing member (%s, %v), last resolver error (%w)",
				m.ID, m.PeerURLs, last)
		}
	}
	return ids, nil
}

// oldestCluster is the oldest cluster version that a member may join.
var oldestCluster = member.Version{Major: 3}

// checkVersions checks that this version can join the cluster: at least one member must report a
// cluster version, and none may report an incompatible one. A cluster that is downgrading by one
// minor version accepts a member of the older version. No member may run etcd 3.4 or older.
func (q peerQuery) checkVersions(ctx context.Context, seeds []Seed) error {
	others := q.others(seeds)
	q.progress("asking the members for the version of the cluster")
	versions := make([]peer.Versions, len(others))
	var asking sync.WaitGroup
	for i, seed := range others {
		asking.Go(func() { versions[i], _ = askInTurn(ctx, q, "version", seed.PeerURLs, q.timeout, q.peers.Versions) })
	}
	oldest := oldestCluster
	newest := state.ClusterVersion
	if downgrading, _ := askInTurn(ctx, q, "downgrade status", PeerURLsOf(others), q.timeout, q.peers.DowngradeEnabled); downgrading {
		newest.Minor++
		oldest = newest
	}
	asking.Wait()
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := checkUpgradeFinished(versions); err != nil {
		return err
	}
	const incompatible = "incompatible with current running cluster"
	fitting := 0
	for i, reported := range versions {
		if err := checkServerVersion(strings.Join(others[i].PeerURLs, ","), reported.Server); err != nil {
			return err
		}
		text := reported.Cluster
		v, err := member.ParseVersion(text)
		switch {
		case text == "": // no response
		case err != nil:
			q.log.Warn("failed to parse cluster version of remote member",
				"remote-member-name", others[i].Name, "remote-member-cluster-version", text, "error", err)
		case v.Compare(oldest) < 0 || v.Compare(newest) > 0:
			return fmt.Errorf("%s: %s reports cluster version %s, but this member supports %s to %s",
				incompatible, others[i].Name, v, oldest, newest)
		default:
			fitting++
		}
	}
	if fitting == 0 {
		return errors.New(incompatible + ": no member reported the cluster version")
	}
	return nil
}

// checkLearners returns an error if the cluster has more learners than the options allow.
func checkLearners(members []member.Member, o *Options) error {
	limit := max(cmp.Or(o.Machine.MaxLearners, 1), 0) // the same interpretation as in the state machine
	n := len(members) - len(member.Voters(members))
	if n > limit && !o.Spares {
		return fmt.Errorf("%w: there are %d, and max-learners is %d", member.ErrTooManyLearners, n, limit)
	}
	return nil
}

// describeMembers formats the members' IDs and peer URLs.
func describeMembers(members []member.Member) string {
	all := make([]string, 0, len(members))
	for _, m := range members {
		all = append(all, fmt.Sprintf("%s=%s", m.ID, strings.Join(m.PeerURLs, "+")))
	}
	return "[" + strings.Join(all, " ") + "]"
}
