package state

import (
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// BenchmarkUpdate applies the transaction with which a Kubernetes API server changes an object: put
// it if it is still at the revision that was read, and otherwise read it again. The rows are
// discarded.
func BenchmarkUpdate(b *testing.B) {
	const keys, applied, flushed = 100_000, 25, 2000 // applied and flushed are batch sizes.
	disk := store.NewMem()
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
