package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/member"
)

// identity is who a new member is, and what it begins with.
type identity struct {
	cluster member.ClusterID
	self    member.ID
	changes []*raftpb.ConfChange // of a new cluster: one addition each, by ID
	remotes []member.Member      // of a cluster that is joined: who is there
	origin  member.Position      // and what it began with, which the entries and snapshots that come do not show
}

// candidate is a new member that finds out who it is to be.
type candidate struct{ o *Options }

// find works out who this member is to be, and asks whom it must ask for that.
// It writes nothing.
func (c candidate) find(ctx context.Context) (*identity, error) {
	switch {
	case len(c.o.Discovery.Endpoints) > 0 && c.o.Existing:
		return nil, fmt.Errorf("%w: discovery URL should not be set when joining existing initial cluster", ErrCluster)
	case len(c.o.Discovery.Endpoints) > 0:
		return c.discover(ctx)
	}
	seeds := c.o.Cluster
	if c.o.SRV.Domain != "" {
		var err error
		if seeds, err = c.o.srvFinder().seeds(ctx); err != nil {
			return nil, fmt.Errorf("error setting up initial cluster: %w", err)
		}
	}
	if c.o.Existing {
		return c.join(ctx, seeds)
	}
	return c.newCluster(ctx, seeds)
}

// newCluster makes a new cluster of the seeds, unless this member has begun it
// before and lost its data since.
func (c candidate) newCluster(ctx context.Context, seeds []Seed) (*identity, error) {
	as, err := c.checkFounder(ctx, seeds)
	if err != nil {
		return nil, err
	}
	return as, c.o.survey().checkNeverRan(ctx, seeds, as)
}

// checkFounder checks the initial cluster, and returns who this member is in it.
func (c candidate) checkFounder(ctx context.Context, seeds []Seed) (*identity, error) {
	own, err := c.ownSeed(seeds)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(c.checkAdvertised(ctx, own.PeerURLs), distinct("initial cluster", seeds)); err != nil {
		return nil, err
	}
	return c.asFounder(seeds, c.o.Token)
}

// ownSeed returns this member among the seeds.
func (c candidate) ownSeed(seeds []Seed) (Seed, error) {
	at := slices.IndexFunc(seeds, func(s Seed) bool { return s.Name == c.o.Name })
	if at < 0 || len(seeds[at].PeerURLs) == 0 {
		return Seed{}, fmt.Errorf("%w: couldn't find local name %q in the initial cluster configuration", ErrCluster, c.o.Name)
	}
	return seeds[at], nil
}

// checkAdvertised makes sure that the initial cluster knows this member by the URLs
// that it advertises. Other members compute its ID from the former, so a difference
// would make two members of one. Where the texts differ, the addresses count.
func (c candidate) checkAdvertised(ctx context.Context, listed []string) error {
	if slices.Equal(sorted(listed), sorted(c.o.Advertised)) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, resolveLimit)
	defer cancel()
	problem := c.o.resolver().differ(ctx, c.o.Advertised, listed)
	if problem == nil {
		return nil
	}
	if trouble := (*net.DNSError)(nil); errors.As(problem, &trouble) { // the next start may find it: hosts register their names late
		return fmt.Errorf("it is not known yet whether initial-cluster has this member at %s: %w", strings.Join(c.o.Advertised, ","), problem)
	}
	if missing := without(listed, c.o.Advertised); len(missing) > 0 {
		return fmt.Errorf("%w: --initial-cluster has %s but missing from --initial-advertise-peer-urls=%s (%w)",
			ErrCluster, pairs(Seed{c.o.Name, missing}), strings.Join(c.o.Advertised, ","), problem)
	}
	if missing := without(c.o.Advertised, listed); len(missing) > 0 {
		return fmt.Errorf("%w: --initial-advertise-peer-urls has %s but missing from --initial-cluster=%s",
			ErrCluster, strings.Join(missing, ","), pairs(Seed{c.o.Name, listed}))
	}
	return fmt.Errorf("%w: failed to resolve %s to match --initial-cluster=%s (%w)",
		ErrCluster, strings.Join(c.o.Advertised, ","), pairs(Seed{c.o.Name, listed}), problem)
}

// asFounder makes the seeds the first members of a cluster, this one among them.
func (c candidate) asFounder(seeds []Seed, token string) (*identity, error) {
	members := make([]member.Member, 0, len(seeds))
	ids := make([]member.ID, 0, len(seeds))
	as := &identity{}
	for _, s := range seeds {
		id := member.NewID(s.PeerURLs, token)
		if id == 0 {
			return nil, fmt.Errorf("%w: cannot use 0 as member id, and %s would have it; choose another initial-cluster-token", ErrCluster, pairs(s))
		}
		if slices.Contains(ids, id) {
			return nil, fmt.Errorf("%w: member exists with identical ID %s: %s", ErrCluster, id, pairs(s))
		}
		if s.Name == c.o.Name {
			as.self = id
		}
		members = append(members, member.Member{ID: id, PeerURLs: sorted(s.PeerURLs), Name: s.Name})
		ids = append(ids, id)
	}
	as.cluster = member.ClusterIDOf(ids)
	slices.SortFunc(members, func(a, b member.Member) int { return cmp.Compare(a.ID, b.ID) })
	for _, m := range members {
		as.changes = append(as.changes, member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Member: m}.Entry(0))
	}
	return as, nil
}

// distinct makes sure that no two members are at one place.
func distinct(what string, seeds []Seed) error {
	seen := map[string]string{}
	for _, s := range seeds {
		if len(s.PeerURLs) == 0 {
			return fmt.Errorf("%w: member %q has no peer URL", ErrCluster, s.Name)
		}
		for _, u := range s.PeerURLs {
			if other, ok := seen[u]; ok {
				return fmt.Errorf("%w: %s %s has duplicate url: %s is that of %q and of %q", ErrCluster, what, pairs(seeds...), u, other, s.Name)
			}
			seen[u] = s.Name
		}
	}
	return nil
}

// pairs writes members as the option does: name=URL, separated by commas.
func pairs(seeds ...Seed) string {
	var all []string
	for _, s := range seeds {
		for _, u := range s.PeerURLs {
			all = append(all, s.Name+"="+u)
		}
	}
	return strings.Join(all, ",")
}
