package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/internal/base/clock"
	"kvd/internal/health"
	"kvd/internal/replica/rolling"
)

// A member that has just started needs a short time to connect to its peers, so the survey polls
// for a missing connection before it reports one.
const (
	connectTimeout = 3 * time.Second
	connectPoll    = 200 * time.Millisecond
)

// cannotWriteError means that a member serves only its public report, which shows a symptom that blocks writes.
type cannotWriteError struct{ code health.Code }

func (e cannotWriteError) Error() string {
	return fmt.Sprintf("the member is running but cannot write (%s)", e.code)
}

// Survey fetches the member list, and then queries every member at each advertised or configured
// endpoint. It fails only if no endpoint returns the list. If the endpoints belong to several
// clusters, the result describes the cluster of the first endpoint that responds.
func Survey(ctx context.Context, c *Client) (*Cluster, error) {
	cluster, results, err := survey(ctx, c, c.Endpoints)
	if err != nil || len(cluster.Outsiders) == 0 {
		return cluster, err
	}
	// The first survey used a random endpoint. Repeat it with the first one that responded.
	for _, r := range results {
		if r.members != nil && slices.Contains(c.Endpoints, r.endpoint) {
			cluster, _, err = survey(ctx, c, []string{r.endpoint})
			break
		}
	}
	return cluster, err
}

// survey surveys the cluster. It reads the member list, the alarms and the authentication status
// from one of the sources.
func survey(ctx context.Context, c *Client, sources []string) (*Cluster, []endpointResult, error) {
	client, err := c.Dial(sources...)
	if err != nil {
		return nil, nil, err
	}
	defer client.Close()
	listCtx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	list, err := client.MemberList(listCtx, clientv3.WithSerializable()) // works without a leader
	if err != nil {
		return nil, nil, err
	}
	cluster := &Cluster{ID: list.Header.GetClusterId()}
	endpoints := slices.Concat(sources, c.Endpoints)
	for _, m := range list.Members {
		cluster.Members = append(cluster.Members, &Member{Member: m})
		endpoints = append(endpoints, m.GetClientURLs()...)
	}
	slices.SortFunc(cluster.Members, func(r, b *Member) int {
		return cmp.Or(cmp.Compare(r.GetName(), b.GetName()), cmp.Compare(r.GetID(), b.GetID()))
	})
	queryCtx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	results := queryEndpoints(queryCtx, c, endpoints)
	cluster.assign(results, c.Endpoints, list.Header.GetMemberId())
	clients := map[uint64]*clientv3.Client{}
	for _, r := range results {
		if r.client == nil {
			continue
		}
		defer r.client.Close()
		id := r.status.GetHeader().GetMemberId()
		respondedHere := func(m *Member) bool { return m.GetID() == id && m.Endpoint == r.endpoint }
		if slices.ContainsFunc(cluster.up(), respondedHere) {
			clients[id] = r.client
		}
	}
	cluster.probe(ctx, c, client, clients)
	cluster.markObscured()
	cluster.At = time.Now()
	return cluster, results, nil
}

// probe collects what the first responses do not show: whether each member applies new log entries,
// whether missing connections persist, and the members' certificates.
func (c *Cluster) probe(ctx context.Context, client *Client, source *clientv3.Client, clients map[uint64]*clientv3.Client) {
	var queries sync.WaitGroup
	for _, m := range c.filter((*Member).isWriter) {
		if c.quorumMargin() >= 0 && m.Status.GetLeader() != 0 {
			queries.Go(func() { m.lags = readTimesOut(ctx, clients[m.GetID()]) })
		}
	}
	var latest map[uint64]progress
	queries.Go(func() {
		if client.Passive && c.quorumMargin() >= 0 && c.Leader() != nil {
			c.queryPassively(ctx, client.Timeout, source)
		} else {
			c.queryLog(ctx, client.Timeout, source, clients)
		}
		latest = c.watchProgress(ctx, func(m *Member) *pb.StatusResponse {
			ctx, cancel := context.WithTimeout(ctx, client.Timeout)
			defer cancel()
			s, _ := RequestStatus(ctx, clients[m.GetID()].ActiveConnection()) // on an error, the earlier status is kept
			return s
		})
	})
	probeCtx, cancel := context.WithTimeout(ctx, client.Timeout)
	defer cancel()
	for _, m := range c.Members {
		if errors.Is(m.Err, context.DeadlineExceeded) {
			continue // these requests would time out, too
		}
		queries.Go(func() { m.ClientCertificate = client.servedValidity(probeCtx, m.Endpoint, false) })
		if urls := m.GetPeerURLs(); len(urls) > 0 {
			queries.Go(func() { m.PeerCertificate = client.servedValidity(probeCtx, urls[0], true) })
		}
	}
	c.awaitConnections(probeCtx, client)
	queries.Wait()
	for _, m := range c.up() {
		// Behind a load balancer, another member may have responded.
		if p := latest[m.GetID()]; p.status.GetHeader().GetMemberId() == m.GetID() {
			m.Status = p.status
			m.stall = p.stall
		}
	}
}

// readTimesOut reports whether a voter fails the linearizable read that "kvctl member may-stop" requires of it.
// MemberList is such a read, and needs no permission on any key.
func readTimesOut(ctx context.Context, client *clientv3.Client) bool {
	limited, cancel := context.WithTimeout(ctx, rolling.ReadTimeout)
	defer cancel()
	_, err := client.MemberList(limited)
	return IsTimeout(err) && ctx.Err() == nil
}

// endpointResult is the result of querying one endpoint.
type endpointResult struct {
	endpoint string
	client   *clientv3.Client   // nil if dialing failed; survey closes it
	status   *pb.StatusResponse // nil if err is set
	err      error
	position position
	members  []*pb.Member // the endpoint's member list; nil for a learner
	facts    *facts
}

// queryEndpoints queries each distinct endpoint concurrently, and returns the results in the order
// of endpoints.
func queryEndpoints(ctx context.Context, c *Client, endpoints []string) (results []endpointResult) {
	for i, e := range endpoints {
		if slices.Index(endpoints, e) == i {
			results = append(results, endpointResult{endpoint: e})
		}
	}
	var queries sync.WaitGroup
	for i := range results {
		queries.Go(func() { results[i].query(ctx, c) })
	}
	queries.Wait()
	return results
}

func (r *endpointResult) query(ctx context.Context, c *Client) {
	if c.CheckReachable != nil {
		r.err = c.CheckReachable(ctx, r.endpoint)
		if r.err != nil {
			return
		}
	}
	var queries sync.WaitGroup
	var factsErr error
	queries.Go(func() { r.facts, factsErr = c.facts(ctx, r.endpoint) })
	r.err = r.queryStatus(ctx, c)
	queries.Wait()
	if errors.Is(r.err, context.DeadlineExceeded) && isTLSAlert(factsErr) {
		r.err = factsErr // gRPC hides the TLS error
	}
	// Logging in goes through the Raft log, so it fails on a member that cannot write. Report that
	// as the cause.
	if r.err != nil && r.facts != nil && r.facts.writeBlocker != "" {
		r.err = cannotWriteError{r.facts.writeBlocker}
	}
}

func (r *endpointResult) queryStatus(ctx context.Context, c *Client) error {
	client, err := c.Dial(r.endpoint)
	if err != nil {
		return err
	}
	r.client = client
	var samples [3]*pb.StatusResponse
	for i := range samples {
		samples[i], err = RequestStatus(ctx, client.ActiveConnection(), grpc.WaitForReady(true))
		if err != nil {
			return clientv3.ContextError(ctx, err)
		}
	}
	r.status = samples[2]
	r.position = position{
		revision: samples[1].GetHeader().GetRevision(),
		from:     samples[0].GetRaftAppliedIndex(),
		to:       max(samples[2].GetRaftIndex(), samples[2].GetRaftAppliedIndex()),
	}
	if !r.status.GetIsLearner() {
		if list, err := client.MemberList(ctx, clientv3.WithSerializable()); err == nil {
			r.members = list.Members
		}
	}
	return nil
}

// assign matches the results to the members, and records configured endpoints that belong to
// another cluster. lister is the member that returned the member list.
func (c *Cluster) assign(results []endpointResult, given []string, lister uint64) {
	var inside []endpointResult
	for _, r := range results {
		if r.err != nil && !c.advertises(r.endpoint) {
			c.staleEndpoints = append(c.staleEndpoints, r.endpoint)
		}
		if why := c.outsiderReason(r, inside, lister); why != "" {
			if slices.Contains(given, r.endpoint) {
				c.Outsiders = append(c.Outsiders, Outsider{r.endpoint, why})
			}
			r.status = nil
			r.err = errors.New("the server at this address " + why)
		}
		inside = append(inside, r)
	}
	for _, m := range c.Members {
		m.choose(inside)
	}
}

// advertises reports whether an endpoint, which need not have a scheme, is the client URL of a member.
func (c *Cluster) advertises(endpoint string) bool {
	return slices.ContainsFunc(c.Members, func(m *Member) bool {
		return slices.ContainsFunc(m.GetClientURLs(), func(u string) bool { return u == endpoint || strings.HasSuffix(u, "//"+endpoint) })
	})
}

// outsiderReason returns the reason why a result is not from a member of c, or "" if it is from one.
func (c *Cluster) outsiderReason(r endpointResult, before []endpointResult, lister uint64) string {
	if r.status == nil {
		return ""
	}
	id := r.status.GetHeader().GetMemberId()
	omitsLister := r.members != nil && !slices.ContainsFunc(r.members, func(m *pb.Member) bool { return m.GetID() == lister })
	switch cluster := r.status.GetHeader().GetClusterId(); {
	case cluster != c.ID:
		return fmt.Sprintf("belongs to another cluster, %x", cluster)
	case !slices.ContainsFunc(c.Members, func(m *Member) bool { return m.GetID() == id }):
		return fmt.Sprintf("is member %x of another cluster with the same ID, or was removed", id)
	case reportsLeading(r.status) && omitsLister:
		return "is the leader of another cluster with the same ID, in which " + c.NameOf(lister) + " is not a member"
	}
	// Clusters that were bootstrapped separately with the default settings have identical IDs.
	for _, earlier := range before {
		if earlier.status.GetHeader().GetMemberId() == id && areDifferentProcesses(id, r.facts, earlier.facts) {
			return "is another cluster, or a copy, with the same IDs as " + earlier.endpoint
		}
	}
	return ""
}

// areDifferentProcesses reports whether a and b come from two different processes that both claim to be
// member id. Facts from a proxy do not count.
func areDifferentProcesses(id uint64, a, b *facts) bool {
	return a != nil && b != nil && a.Member == id && b.Member == id && a.Started != b.Started
}

// choose picks the result that belongs to m, and prefers one from an address that m advertises.
func (m *Member) choose(results []endpointResult) {
	for _, r := range results {
		own := slices.Contains(m.GetClientURLs(), r.endpoint)
		switch {
		case r.err != nil:
			if m.Status == nil && own {
				m.Endpoint = r.endpoint
				m.Err = r.err
			}
		case r.status.GetHeader().GetMemberId() == m.GetID() && (m.Status == nil || own):
			m.Endpoint = r.endpoint
			m.Status = r.status
			m.Err = nil
			m.position = r.position
			m.facts = r.facts
			m.memberList = r.members
		case m.Status == nil && own:
			m.Endpoint = r.endpoint
			m.Err = errors.New("a different member responds at this address")
		}
	}
	if m.Status == nil && m.Err == nil {
		m.Err = errors.New("the member has not started yet and has no client URL")
	}
}

// awaitConnections polls the members' facts until the members are connected to exactly those members
// that responded, or connectTimeout has passed.
func (c *Cluster) awaitConnections(ctx context.Context, client *Client) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	// Members notice a failed peer only after a few seconds, so their connections to a member that
	// does not respond may be stale. A certificate error, however, proves that the member is
	// running.
	mayHaveJustFailed := func(m *Member) bool { return c.onlyPeersReach(m) && !isCertificateError(m.Err) }
	for len(c.Disconnected()) > 0 || slices.ContainsFunc(c.Members, mayHaveJustFailed) {
		if clock.Sleep(ctx, connectPoll) != nil {
			return
		}
		fresh := queryMembers(c, func(m *Member) *facts {
			read, _ := client.facts(ctx, m.Endpoint) // on an error, the earlier facts are kept
			return read
		})
		for _, m := range c.Members {
			m.facts = cmp.Or(fresh[m.GetID()], m.facts)
		}
	}
}
