package provision

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/parallel"
	"kvd/internal/base/pemfile"
	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/doctor"
	"kvd/internal/pki"
	"kvd/internal/state/quorum"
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

// unreachable returns the members to which this host cannot connect at any peer URL.
func unreachable(ctx context.Context, all []pki.Peer) []pki.Peer {
	return parallel.Filter(all, func(peer pki.Peer) bool { return !survey.Accepts(ctx, peer.PeerURLs...) })
}

// warnOfClosedPorts warns about members that the new member will not be able to reach. It runs
// before the member starts, when only the connection to the token's host has been tested.
func (j *join) warnOfClosedPorts(ctx context.Context, cluster []pki.Peer) {
	others := slices.DeleteFunc(slices.Clone(cluster), func(p pki.Peer) bool {
		return len(p.PeerURLs) == 0 || slices.Contains(p.PeerURLs, j.request.peerURL)
	})
	for _, peer := range unreachable(ctx, others) {
		j.Printf("%s", brokenLink("this host", peer))
	}
	if !j.usesBuiltinCA() || j.config.PeerTLS.SkipSANCheck {
		return
	}
	for _, peer := range others {
		if from := sourceAddress([]string{parseURL(peer.PeerURLs[0]).Host}); from != "" && !j.data.certifies(from) {
			j.Printf("Warning: this host connects to %s from %s, which is not in its certificate,\n"+
				"so its connections will be rejected. Undo the join and join again with --address=%[2]s, or change the route.",
				peer.Name, from)
		}
	}
}

// brokenLink returns a warning that one host cannot reach a member, with the remedy.
func brokenLink(from string, to pki.Peer) string {
	text := fmt.Sprintf("Warning: %s cannot reach %s at %s.", from, to.Name, strings.Join(to.PeerURLs, ","))
	if u, err := url.Parse(to.PeerURLs[0]); err == nil {
		text += fmt.Sprintf("\nCheck that kvd is running on %s, and open port %s there:\n%s",
			u.Hostname(), u.Port(), firewallCommands(u.Port()))
	}
	return text
}

// firewallCommands returns the commands that open a port in ufw and firewalld.
func firewallCommands(port string) string {
	return fmt.Sprintf("  ufw allow %s/tcp\n  firewall-cmd --permanent --add-port=%[1]s/tcp && firewall-cmd --reload", port)
}

// checkLinks asks every member which peers it is connected to, and warns about closed ports. If
// firewalls allow only the first host, every join succeeds, but the cluster loses quorum when that
// host fails.
func (s *clusterState) checkLinks(ctx context.Context, out Console, c *config.Config) {
	for _, peer := range s.unreachable {
		out.Printf("%s", brokenLink("this host", peer))
	}
	v, err := surveyMembers(ctx, c)
	if err != nil {
		out.Printf("Could not check the connections between members: %v.", err)
		return
	}
	for _, pair := range v.Disconnected() {
		s.partitioned = true
		if warning := explainPair(pair, s); warning != "" {
			out.Printf("%s", warning)
		}
	}
	for _, m := range v.Members {
		if m.Err != nil && !m.GetIsLearner() && !s.isUnreachable(m.GetName()) {
			out.Printf("Could not check the peer connections of %s at %s: %v.", m.Label(), m.Endpoint, m.Err)
		}
	}
}

// explainPair returns a warning about two members that are not connected, or "" if the cause has
// already been reported.
func explainPair(pair [2]*doctor.Member, s *clusterState) string {
	peer := func(m *doctor.Member) pki.Peer {
		return pki.Peer{Name: m.GetName(), PeerURLs: m.GetPeerURLs()}
	}
	here, there := pair[0], pair[1]
	if there.GetID() == s.self {
		here, there = there, here
	}
	switch {
	case here.GetID() != s.self:
		return fmt.Sprintf("Warning: %s and %s are not connected. On each of the two hosts, open the peer port to the other.",
			here.Label(), there.Label())
	case s.isUnreachable(there.GetName()):
		return ""
	}
	return brokenLink(there.Label(), peer(here)) // This host can connect out, so its own port must be closed.
}

func (s *clusterState) isUnreachable(name string) bool {
	return slices.ContainsFunc(s.unreachable, func(p pki.Peer) bool { return p.Name == name })
}

// surveyMembers queries every member on its client port, using this host's certificates.
func surveyMembers(ctx context.Context, c *config.Config) (*doctor.Cluster, error) {
	asClient, unreadable := clientTLS(c.ClientTLS.CertFile, c.ClientTLS.KeyFile, c.ClientTLS.TrustedCAFile)
	asPeer, err := clientTLS(c.PeerTLS.CertFile, c.PeerTLS.KeyFile, c.PeerTLS.TrustedCAFile)
	if err := errors.Join(unreadable, err); err != nil {
		return nil, err
	}
	local := "unix://" + c.Listen.Local
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: asClient, DisableKeepAlives: true}}
	return doctor.Survey(ctx, &doctor.Client{
		Endpoints: []string{local},
		Timeout:   apiclient.DialTimeout,
		Dial: func(endpoints ...string) (*clientv3.Client, error) {
			client := clientv3.Config{Endpoints: endpoints}
			if strings.HasPrefix(endpoints[0], "https://") {
				client.TLS = asClient
			}
			return apiclient.Connect(client)
		},
		CheckReachable: func(_ context.Context, endpoint string) error {
			if endpoint != local && !survey.Accepts(ctx, endpoint) {
				return errors.New("its client port is unreachable from this host")
			}
			return nil
		},
		Get: func(ctx context.Context, endpoint, path string) (*http.Response, error) {
			r, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint+path, nil)
			if err != nil {
				return nil, err
			}
			// This fails for the local socket, but the local member is also queried on its client
			// port.
			return web.Do(r)
		},
		TLS: func(_ string, peer bool) *tls.Config {
			if peer {
				return asPeer
			}
			return asClient
		},
	})
}

// clientTLS returns a TLS client configuration that presents a certificate and trusts the CAs in
// trustedFile.
func clientTLS(certFile, keyFile, trustedFile string) (*tls.Config, error) {
	cert, err := pemfile.ReadKeyPair(certFile, keyFile)
	if err != nil {
		return nil, err
	}
	roots, err := pemfile.ReadRoots(trustedFile)
	if err != nil {
		return nil, err
	}
	return &tls.Config{Certificates: []tls.Certificate{cert}, RootCAs: roots}, nil
}
