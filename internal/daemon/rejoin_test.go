package daemon

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica/bootstrap"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// The test starts a member in the state that "kvd member rejoin" leaves. The member has no auth
// token with which to request its promotion.
func TestRejoinedMemberIsPromotedWithAuthenticationEnabled(t *testing.T) {
	t.Parallel()
	quick := []string{"--heartbeat-interval=20", "--election-timeout=200", "--bcrypt-cost=4"}
	here, there := "http://"+testkit.FreeAddress(t), "http://"+testkit.FreeAddress(t)
	first := start(t, append(append(flags(t.TempDir()), quick...), "--listen-peer-urls="+here, "--initial-advertise-peer-urls="+here, "--initial-cluster=n1="+here)...)
	conn := dialRPC(t, first.client(t))
	usersOf(t, conn)
	root, cluster := logIn(t, conn, "root", "rootpw"), pb.NewClusterClient(conn)
	added := testkit.Value(cluster.MemberAdd(root, &pb.MemberAddRequest{PeerURLs: []string{there}, IsLearner: true}))(t)

	dir := t.TempDir()
	note := bootstrap.Rejoin{
		Member: member.ID(added.Member.ID), Name: "n2", Promote: true,
		Cluster: []bootstrap.Seed{{Name: "n1", PeerURLs: []string{here}}, {Name: "n2", PeerURLs: []string{there}}},
	}
	testkit.Must(t, note.Write(dir))
	run(t, Inputs{Config: configured(t, append(append(flags(dir), quick...), "--name=n2", "--listen-peer-urls="+there, "--initial-advertise-peer-urls="+there)...)})
	testkit.Eventually(t, "both members vote", func() bool {
		all, err := cluster.MemberList(root, &pb.MemberListRequest{})
		return err == nil && len(all.Members) == 2 && !all.Members[0].IsLearner && !all.Members[1].IsLearner
	})
}
