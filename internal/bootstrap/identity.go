package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
)

// identity holds a new member's IDs and initial state.
type identity struct {
	cluster member.ClusterID
	self    member.ID
	changes []*raftpb.ConfChange // when bootstrapping: one addition per member, in ID order
	seeds   []Seed               // when bootstrapping: the initial members
	remotes []member.Member      // when joining: the existing members
	origin  member.Position      // when joining: the cluster's origin, which Raft does not replicate
}

// candidate is a new member whose identity is not yet determined.
type candidate struct{ o *Options }

// find determines this member's identity, querying other members, DNS or the discovery service as
// needed. It writes nothing to disk.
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

// newCluster returns this member's identity in a new cluster of the seeds. It fails if the member
// has already run in that cluster and lost its data.
func (c candidate) newCluster(ctx context.Context, seeds []Seed) (*identity, error) {
	ident, err := c.checkInitialCluster(ctx, seeds)
	if err != nil {
		return nil, err
	}
	return ident, c.o.peerQuery().checkNeverRan(ctx, seeds, ident)
}

// checkInitialCluster validates the initial cluster and returns this member's identity in it.
func (c candidate) checkInitialCluster(ctx context.Context, seeds []Seed) (*identity, error) {
	own, err := c.ownSeed(seeds)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(c.checkAdvertised(ctx, own.PeerURLs), checkDistinct("initial cluster", seeds)); err != nil {
		return nil, err
	}
	return c.initialIdentity(seeds, c.o.Token)
}

// ownSeed returns this member's seed.
func (c candidate) ownSeed(seeds []Seed) (Seed, error) {
	at := slices.IndexFunc(seeds, func(s Seed) bool { return s.Name == c.o.Name })
	if at < 0 || len(seeds[at].PeerURLs) == 0 {
		return Seed{}, fmt.Errorf("%w: couldn't find local name %q in the initial cluster configuration", ErrCluster, c.o.Name)
	}
	return seeds[at], nil
}

// checkAdvertised checks that the initial cluster lists this member with its advertised URLs. Other
// members compute its ID from the listed URLs, so a mismatch would give it two identities. URLs
// that differ as text are compared by their resolved addresses.
func (c candidate) checkAdvertised(ctx context.Context, listed []string) error {
	if member.SameURLs(listed, c.o.Advertised) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, resolveLimit)
	defer cancel()
	problem := c.o.resolver().checkSameAddresses(ctx, c.o.Advertised, listed)
	if problem == nil {
		return nil
	}
	// a later start may succeed once the name is registered
	if dnsErr := (*net.DNSError)(nil); errors.As(problem, &dnsErr) {
		return fmt.Errorf("cannot determine yet whether initial-cluster lists this member at %s: %w",
			strings.Join(c.o.Advertised, ","), problem)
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

// initialIdentity returns this member's identity in a cluster whose initial members are the seeds.
func (c candidate) initialIdentity(seeds []Seed, token string) (*identity, error) {
	members := make([]member.Member, 0, len(seeds))
	ids := make([]member.ID, 0, len(seeds))
	ident := &identity{seeds: seeds}
	for _, s := range seeds {
		id := member.NewID(s.PeerURLs, token)
		if id == 0 {
			return nil, fmt.Errorf("%w: cannot use 0 as member id, and %s would have it; choose another initial-cluster-token",
				ErrCluster, pairs(s))
		}
		if slices.Contains(ids, id) {
			return nil, fmt.Errorf("%w: member exists with identical ID %s: %s", ErrCluster, id, pairs(s))
		}
		if s.Name == c.o.Name {
			ident.self = id
		}
		members = append(members, member.Member{ID: id, PeerURLs: sorted(s.PeerURLs), Name: s.Name})
		ids = append(ids, id)
	}
	ident.cluster = member.ClusterIDOf(ids)
	slices.SortFunc(members, func(a, b member.Member) int { return cmp.Compare(a.ID, b.ID) })
	for _, m := range members {
		ident.changes = append(ident.changes, member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Member: m}.Entry(0))
	}
	return ident, nil
}

// checkDistinct checks that every member has a peer URL and that no two members share one.
func checkDistinct(what string, seeds []Seed) error {
	seen := map[string]string{}
	for _, s := range seeds {
		if len(s.PeerURLs) == 0 {
			return fmt.Errorf("%w: member %q has no peer URL", ErrCluster, s.Name)
		}
		for _, u := range s.PeerURLs {
			if other, ok := seen[u]; ok {
				return fmt.Errorf("%w: %s %s has duplicate url: %s is used by both %q and %q",
					ErrCluster, what, pairs(seeds...), u, other, s.Name)
			}
			seen[u] = s.Name
		}
	}
	return nil
}

// pairs formats seeds in the syntax of initial-cluster: comma-separated name=URL pairs.
func pairs(seeds ...Seed) string {
	var all []string
	for _, s := range seeds {
		for _, u := range s.PeerURLs {
			all = append(all, s.Name+"="+u)
		}
	}
	return strings.Join(all, ",")
}

// Precheck runs those checks of a first start that do not need to contact other hosts. It skips
// them if the member already has a WAL.
func (o *Options) Precheck() error {
	if started, err := hasWAL(o.Paths().Log); err != nil || started {
		return err
	}
	if prepared, err := ReadRejoin(o.DataDir); err != nil || prepared != nil {
		return err
	}
	if len(o.Discovery.Endpoints) > 0 || o.SRV.Domain != "" {
		return nil
	}
	c := candidate{o}
	own, err := c.ownSeed(o.Cluster)
	if err != nil {
		return err
	}
	if err := checkDistinct("initial cluster", o.Cluster); err != nil || o.Existing {
		return err
	}
	if !hasHostNames(own.PeerURLs) && !hasHostNames(o.Advertised) { // otherwise the check needs DNS
		if err := c.checkAdvertised(context.Background(), own.PeerURLs); err != nil {
			return err
		}
	}
	_, err = c.initialIdentity(o.Cluster, o.Token)
	return err
}

// hasHostNames reports whether any of the URLs has a host name that must be resolved.
func hasHostNames(urls []string) bool {
	return slices.ContainsFunc(urls, func(text string) bool {
		u, err := url.Parse(text)
		if err != nil || strings.HasPrefix(u.Scheme, "unix") || u.Hostname() == "localhost" {
			return false
		}
		_, err = netip.ParseAddr(u.Hostname())
		return err != nil
	})
}
