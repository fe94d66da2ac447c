package provision

import (
	"context"
	"fmt"

	"github.com/dustin/go-humanize/english"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/cluster/quorum"
	"kvd/internal/pki"
)

// clusterState describes the cluster at the end of a command.
type clusterState struct {
	members     []*pb.Member
	self        uint64
	voters      int
	unreachable []pki.Peer // voters whose peer port this host cannot connect to
	partitioned bool       // two running members are not connected to each other
	authEnabled bool
}

// clusterState returns the state of the local member's cluster. It needs quorum.
func (m localMember) clusterState(ctx context.Context) (*clusterState, error) {
	all, self, err := m.members(ctx)
	if err != nil {
		return nil, err
	}
	enabled, err := m.authEnabled(ctx)
	// Treat an error as "authentication is enabled", because the request can be denied for lack of
	// a role only if it is enabled.
	s := &clusterState{members: all, self: self.GetID(), authEnabled: enabled || err != nil}
	var others []pki.Peer
	for _, m := range s.members {
		if m.IsLearner {
			continue
		}
		s.voters++
		if m.ID != s.self {
			others = append(others, pki.Peer{Name: m.Name, PeerURLs: m.PeerURLs})
		}
	}
	s.unreachable = unreachable(ctx, others)
	return s, nil
}

// String summarizes the cluster and its failure tolerance in one line.
func (s *clusterState) String() string {
	text := english.Plural(s.voters, "member", "")
	if len(s.unreachable) > 0 {
		text += fmt.Sprintf(" (%d unreachable from this host)", len(s.unreachable))
	}
	auth := "off"
	if s.authEnabled {
		auth = "on"
	}
	if s.partitioned {
		return fmt.Sprintf("The cluster has %s, TLS, authentication %s; some members are not connected to each other.", text, auth)
	}
	tolerance := "it tolerates no failure"
	if n := s.voters - len(s.unreachable) - quorum.Size(s.voters); n > 0 {
		tolerance = "it tolerates " + english.Plural(n, "failure", "")
	}
	return fmt.Sprintf("The cluster has %s, TLS, authentication %s; %s.", text, auth, tolerance)
}

// next returns the step that should follow a join. The argument signs is true if the cluster uses
// the built-in CA.
func (s *clusterState) next(signs bool) string {
	switch {
	case len(s.unreachable) > 0 || s.partitioned:
		return "Next: kvctl doctor"
	case s.voters%2 == 0:
		return "Next: run the same command on one more host, so that the cluster tolerates one more failure.\n" +
			"If this token is used up, \"kvctl cluster invite\" creates a new one."
	case signs:
		return "Next, issue a client certificate. On a host that holds the CA keys, such as the first:\n\n  kvctl client-certificate NAME\n"
	}
	return "Next, create a user for your first client: kvctl user add NAME"
}
