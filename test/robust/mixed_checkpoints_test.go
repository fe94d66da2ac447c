package robust

import (
	"context"
	"encoding/binary"
	"fmt"
	"path/filepath"
	"testing"

	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	longLeaseTTL  = 3600
	checkpointTTL = 600
)

// grantCheckpointedLease grants a lease, stops all members, and stores a checkpoint of the lease
// in their databases. A leader would take five minutes to write one.
func grantCheckpointedLease(t *testing.T, c *oracle.Cluster) clientv3.LeaseID {
	t.Helper()
	id := testkit.Value(c.Client(t, 0).Grant(t.Context(), longLeaseTTL))(t).ID
	row := testkit.Value(proto.Marshal(&leasepb.Lease{ID: int64(id), TTL: longLeaseTTL, RemainingTTL: checkpointTTL}))(t)
	checkHashes(t, c) // Every member has applied the grant afterward.
	for _, m := range c.Members {
		m.Stop()
		db := testkit.Value(bolt.Open(filepath.Join(m.DataDir, "member", "snap", "db"), 0o600, &bolt.Options{NoFreelistSync: true}))(t)
		testkit.Must(t, db.Update(func(tx *bolt.Tx) error {
			return tx.Bucket([]byte("lease")).Put(binary.BigEndian.AppendUint64(nil, uint64(id)), row)
		}))
		testkit.Must(t, db.Close())
	}
	return id
}

// waitFullRenewal waits until a renewal gives the lease more time than its checkpoint did.
func waitFullRenewal(t *testing.T, client *clientv3.Client, id clientv3.LeaseID) {
	t.Helper()
	testkit.Retry(t, "a renewal gives the full TTL", func(ctx context.Context) error {
		if _, err := client.KeepAliveOnce(ctx, id); err != nil {
			return err
		}
		left, err := client.TimeToLive(ctx, id)
		if err == nil && left.TTL < longLeaseTTL-checkpointTTL {
			err = fmt.Errorf("%d s are left", left.TTL)
		}
		return err
	})
}

func TestEtcdLeaderRenewsALeaseThatKvdCheckpointed(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "kkk"), oracle.ClusterOptions{})
	id := grantCheckpointedLease(t, c)
	c.Members[0].Binary = oracle.Etcd(t)
	for _, m := range c.Members[1:] {
		m.Args = append(m.Args, "--feature-gates=LeaseCheckpoint=true")
	}
	for _, m := range c.Members {
		m.Relaunch()
	}
	for _, m := range c.Members {
		m.WaitReady()
	}
	c.MoveLeader(0)
	waitFullRenewal(t, c.Client(t, 0), id)
}

// A single member never sees an etcd member, and neither does a snapshot.
func TestEtcdRenewsInFullOnTheDataOfADefaultKvd(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "k"), oracle.ClusterOptions{Size: 1})
	id := grantCheckpointedLease(t, c)
	m := c.Members[0]
	m.Restart()
	m.WaitLog("cleared lease checkpoints")
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	testkit.Output(t, oracle.Etcdctl(t).Path, "--endpoints="+m.ClientURL, "snapshot", "save", snapshot)
	restored := filepath.Join(t.TempDir(), "restored")
	testkit.Output(t, oracle.Etcdutl(t).Path, "snapshot", "restore", snapshot,
		"--data-dir="+restored, "--name="+m.Name, "--initial-cluster="+m.Cluster, "--initial-advertise-peer-urls="+m.PeerURL)

	for _, dir := range []string{m.DataDir, restored} {
		m.Stop()
		m.Binary, m.DataDir = oracle.Etcd(t), dir
		m.Restart()
		waitFullRenewal(t, c.Client(t, 0), id)
	}
}

// The manual tells those who enable the gate in kvd to enable it in etcd too.
func TestEtcdClearsCheckpointsWithItsFeatureGate(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "k"), oracle.ClusterOptions{Size: 1})
	id := grantCheckpointedLease(t, c)
	m := c.Members[0]
	m.Binary = oracle.Etcd(t)
	m.Args = append(m.Args, "--feature-gates=LeaseCheckpoint=true")
	m.Restart()
	waitFullRenewal(t, c.Client(t, 0), id)
}

// clearCheckpoints does to a stopped member what "kvd takeover --rollback" does. The second call repeats an
// interrupted command.
func clearCheckpoints(t *testing.T, m *oracle.Member) {
	t.Helper()
	for range 2 {
		testkit.WithoutForks(func() {
			testkit.Must(t, new(offline.Options).ClearCheckpoints(t.Context(), bootstrap.Options{DataDir: m.DataDir}))
		})
	}
}

func TestEtcdRenewsInFullAfterAllMembersAreRolledBackAtOnce(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "kkk"), oracle.ClusterOptions{})
	id := grantCheckpointedLease(t, c)
	for _, m := range c.Members {
		clearCheckpoints(t, m)
		m.Binary = oracle.Etcd(t)
		m.Relaunch()
	}
	for _, m := range c.Members {
		m.WaitReady()
	}
	waitFullRenewal(t, c.Client(t, 0), id)
	checkHashes(t, c)
}

func TestEtcdRenewsInFullAfterACrashLeftACheckpointOnlyInTheWAL(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "k"), oracle.ClusterOptions{Size: 1})
	id := testkit.Value(c.Client(t, 0).Grant(t.Context(), longLeaseTTL))(t).ID
	m := c.Members[0]
	m.Stop()
	data := testkit.Value(proto.Marshal(&pb.InternalRaftRequest{
		Header:          &pb.RequestHeader{ID: 7},
		LeaseCheckpoint: &pb.LeaseCheckpointRequest{Checkpoints: []*pb.LeaseCheckpoint{{ID: int64(id), Remaining_TTL: checkpointTTL}}},
	}))(t)
	testkit.WithoutForks(func() {
		log := testkit.Value(wal.Open(filepath.Join(m.DataDir, "member", "wal"), wal.Options{}))(t)
		last := testkit.Value(log.LastIndex())(t)
		term := testkit.Value(log.Term(last))(t)
		testkit.Must(t, log.Append(nil, []*raftpb.Entry{{Term: &term, Index: new(last + 1), Data: data}}, true))
		testkit.Must(t, log.Close())
	})

	clearCheckpoints(t, m)
	for _, binary := range []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t)} { // A later takeover must work too.
		m.Binary = binary
		m.Restart()
		waitFullRenewal(t, c.Client(t, 0), id)
		m.Stop()
	}
}

func TestEtcd34RenewsInFullAfterARollbackFromASnapshot(t *testing.T) {
	t.Parallel()
	old := etcd34(t)
	c := oracle.StartCluster(t, binariesOf(t, "k"), oracle.ClusterOptions{Size: 1})
	id := grantCheckpointedLease(t, c)
	m := c.Members[0]
	database := filepath.Join(m.DataDir, "member", "snap", "db")
	m.DataDir = filepath.Join(t.TempDir(), "restored")
	testkit.Output(t, filepath.Join(filepath.Dir(old.Path), "etcdctl-3.4"), "snapshot", "restore", database, "--skip-hash-check",
		"--data-dir="+m.DataDir, "--name="+m.Name, "--initial-cluster="+m.Cluster, "--initial-advertise-peer-urls="+m.PeerURL)
	clearCheckpoints(t, m)
	switchTo(old, m)
	putThrough(t, c, 0, 1)
	waitFullRenewal(t, c.Client(t, 0), id)
}
