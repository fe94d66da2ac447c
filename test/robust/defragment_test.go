package robust

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Puts run throughout a defragmentation, including the switch of files. TestDefragmentationBlocksNoWriteOrFlush in
// internal/replica shows that they do not wait for the copy, and the benchmark "defrag" limits their latency.
func TestNoPutFailsDuringDefragmentation(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: slowElections})
	conn := m.Dial()
	keys := pb.NewKVClient(conn)
	const txns, ops, size = 64, 64, 16 << 10 // 64 MiB
	for i := range txns {
		var all []*pb.RequestOp
		for j := range ops {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "fill/%d/%d", i, j), Value: make([]byte, size)}
			all = append(all, oracle.Op(put))
		}
		testkit.Value(keys.Txn(t.Context(), &pb.TxnRequest{Success: all}))(t)
	}
	defragmented := make(chan error, 1)
	go func() {
		_, err := pb.NewMaintenanceClient(conn).Defragment(t.Context(), &pb.DefragmentRequest{})
		defragmented <- err
	}()
	var puts int64
	for done := false; !done; puts++ {
		done = len(defragmented) > 0 // The last put goes to the new file.
		testkit.Value(keys.Put(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "put/%d", puts)}))(t)
	}
	testkit.Must(t, <-defragmented)
	t.Logf("%d puts", puts)
	for prefix, want := range map[string]int64{"fill": txns * ops, "put": puts} {
		count := &pb.RangeRequest{Key: []byte(prefix + "/"), RangeEnd: []byte(prefix + "0"), CountOnly: true}
		if got := testkit.Value(keys.Range(t.Context(), count))(t).Count; got != want {
			t.Errorf("%d keys under %s/, want %d", got, prefix, want)
		}
	}
}

func TestDefragmentationWaitsForARunningCompaction(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 1, Args: []string{"--compaction-batch-limit=2", "--compaction-sleep-interval=50ms"}})
	kv := pb.NewKVClient(c.Dial(0))
	var revision int64
	for range 100 {
		revision = testkit.Value(kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 100_000)}))(t).Header.Revision
	}
	testkit.Value(kv.Compact(t.Context(), &pb.CompactionRequest{Revision: revision}))(t)
	testkit.Value(pb.NewMaintenanceClient(c.Dial(0)).Defragment(t.Context(), &pb.DefragmentRequest{}))(t)
	if size := testkit.Value(c.Status(t.Context(), 0))(t).DbSize; size > 1e6 {
		t.Errorf("the database still has %d bytes", size)
	}
}
