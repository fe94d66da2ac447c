package compat

import (
	"context"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// startEtcdCluster starts a cluster of three members of etcd.
func startEtcdCluster(t *testing.T) []*oracle.Member {
	t.Helper()
	return oracle.StartCluster(t, []oracle.Binary{oracle.Etcd(t)}, oracle.ClusterOptions{}).Members
}

func membersOf(t *testing.T, m *oracle.Member) (answer *pb.MemberListResponse) {
	t.Helper()
	answer = testkit.Value(pb.NewClusterClient(m.Dial()).MemberList(context.Background(), &pb.MemberListRequest{}))(t)
	return answer
}

// kvd and etcd each force a new cluster from the same member of three, and etcd then continues with the data
// that kvd has written.
func TestForceNewClusterWorksOnEtcdData(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*oracle.Member){
		"in order": (*oracle.Member).Stop,
		"killed":   (*oracle.Member).Kill,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			all := startEtcdCluster(t)
			write(t, all[0])
			survivor := all[1]
			testkit.Eventually(t, "all have all", func() bool { return keysOf(t, survivor) == keysOf(t, all[0]) })
			acknowledged := stateOf(t, survivor)
			for _, m := range all {
				end(m)
			}
			copied := filepath.Join(t.TempDir(), "data")
			testkit.Must(t, os.CopyFS(copied, os.DirFS(survivor.DataDir)))
			forced := survivor.Options
			forced.Args = append(forced.Args, "--force-new-cluster")
			theirs := forced
			theirs.DataDir = copied

			etcd := oracle.Start(t, oracle.Etcd(t), theirs)
			want, members := stateOf(t, etcd), membersOf(t, etcd)
			etcd.Stop()
			if name == "killed" { // etcd drops the entries that it had not recorded as committed, and kvd keeps them.
				want = acknowledged
			}
			kvd := oracle.Start(t, oracle.UnderTest(t), forced)
			got, ours := stateOf(t, kvd), membersOf(t, kvd)
			compareStates(t, want, got)
			if len(ours.Members) != 1 || len(members.Members) != 1 || ours.Members[0].String() != members.Members[0].String() || ours.Header.ClusterId != members.Header.ClusterId {
				t.Errorf("etcd has\n%v\nkvd has\n%v", members, ours)
			}
			kvd.WaitLog("forcing restart member")
			write(t, kvd)
			before := stateOf(t, kvd)
			kvd.Stop()

			etcd = oracle.Start(t, oracle.Etcd(t), kvd.Options) // the option may stay
			compareStates(t, before, stateOf(t, etcd))
			testkit.Must(t, etcd.Signal(syscall.SIGKILL))
			<-etcd.Exited()
			again := kvd.Options
			again.Args = survivor.Args
			compareStates(t, before, stateOf(t, oracle.Start(t, oracle.UnderTest(t), again)))
		})
	}
}

// keysOf is how many revisions a member has, without asking the others.
func keysOf(t *testing.T, m *oracle.Member) int64 {
	t.Helper()
	answer, err := pb.NewKVClient(m.Dial()).Range(t.Context(), &pb.RangeRequest{Key: []byte("x"), Serializable: true})
	testkit.Must(t, err)
	return answer.Header.Revision
}
