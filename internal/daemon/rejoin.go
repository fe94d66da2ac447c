package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"

	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// NewPeerClient returns a client for the peer ports of a cluster, with the TLS settings of the member
// that c configures. It writes nothing to disk.
func NewPeerClient(c *config.Config) (*peer.Client, error) {
	clientOnly := *c
	clientOnly.Listen.Peer = nil // Nothing is served, so do not generate a self-signed certificate.
	files, err := tlsLoader{config: &clientOnly, logger: slog.New(slog.DiscardHandler)}.peers()
	if err != nil {
		return nil, err
	}
	return peer.NewClient(peerClientOptions(c, files.Client)), nil
}

// QueryInitialCluster asks the other members in initial-cluster for the membership, on behalf of a
// member that cannot read it from its own data. It prefers a response from the cluster with the
// given ID (0 if unknown), or from a cluster that contains this member's peer URL. Failing that,
// all responding members must belong to the same cluster. It writes nothing to disk.
func QueryInitialCluster(ctx context.Context, c *config.Config, cluster member.ClusterID) ([]member.Member, error) {
	client, err := NewPeerClient(c)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	own := config.URLStrings(c.Advertise.Peer)
	var first member.Report
	var firstName string
	var unreachable, conflict error
	for _, seed := range c.Cluster.Initial.Seeds() {
		if seed.Name == c.Member.Name || member.SameURLs(seed.PeerURLs, own) {
			continue
		}
		r, err := firstResponse(ctx, seed.PeerURLs, client.Report)
		switch _, isListed := r.At(own); {
		case err != nil:
			unreachable = errors.Join(unreachable, err)
		case isListed || r.Cluster == cluster:
			return r.Members, nil
		case firstName == "":
			first, firstName = r, seed.Name
		case r.Cluster != first.Cluster:
			conflict = fmt.Errorf("%s is in cluster %s and %s in cluster %s", firstName, first.Cluster, seed.Name, r.Cluster)
		}
	}
	if firstName == "" || conflict != nil {
		return nil, cmp.Or(conflict, unreachable, errors.New("initial-cluster has no other member"))
	}
	return first.Members, nil
}
