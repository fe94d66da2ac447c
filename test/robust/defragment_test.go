package robust

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Puts continue throughout a defragmentation, including the switch of files. The benchmark measures how much
// slower they are.
func TestPutsContinueDuringDefragmentation(t *testing.T) {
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
	for try := 1; ; try++ { // on a busy machine a disk may stall everything once
		said := putWhileDefragmented(t, conn)
		if said == "" || t.Failed() {
			break
		}
		if try == 20 {
			t.Error(said)
			break
		}
	}
	r, err := keys.Range(t.Context(), &pb.RangeRequest{Key: []byte("fill/"), RangeEnd: []byte("fill0"), CountOnly: true})
	if err != nil || r.Count != txns*ops {
		t.Errorf("%d keys, %v", r.GetCount(), err)
	}
}

// putWhileDefragmented puts while a member defragments its database, and returns what is wrong with how the
// puts went on; nothing if they did.
func putWhileDefragmented(t *testing.T, conn *grpc.ClientConn) (fault string) {
	t.Helper()
	keys := pb.NewKVClient(conn)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var putting sync.WaitGroup
	var acked []time.Time
	going := make(chan struct{})
	putting.Go(func() {
		for n := 0; ; n++ {
			_, err := keys.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: fmt.Append(nil, n)})
			if ctx.Err() != nil {
				return
			}
			if err != nil {
				t.Errorf("put %d: %v", n, err)
			}
			if acked = append(acked, time.Now()); n == 0 {
				close(going)
			}
		}
	})
	<-going
	began := time.Now()
	_, err := pb.NewMaintenanceClient(conn).Defragment(t.Context(), &pb.DefragmentRequest{})
	ended := time.Now()
	stop()
	putting.Wait()
	testkit.Must(t, err)
	meanwhile, last, longest := 0, began, time.Duration(0)
	for _, at := range append(acked, ended) {
		if at.Before(began) || at.After(ended) {
			continue
		}
		meanwhile++
		longest, last = max(longest, at.Sub(last)), at
	}
	took := ended.Sub(began)
	t.Logf("%d puts in %v; the longest time without one was %v", meanwhile, took, longest)
	if meanwhile < 10 || longest > took/2 {
		return fmt.Sprintf("%d puts were made in the %v of a defragmentation, and none for %v of it", meanwhile, took, longest)
	}
	return ""
}
