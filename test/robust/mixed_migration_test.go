package robust

import (
	"context"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// An etcd cluster moves to kvd and back while clients keep working. Each member is swapped in place and keeps
// its data.
func TestMigrationInPlaceFromEtcdAndBack(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "eee"), oracle.ClusterOptions{Args: frequentSnapshots})
	l := startMixedLoad(t, c)
	for _, to := range "ke" {
		for _, m := range c.Members {
			l.waitWrites(60)
			l.changeMembers(func() {
				m.Stop()
				m.Binary = binaryOf(t, to)
				m.Relaunch()
			})
			m.WaitReady()
			l.waitWrites(30)
			checkHashes(t, c)
		}
	}
	l.finish()
}

// An etcd cluster moves to kvd and back while clients keep working. Each member is removed and a new one is
// added.
func TestMigrationByReplacementFromEtcdAndBack(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "eee"), oracle.ClusterOptions{Args: frequentSnapshots})
	l := startMixedLoad(t, c)
	for _, to := range "ke" {
		for range 3 {
			l.waitWrites(60)
			l.changeMembers(func() {
				old := c.Members[0]
				status := testkit.Value(c.Client(t, 0).Status(t.Context(), old.ClientURL))(t)
				testkit.Retry(t, "a member is removed", func(ctx context.Context) error {
					_, err := c.Client(t, 1).MemberRemove(ctx, status.Header.MemberId)
					return ignoring(rpctypes.ErrMemberNotFound, err)
				})
				old.WaitExit()
				c.Members = c.Members[1:]
				c.AddMember(binaryOf(t, to), oracle.Options{Name: old.Name + string(to)})
			})
			checkHashes(t, c)
		}
	}
	l.finish()
}
