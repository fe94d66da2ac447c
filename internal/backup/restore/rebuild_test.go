package restore_test

import (
	"testing"
	"testing/synctest"

	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

// The snapshot records a max-learners of 0, and the log has a legacy entry that the cluster accepted with a higher one.
func TestRestoreReplaysAcrossAnIncreaseOfMaxLearners(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n, o := t.TempDir(), backuptest.NewDataDir(t).Start(t), shiptest.FastOptions()
		o.MaxLearners, o.SnapshotBytes = -1, 1<<30
		n.Put("before", "v")
		stop := shiptest.Send(n, dir, o)
		learner := member.Member{ID: 5, PeerURLs: []string{"http://a:1"}, Learner: true}
		testkit.Must(t, n.Change(t.Context(), member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: 5, Member: learner}))
		n.Do(&state.Request{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{Member_ID: 5}})
		n.Put("after", "v")
		n.AwaitSent(dir)
		stop()
		if made, _ := backuptest.Rebuild(t, backuptest.History(t, dir), backup.PointInTime{}); made.Revision != 3 || backuptest.CountSnapshots(dir) != 1 {
			t.Errorf("restored revision %d from one of %d snapshots", made.Revision, backuptest.CountSnapshots(dir))
		}
	})
}
