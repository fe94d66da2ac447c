package state

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// BenchmarkUpdate applies the transaction with which a Kubernetes API server changes an object: put
// it if it is still at the revision that was read, and otherwise read it again. The rows are
// discarded.
func BenchmarkUpdate(b *testing.B) {
	const keys, applied, flushed = 100_000, 25, 2000 // applied and flushed are batch sizes.
	disk := memstore.New()
	reader, err := disk.Read()
	testkit.Must(b, err)
	defer reader.Close()
	m, err := Load(reader, disk.Read, Options{})
	testkit.Must(b, err)
	index := uint64(0)
	apply := func(r *Request) Outcome {
		index++
		if index%applied == 0 {
			m.TakeBatch()
		}
		if index%flushed == 0 {
			m.MarkStored(m.Revision())
		}
		return m.Apply(Entry{Index: index, Term: 1, Request: r, NeedReply: true})
	}
	name := func(i int) []byte { return fmt.Appendf(nil, "/registry/pods/default/%08d", i) }
	value := make([]byte, 256)
	for i := range keys {
		apply(&Request{Put: &pb.PutRequest{Key: name(i), Value: value}})
	}
	raws := make([][]byte, 4096)
	for i := range raws {
		key := name(rand.IntN(keys))
		raws[i], err = proto.Marshal(&pb.TxnRequest{
			Compare: []*pb.Compare{{Target: pb.Compare_MOD, Result: pb.Compare_GREATER, Key: key, TargetUnion: &pb.Compare_ModRevision{ModRevision: 1}}},
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}},
			Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}},
		})
		testkit.Must(b, err)
	}
	var answer []byte
	b.ReportAllocs()
	before := cpuTime(b)
	batch, next := make([]*Request, applied), make([][]byte, applied)
	for i := 0; b.Loop(); i++ {
		if i%applied == 0 {
			for at := range batch {
				r := testkit.Value(DecodeTxn(raws[(i+at)%len(raws)]))(b)
				batch[at] = &Request{Txn: r}
				next[at] = FirstKey(batch[at])
			}
			m.Prefetch(next)
		}
		out := apply(batch[i%applied])
		reply, ok := out.Reply.(*TxnReply)
		if !ok || !reply.Succeeded {
			b.Fatal(out)
		}
		answer = reply.AppendTo(answer[:0], Header{})
	}
	b.ReportMetric(float64(cpuTime(b)-before)/float64(b.N), "cpu-ns/op")
}

// cpuTime returns how much CPU time the process has taken, in nanoseconds.
func cpuTime(b *testing.B) int64 {
	var u syscall.Rusage
	testkit.Must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
	return u.Utime.Nano() + u.Stime.Nano()
}

func BenchmarkDecodeTxn(b *testing.B) {
	key := []byte("/registry/pods/default/12345678")
	raw, err := proto.Marshal(&pb.TxnRequest{
		Compare: []*pb.Compare{{Target: pb.Compare_MOD, Key: key, TargetUnion: &pb.Compare_ModRevision{ModRevision: 1}}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: make([]byte, 256)}}}},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}},
	})
	testkit.Must(b, err)
	b.ReportAllocs()
	for b.Loop() {
		if _, err := DecodeTxn(raw); err != nil {
			b.Fatal(err)
		}
	}
}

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
