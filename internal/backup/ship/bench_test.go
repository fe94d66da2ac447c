package ship

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// BenchmarkSend measures the sender's work for each 1 kB entry that resembles a Kubernetes object:
// reading it from the WAL, compressing it and writing it to a directory.
func BenchmarkSend(b *testing.B) {
	log := testkit.Value(wal.Create(b.TempDir()+"/wal", wal.Identity{Member: 1, Cluster: 1}, wal.Options{NoSync: true}))(b)
	defer log.Close()
	random := rand.New(rand.NewPCG(1, 1))
	for i := range uint64(b.N) {
		lease, err := json.Marshal(map[string]any{
			"kind": "Lease", "name": fmt.Sprintf("node-%d", i*7919%5000), "renewTime": i, "managedFields": string(bytes.Repeat([]byte("f:spec{} "), 80)), "uid": fmt.Sprintf("%x", random.Uint64N(1<<62)), "resourceVersion": random.Uint32(),
		})
		testkit.Must(b, err)
		testkit.Must(b, log.Append(&raftpb.HardState{Term: new(uint64(1)), Commit: new(i)}, []*raftpb.Entry{{Index: new(i + 1), Term: new(uint64(1)), Data: lease}}, true))
	}
	at := testkit.Value(target.Parse("file://" + b.TempDir()))(b)
	s := testShipper(at, "000001-00000000")
	s.tail = log.Tail(1)
	defer s.tail.Close()
	sent := int64(0)
	b.ResetTimer()
	before := cpuTime(b)
	for s.sent < uint64(b.N) {
		s.timestamps = []backup.Timestamp{{Time: backuptest.Minute(1), Index: uint64(b.N), Revision: 1}}
		all, err := s.tail.Next(uint64(b.N), 1, 5<<20) // five seconds at 1,000 writes per second
		testkit.Must(b, err)
		s.pending = testkit.Value(s.encode(all))(b)
		s.sent = s.pending.object.Last
		sent += s.pending.object.Size
		testkit.Must(b, s.sendPending(context.Background()))
	}
	b.ReportMetric(float64(cpuTime(b)-before)/float64(b.N), "cpu-ns/op")
	b.ReportMetric(float64(sent)/float64(b.N), "B-sent/op")
}

// cpuTime returns the CPU time that this process has used. Elapsed time means little on a busy
// machine.
func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	testkit.Must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
