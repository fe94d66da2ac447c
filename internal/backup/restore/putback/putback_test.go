package putback

import (
	"context"
	"fmt"
	"runtime"
	"sort"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
)

// generatedKeys is a source with that many keys, whose long names it creates on demand.
type generatedKeys int

func (generatedKeys) LeaseTTL(int64) (int64, bool) { return 0, false }

func (n generatedKeys) Range(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	name := func(i int) string { return fmt.Sprintf("app/%0250d", i) }
	find := func(key []byte) int { return sort.Search(int(n), func(i int) bool { return name(i) >= string(key) }) }
	from, to := find(r.GetKey()), find(r.GetRangeEnd())
	end := min(to, from+int(r.GetLimit()))
	response := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1}, Count: int64(to - from), More: end < to}
	for i := from; i < end; i++ {
		response.Kvs = append(response.Kvs, &mvccpb.KeyValue{Key: []byte(name(i))})
	}
	return response, nil
}

// emptyKV is a cluster without keys.
type emptyKV struct{ pb.KVClient }

func (emptyKV) Range(context.Context, *pb.RangeRequest, ...grpc.CallOption) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1}}, nil
}

func TestPlanTakesAFewBytesPerKey(t *testing.T) {
	const keys = 20_000
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	before := heap()
	plan := testkit.Value(Compare(t.Context(), generatedKeys(keys), Cluster{KV: emptyKV{}}, Options{Prefix: "app/"}))(t)
	if perKey := (heap() - before) / keys; perKey > 40 || plan.Writes != keys {
		t.Errorf("a plan for %d keys takes %d bytes per key", plan.Writes, perKey)
	}
	runtime.KeepAlive(plan)
}
