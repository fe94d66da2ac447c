package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/parallel"
	"kvd/internal/client/apiclient"
	"kvd/internal/replica/rolling"
)

func newEndpointCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "endpoint <subcommand>",
		Short:   "Queries the health and status of individual endpoints",
		GroupID: groupCluster,
	}
	var rev int64
	group.PersistentFlags().Bool("cluster", false, "query all members in the cluster's member list")
	hash := &cobra.Command{
		Use:   "hashkv",
		Short: "Prints the hash of each endpoint's key-value history",
		Run:   p.run(func(p *program, cmd *cobra.Command, _ []string) error { return runEndpointHash(p, cmd, rev) }),
	}
	hash.PersistentFlags().Int64Var(&rev, "rev", 0, "last revision to hash (0 for the current revision)")
	group.AddCommand(hash,
		&cobra.Command{
			Use:   "health",
			Short: "Checks the health of each endpoint",
			Run:   p.run(runEndpointHealth),
		},
		&cobra.Command{
			Use:   "status",
			Short: "Prints the status of each endpoint",
			Long: `Prints the status of each endpoint. The simple format has one line per endpoint, with
these fields:
` + strings.Join(statusColumns, ", ") + ".\n",
			Run: p.run(runEndpointStatus),
		},
	)
	return group
}

// targetEndpoints returns the endpoints to query. These are the configured endpoints or, with
// --cluster, the client URLs of all members.
func (s *session) targetEndpoints(cmd *cobra.Command) ([]string, error) {
	if len(s.Spec.Endpoints) == 0 { // the command would otherwise succeed without querying anything
		return nil, s.clusterError(cli.ExitBadConnection, clientv3.ErrNoAvailableEndpoints)
	}
	if cluster, _ := cmd.Flags().GetBool("cluster"); !cluster { // every caller declares the flag
		return s.Spec.Endpoints, nil
	}
	members, err := s.listMembers("failed to fetch endpoints from etcd cluster member list: ")
	var endpoints []string
	for _, m := range members {
		endpoints = append(endpoints, m.GetClientURLs()...)
		if len(m.GetClientURLs()) == 0 && cmd.Name() == "hashkv" { // equal hashes would otherwise seem to cover all members
			s.printHint(fmt.Sprintf("member %x has no client URL, so its data is not compared", m.GetID()))
		}
	}
	return endpoints, withExitCode(cli.ExitError, err)
}

// clientURLs returns the URLs to give to clients. It needs the local socket, and works without quorum.
func (s *session) clientURLs() ([]string, error) {
	members, err := s.listMembers("", clientv3.WithSerializable())
	states, _ := rolling.Client{Call: s.callLocalAPI}.Members(context.Background()) // Without the roles, no member is left out.
	return apiclient.ClientURLs(members, states), err
}

// listMembers returns all members. If the request fails, prefix is prepended to the error.
func (s *session) listMembers(prefix string, opts ...clientv3.OpOption) (members []*pb.Member, err error) {
	err = s.call(func(ctx context.Context, c *clientv3.Client) error {
		list, err := c.MemberList(ctx, opts...)
		if err != nil {
			return fmt.Errorf("%s%w", prefix, err)
		}
		members = list.Members
		return nil
	})
	return members, err
}

func runEndpointHealth(p *program, cmd *cobra.Command, _ []string) error {
	s, err := p.prepare(cmd, healthView{})
	if err != nil {
		return err
	}
	endpoints, err := s.targetEndpoints(cmd)
	if err == nil {
		err = s.CheckFiles()
	}
	if err != nil {
		return err
	}
	connectorFor := s.PerEndpoint()
	a := healthView(parallel.Map(endpoints, func(e string) apiclient.Health { return checkHealth(connectorFor(e), e) }))

	var failure error
	var unhealthy []string
	for _, h := range a {
		if h.Err == nil {
			continue
		}
		failure = h.Err
		unhealthy = append(unhealthy, h.Endpoint)
		if p.globals.format == "simple" {
			p.warnf("%s is unhealthy: failed to commit proposal: %v\n", h.Endpoint, h.Error)
		}
	}
	if err := p.print(a); err != nil {
		return err
	}
	if failure != nil {
		return &cli.Error{Code: cli.ExitError, Err: errors.New("unhealthy cluster"), Hint: s.withEndpoints(unhealthy).hint(failure)}
	}
	return nil
}

// checkHealth connects to one endpoint and calls apiclient.CheckHealth.
func checkHealth(s *apiclient.Connector, endpoint string) apiclient.Health {
	c, err := s.Dial(s.Logger.Named("client"), endpoint)
	if err != nil {
		return apiclient.Health{Endpoint: endpoint, Error: err.Error(), Err: err}
	}
	defer closeClient(c)
	ctx, cancel := s.Context()
	defer cancel()
	return apiclient.CheckHealth(ctx, c, endpoint)
}

func runEndpointStatus(p *program, cmd *cobra.Command, _ []string) error {
	fetch := func(ctx context.Context, c *clientv3.Client, endpoint string) (endpointStatus, error) {
		resp, err := c.Status(ctx, endpoint)
		return endpointStatus{endpoint, (*pb.StatusResponse)(resp)}, err
	}
	s, failure, err := printFromEndpoints[statusView](p, cmd, "status", fetch)
	if err != nil || failure == nil {
		return err
	}
	return &cli.Error{Code: cli.ExitError, Hint: s.hint(failure)} // printed already, line by line
}

func runEndpointHash(p *program, cmd *cobra.Command, rev int64) error {
	fetch := func(ctx context.Context, c *clientv3.Client, endpoint string) (endpointHash, error) {
		resp, err := c.HashKV(ctx, endpoint, rev)
		return endpointHash{endpoint, (*pb.HashKVResponse)(resp)}, err
	}
	s, failure, err := printFromEndpoints[hashView](p, cmd, "hash", fetch)
	if err != nil || failure == nil {
		return err
	}
	return &cli.Error{Code: cli.ExitError, Err: failure, Hint: s.maintenanceHint(failure)}
}

// printFromEndpoints queries the endpoints sequentially, reports each failure on standard error,
// and prints the successful results together. failure is the error of the last endpoint that
// failed. The returned session lists only the failed endpoints, for use in hints.
func printFromEndpoints[A interface {
	~[]E
	view
}, E any](
	p *program, cmd *cobra.Command, what string, fetch func(context.Context, *clientv3.Client, string) (E, error),
) (s *session, failure, err error) {
	var results A
	if s, err = p.prepare(cmd, results); err != nil {
		return nil, nil, err
	}
	endpoints, err := s.targetEndpoints(cmd)
	if err != nil {
		return nil, nil, err
	}
	var failed []string
	connectorFor := s.PerEndpoint()
	query := func(endpoint string) (one E, err error) {
		c, err := connectorFor(endpoint).Dial(s.Logger.Named("etcd-client"), endpoint)
		if err != nil {
			return one, err
		}
		defer closeClient(c)
		ctx, cancel := s.Context()
		defer cancel()
		return fetch(ctx, c, endpoint)
	}
	for _, endpoint := range endpoints {
		one, err := query(endpoint)
		if isFatal(err, endpoints) {
			return nil, nil, err
		}
		if err != nil {
			s.warnf("Failed to get the %s of endpoint %s (%v)\n", what, endpoint, err)
			failure = err
			failed = append(failed, endpoint)
			continue
		}
		results = append(results, one)
	}
	return s.withEndpoints(failed), failure, p.print(results)
}

type healthView []apiclient.Health

func (v healthView) simple(out *outputBuffer) {
	for _, h := range v {
		if h.Error == "" {
			out.linef("%s is healthy: successfully committed proposal: took = %v", h.Endpoint, h.Took)
		}
	}
}

func (v healthView) fields(out *outputBuffer) {
	for _, h := range v {
		out.linef(`"Endpoint" : %q`, h.Endpoint)
		out.line(`"Health" :`, h.Healthy)
		out.line(`"Took" :`, h.Took)
		out.line(`"Error" :`, h.Error)
		out.line()
	}
}

func (v healthView) table() (header []string, rows [][]string) {
	for _, h := range v {
		rows = append(rows, []string{h.Endpoint, strconv.FormatBool(h.Healthy), h.Took, h.Error})
	}
	return []string{"endpoint", "health", "took", "error"}, rows
}

type endpointStatus struct {
	Endpoint string             `json:"Endpoint"`
	Status   *pb.StatusResponse `json:"Status"`
}

type statusView []endpointStatus

var statusColumns = []string{
	"endpoint", "ID", "version", "storage version", "db size", "in use", "percentage not in use", "quota",
	"is leader", "is learner", "raft term", "raft index", "raft applied index", "errors",
	"downgrade target version", "downgrade enabled",
}

func (v statusView) simple(out *outputBuffer) { out.rows(v.table()) }

func (v statusView) table() (header []string, rows [][]string) {
	for _, e := range v {
		s := e.Status
		free := int64(0)
		if s.GetDbSize() > 0 {
			free = 100 - s.GetDbSizeInUse()*100/s.GetDbSize()
		}
		rows = append(rows, []string{
			e.Endpoint,
			fmt.Sprintf("%x", s.GetHeader().GetMemberId()),
			s.GetVersion(),
			s.GetStorageVersion(),
			humanize.Bytes(uint64(s.GetDbSize())),
			humanize.Bytes(uint64(s.GetDbSizeInUse())),
			fmt.Sprintf("%d%%", free),
			humanize.Bytes(uint64(s.GetDbSizeQuota())),
			strconv.FormatBool(s.GetLeader() == s.GetHeader().GetMemberId()),
			strconv.FormatBool(s.GetIsLearner()),
			strconv.FormatUint(s.GetRaftTerm(), 10),
			strconv.FormatUint(s.GetRaftIndex(), 10),
			strconv.FormatUint(s.GetRaftAppliedIndex(), 10),
			strings.Join(s.GetErrors(), ", "),
			s.GetDowngradeInfo().GetTargetVersion(),
			strconv.FormatBool(s.GetDowngradeInfo().GetEnabled()),
		})
	}
	return statusColumns, rows
}

func (v statusView) fields(out *outputBuffer) {
	for _, e := range v {
		s := e.Status
		out.header(s.GetHeader())
		out.linef(`"Version" : %q`, s.GetVersion())
		out.linef(`"StorageVersion" : %q`, s.GetStorageVersion())
		out.line(`"DBSize" :`, s.GetDbSize())
		out.line(`"DBSizeInUse" :`, s.GetDbSizeInUse())
		out.line(`"DBSizeQuota" :`, s.GetDbSizeQuota())
		out.line(`"Leader" :`, s.GetLeader())
		out.line(`"IsLearner" :`, s.GetIsLearner())
		out.line(`"RaftIndex" :`, s.GetRaftIndex())
		out.line(`"RaftAppliedIndex" :`, s.GetRaftAppliedIndex())
		out.line(`"Errors" :`, s.GetErrors())
		out.linef(`"Endpoint" : %q`, e.Endpoint)
		out.linef(`"DowngradeTargetVersion" : %q`, s.GetDowngradeInfo().GetTargetVersion())
		out.line(`"DowngradeEnabled" :`, s.GetDowngradeInfo().GetEnabled())
		out.line()
	}
}

type endpointHash struct {
	Endpoint string             `json:"Endpoint"`
	HashKV   *pb.HashKVResponse `json:"HashKV"`
}

type hashView []endpointHash

func (v hashView) simple(out *outputBuffer) { out.rows(v.table()) }

func (v hashView) table() (header []string, rows [][]string) {
	for _, e := range v {
		rows = append(rows, []string{e.Endpoint, fmt.Sprint(e.HashKV.GetHash()), fmt.Sprint(e.HashKV.GetHashRevision())})
	}
	return []string{"endpoint", "hash", "hash_revision"}, rows
}

func (v hashView) fields(out *outputBuffer) {
	for _, e := range v {
		out.header(e.HashKV.GetHeader())
		out.linef(`"Endpoint" : %q`, e.Endpoint)
		out.line(`"Hash" :`, e.HashKV.GetHash())
		out.line(`"HashRevision" :`, e.HashKV.GetHashRevision())
		out.line()
	}
}
