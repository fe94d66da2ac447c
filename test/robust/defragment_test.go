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
