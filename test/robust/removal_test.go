package robust

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A member that forgot the removal would wait forever for the removed member's vote.
func TestLastMemberServesAfterACrashRightAfterARemoval(t *testing.T) {
	t.Parallel()
	for _, role := range []string{"leader", "follower"} {
		t.Run("the "+role+" is removed", func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, oracle.ClusterOptions{Size: 2})
			removed := c.AgreedLeader()
			if role == "follower" {
				removed = 1 - removed
			}
			last := 1 - removed
			id := testkit.Value(c.Status(t.Context(), removed))(t).Header.MemberId
			members := pb.NewClusterClient(c.Dial(last))
			testkit.Retry(t, "the member is removed", func(ctx context.Context) error {
				return ignoring(rpctypes.ErrMemberNotFound, errOf(members.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})))
			})
			c.Kill(last, removed)

			c.Launch(last)
			kv := pb.NewKVClient(c.Dial(last))
			testkit.Retry(t, "the last member accepts a write", func(ctx context.Context) error {
				return errOf(kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}))
			})
			list := testkit.Value(pb.NewClusterClient(c.Dial(last)).MemberList(t.Context(), &pb.MemberListRequest{}))(t)
			if len(list.Members) != 1 || list.Members[0].ID == id {
				t.Errorf("the members are %v after %x was removed", list.Members, id)
			}
		})
	}
}
