package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"kvd/internal/config"
	"kvd/internal/member"
	"kvd/internal/peer"
)

// AskInitialCluster returns the members of the cluster as the others in initial-cluster know them, for
// a member whose data does not tell. It takes the cluster of that ID (0: not known) or the one that has
// this member's peer URL; else those that answer must be of one. It writes nothing.
func AskInitialCluster(ctx context.Context, c *config.Config, cluster member.ClusterID) ([]member.Member, error) {
	asking := *c
	asking.Listen.Peer = nil // nothing is served, so no certificate is made
	files, err := tlsLoader{config: &asking, log: slog.New(slog.DiscardHandler)}.peers()
	if err != nil {
		return nil, err
	}
	client := peer.NewClient(peerClientOptions(c, files.Client))
	defer client.Close()
	own := config.URLStrings(c.Advertise.Peer)
	var first member.Report
	var firstName string
	var silent, divided error
	for _, seed := range c.Cluster.Initial.Seeds() {
		if seed.Name == c.Member.Name || slices.Equal(seed.PeerURLs, own) {
			continue
		}
		r, err := firstAnswer(ctx, seed.PeerURLs, client.Report)
		switch _, there := r.At(own); {
		case err != nil:
			silent = errors.Join(silent, err)
		case there || r.Cluster == cluster:
			return r.Members, nil
		case firstName == "":
			first, firstName = r, seed.Name
		case r.Cluster != first.Cluster:
			divided = fmt.Errorf("%s is in cluster %s and %s in cluster %s", firstName, first.Cluster, seed.Name, r.Cluster)
		}
	}
	if firstName == "" || divided != nil {
		return nil, cmp.Or(divided, silent, errors.New("initial-cluster has no other member"))
	}
	return first.Members, nil
}
