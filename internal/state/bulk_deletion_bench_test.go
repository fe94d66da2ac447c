package state

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/mvcc"
)

// BenchmarkBigDeletion times the single entry that deletes a million keys, or every n-th of them.
// Keys that were put in random order are scattered in memory.
func BenchmarkBigDeletion(b *testing.B) {
	const keys = 1_000_000
	revoke := &Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}}
	all := func(int) bool { return true }
	for _, c := range []struct {
		name    string
		leased  func(n int) bool
		request *Request
	}{
		{"range", all, &Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("/"), RangeEnd: []byte("0")}}},
		{"revoke", all, revoke},
		{"revoke-all-but-one", func(n int) bool { return n != keys/2 }, revoke},
		{"revoke-every-2nd", func(n int) bool { return n%2 == 0 }, revoke},
		{"revoke-every-17th", func(n int) bool { return n%17 == 0 }, revoke},
	} {
		b.Run(c.name, func(b *testing.B) {
			for range b.N {
				b.StopTimer()
				m := newSessionWith(b, mvcc.Options{Workers: workers(runtime.GOMAXPROCS(0))})
				m.apply(&Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 100}})
				m.apply(&Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 8, TTL: 100}})
				for numbers := range slices.Chunk(rand.New(rand.NewPCG(1, 2)).Perm(keys), 1000) {
					var ops []*pb.RequestOp
					for _, n := range numbers {
						op := opPut(fmt.Sprintf("/registry/events/default/event-%08d", n), []byte("value"))
						if op.GetRequestPut().Lease = 8; c.leased(n) {
							op.GetRequestPut().Lease = 7
						}
						ops = append(ops, op)
					}
					m.apply(&Request{Txn: txnOf(ops...)})
					m.machine.TakeBatch()
				}
				m.machine.View()
				runtime.GC()
				b.StartTimer()
				if out := m.apply(c.request); out.Err != nil {
					b.Fatal(out.Err)
				}
			}
		})
	}
}
