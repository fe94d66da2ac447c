package robust

import (
	"context"
	"errors"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// rounds is how often a test of a cluster repeats its fault.
func rounds(t *testing.T) int { return testkit.Number(t, "KVD_ROBUST_ROUNDS", 1) }

func TestClusterSurvivesKillingAllMembers(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--snapshot-count=300"}})
	l := c.load()
	for range 1 + rounds(t) {
		l.waitWrites(0, 1, 2)
		c.Kill(0, 1, 2)
		for _, i := range c.Perm(3) {
			c.Launch(i)
		}
	}
	l.waitWrites(0, 1, 2)
	l.finish()
}

// grow adds a voter with an empty data directory, and returns its ID. If learner is set, the member
// joins as a learner and is then promoted.
func (c *cluster) grow(through pb.ClusterClient, learner bool) (id uint64) {
	c.t.Helper()
	fresh := c.NewMember(len(c.Members), c.bin)
	testkit.Retry(c.t, "a member is added", func(ctx context.Context) (err error) {
		id, err = add(ctx, through, fresh.PeerURL, learner)
		return err
	})
	for _, i := range c.Up() {
		c.WaitServing(i) // The new member may fetch the member list from any of the others.
	}
	i := c.Append(fresh)
	fresh.Cluster = c.InitialCluster()
	fresh.Existing = true
	c.Launch(i)
	if learner {
		testkit.Retry(c.t, "the learner is promoted", func(ctx context.Context) error {
			return ignoring(rpctypes.ErrMemberNotLearner, errOf(through.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})))
		})
	}
	return id
}

// add adds a member and returns its identity. The cluster may have it already: a busy one does not answer in time.
func add(ctx context.Context, members pb.ClusterClient, url string, learner bool) (uint64, error) {
	r, err := members.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: learner})
	if err == nil {
		return r.Member.ID, nil
	}
	list, _ := members.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	for _, m := range list.GetMembers() {
		if slices.Contains(m.PeerURLs, url) {
			return m.ID, nil
		}
	}
	return 0, err
}

// ignoring returns err, but nothing for what a change says that was made before and not answered in time.
func ignoring(made, err error) error {
	if errors.Is(rpctypes.Error(err), made) {
		return nil
	}
	return err
}

// errOf drops an answer of which only the error is wanted.
func errOf[Answer any](_ Answer, err error) error { return err }
