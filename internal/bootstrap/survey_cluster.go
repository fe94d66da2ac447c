package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"kvd/internal/member"
	"kvd/internal/state"
)

// oldestCluster is the oldest cluster version that a member may join.
var oldestCluster = member.Version{Major: 3}

// checkVersions makes sure that this version may be part of the cluster: at least
// one member knows the cluster's version and none knows one that does not fit.
// A cluster on its way back by one minor version takes the older version in.
func (s survey) checkVersions(ctx context.Context, seeds []Seed) error {
	others := s.others(seeds)
	s.progress("asking the members for the version of the cluster")
	versions := make([]string, len(others))
	var asking sync.WaitGroup
	for i, seed := range others {
		asking.Go(func() { versions[i] = s.clusterVersion(ctx, seed) })
	}
	least, most := oldestCluster, state.ClusterVersion
	if s.downgrading(ctx, others) {
		most.Minor++
		least = most
	}
	asking.Wait()
	if err := ctx.Err(); err != nil {
		return err
	}
	const incompatible = "incompatible with current running cluster"
	fitting := 0
	for i, text := range versions {
		v, err := member.ParseVersion(text)
		switch {
		case text == "": // it did not answer
		case err != nil:
			s.log.Warn("failed to parse cluster version of remote member",
				"remote-member-name", others[i].Name, "remote-member-cluster-version", text, "error", err)
		case v.Compare(least) < 0 || v.Compare(most) > 0:
			return fmt.Errorf("%s: %s is part of one of version %s, and this member fits into %s to %s", incompatible, others[i].Name, v, least, most)
		default:
			fitting++
		}
	}
	if fitting == 0 {
		return errors.New(incompatible + ": no member tells the version of the cluster")
	}
	return nil
}

// clusterVersion returns the cluster's version in the words of one member; "" if it
// says nothing.
func (s survey) clusterVersion(ctx context.Context, of Seed) string {
	for _, u := range of.PeerURLs {
		limited, cancel := context.WithTimeout(ctx, s.timeout)
		v, err := s.peers.Versions(limited, u)
		cancel()
		if err == nil {
			return v.Cluster
		}
		s.log.Warn("failed to get version", "remote-member-name", of.Name, "address", u+"/version", "error", err)
	}
	return ""
}

// downgrading asks until one member says whether the cluster is on its way to
// an older version.
func (s survey) downgrading(ctx context.Context, others []Seed) bool {
	for _, seed := range others {
		for _, u := range seed.PeerURLs {
			limited, cancel := context.WithTimeout(ctx, s.timeout)
			enabled, err := s.peers.DowngradeEnabled(limited, u)
			cancel()
			if err == nil {
				return enabled
			}
			s.log.Warn("failed to get downgrade enabled status", "remote-member-name", seed.Name, "address", u+"/downgrade/enabled", "error", err)
		}
	}
	return false
}
