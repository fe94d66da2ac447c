package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// forceOptionInterval is how often the configuration file is read while it sets force-new-cluster.
const forceOptionInterval = time.Second

// watchForceOption waits until force-new-cluster has been removed from the configuration file, and
// then lets the option take effect again. Otherwise, if an operator removed the option without
// restarting the member, and set it again at the next quorum loss, it would be ignored.
func watchForceOption(ctx context.Context, c *config.Config, log *slog.Logger) {
	const option = "force-new-cluster"
	if !c.Unsafe.ForceNewCluster || c.Origin(option).Layer != config.FromFile {
		return
	}
	// A file that is being rewritten can look empty, so it must lack the option twice in a row.
	for absent := 0; absent < 2; {
		if clock.Sleep(ctx, forceOptionInterval) != nil {
			return
		}
		absent++
		now, err := config.LoadForTools([]string{"--config-file=" + c.File}, os.Environ(), bounded.ReadConfig)
		if err != nil || now.Unsafe.ForceNewCluster {
			absent = 0
		}
	}
	if err := c.Paths().ForgetForced(); err != nil {
		log.Warn("failed to record that force-new-cluster was removed from the configuration; restart the member", "error", err)
	}
}

// memberStatusHandler returns the handler that describes a member to "kvd cluster recover" and to its leader.
func memberStatusHandler(r *replica.Replica, log *wal.Log, inUse func() int64, c *config.Config) func() peer.MemberStatus {
	return func() peer.MemberStatus {
		s := peer.MemberStatus{HasLeader: r.Status().Leader != 0, Backup: c.Backup.Targets, EncryptsBackup: c.Backup.KeyFile != ""}
		s.BytesInUse = inUse()
		s.Removed = r.View().Members.RemovedIDs()
		// These calls fail only if a leader truncates the log between them. The position is then
		// irrelevant, because the cluster has quorum.
		s.Log.Index, _ = log.LastIndex()
		s.Log.Term, _ = log.Term(s.Log.Index)
		return s
	}
}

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
