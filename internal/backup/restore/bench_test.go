package restore_test

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"strconv"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/backup"
	"kvd/internal/backup/keyhistory"
	"kvd/internal/backup/restore"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// BenchmarkLongBackup reads backups of one and ten million changes. If KVD_LONG_BACKUPS names a directory, the
// backups are kept there, for later runs and for kvctl.
//
//	go test -run '^$' -bench LongBackup -benchtime 1x ./internal/backup/restore
func BenchmarkLongBackup(b *testing.B) {
	for _, millions := range []int{1, 10} {
		b.Run(fmt.Sprint(millions, "M"), func(b *testing.B) {
			dir := filepath.Join(cmp.Or(os.Getenv("KVD_LONG_BACKUPS"), b.TempDir()), fmt.Sprint(millions, "M"))
			if err := os.Mkdir(dir, 0o700); !errors.Is(err, os.ErrExist) {
				writeLongBackup(b, dir, millions*1_000_000)
			}
			measure(b, "history", dir, func(r *restore.Reader, _ *backup.Generation) error {
				return r.KeyHistory(b.Context(), restore.HistoryQuery{Key: []byte(hotKey)}, func(keyhistory.Line) error { return nil })
			})
			measure(b, "read", dir, func(r *restore.Reader, g *backup.Generation) error {
				goal := backup.PointInTime{}
				if n := len(g.Snapshots); n > 1 { // the worst case: just before a snapshot
					goal.Revision = g.Snapshots[n-1].Revision - 1
				}
				r.OnePoint = true
				d, err := r.At(b.Context(), goal)
				if err == nil {
					_, err = d.Range(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
				}
				return err
			})
		})
	}
}

// measure reports the CPU time and the peak resident memory of a read.
func measure(b *testing.B, name, dir string, read func(*restore.Reader, *backup.Generation) error) {
	b.Run(name, func(b *testing.B) {
		cpu := func() time.Duration {
			var usage syscall.Rusage
			testkit.Must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
			return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
		}
		debug.FreeOSMemory()
		testkit.Must(b, os.WriteFile("/proc/self/clear_refs", []byte("5"), 0)) // resets the peak
		defer restore.TuneGC()()
		begun := cpu()
		for b.Loop() {
			h := backuptest.History(b, dir)
			r := restore.NewReader(h, b.TempDir())
			testkit.Must(b, errors.Join(read(r, &h.Generations[0]), r.Close()))
		}
		b.ReportMetric((cpu()-begun).Seconds()/float64(b.N), "CPU-s/op")
		peak := regexp.MustCompile(`VmHWM:\s*(\d+)`).FindStringSubmatch(testkit.Read(b, "/proc/self/status"))[1]
		b.ReportMetric(testkit.Value(strconv.ParseFloat(peak, 64))(b)/1024, "peak-MiB")
	})
}

// hotKey receives one change in a hundred.
const hotKey = "leader"

func randomText(size int) string {
	text := make([]byte, size)
	for i := range text {
		text[i] = 'a' + byte(rand.IntN(26))
	}
	return string(text)
}

// writeLongBackup writes what a cluster with 10,000 keys of 200 bytes uploads at 1,000 changes a second. A tenth of the
// changes are deletions, and the name of a deleted key is not used again. The cluster compacts every 100,000 changes.
// To save time, the snapshots are written without a state machine, just after a compaction.
func writeLongBackup(b *testing.B, dir string, changes int) {
	const keys, segmentEntries, compactEvery, snapshotBytes = 10_000, 25_000, 100_000, 128 << 20
	to := backuptest.NewBuilderIn(b, dir)
	machine, _ := openMachine(b, filepath.Join(b.TempDir(), "db"))
	for i, r := range enableAuth() {
		testkit.Must(b, machine.Apply(state.Entry{Index: uint64(i + 1), Term: 1, Request: r}).Err)
	}
	users := machine.TakeBatch()
	header := &pb.RequestHeader{Username: "ann", AuthRevision: machine.View().Users.Revision()}
	end := backup.Object{Generation: "000001-00000000", Last: machine.View().Applied, Revision: 1, Time: backuptest.Minute(0)}
	live := make([]*mvccpb.KeyValue, keys)
	var log []*raftpb.Entry
	var h backup.Header
	add := func(r *state.Request) {
		r.Header = header
		end.Last++
		log = append(log, &raftpb.Entry{Index: new(end.Last), Term: new(uint64(1)), Data: testkit.Value(state.Encode(r, nil))(b)})
	}
	writeSnapshot(to, end, users, live)
	padding, sent := randomText(150), int64(0)
	for n := 1; n <= changes; n++ {
		end.Revision++
		i := 1 + rand.IntN(keys-1)
		if n%100 == 0 {
			i = 0
		}
		if live[i] == nil {
			live[i] = &mvccpb.KeyValue{Key: fmt.Appendf(nil, "app/%04d/%d", i, n), CreateRevision: end.Revision}
			if i == 0 {
				live[i].Key = []byte(hotKey)
			}
		}
		if kv := live[i]; i > 0 && kv.Version > 0 && rand.IntN(9) == 0 {
			add(deleteKeys(string(kv.Key), ""))
			live[i] = nil
		} else {
			kv.Value, kv.Version, kv.ModRevision = []byte(padding+randomText(50)), kv.Version+1, end.Revision
			add(&state.Request{Put: &pb.PutRequest{Key: kv.Key, Value: kv.Value}})
		}
		if n%compactEvery == 0 {
			add(&state.Request{Compaction: &pb.CompactionRequest{Revision: end.Revision}})
		}
		if n%1000 == 0 {
			end.Time = end.Time.Add(time.Second)
			h.Timestamps = append(h.Timestamps, backup.Timestamp{Time: end.Time, Index: end.Last, Revision: end.Revision})
		}
		if n%segmentEntries == 0 {
			end.Kind, end.First = backup.KindSegment, log[0].GetIndex()
			to.AddObject(end, h, log...)
			sent += testkit.Value(os.Stat(backuptest.ObjectPath(dir, end)))(b).Size()
			log, h = nil, backup.Header{}
		}
		if n%compactEvery == 0 && sent > snapshotBytes {
			writeSnapshot(to, end, users, live)
			sent = 0
		}
	}
}

func writeSnapshot(to backuptest.Builder, at backup.Object, users *store.Batch, live []*mvccpb.KeyValue) {
	rows := &store.Batch{}
	for _, kv := range live {
		if kv != nil {
			rows.Put(store.Key, mvcc.Revision{Main: kv.ModRevision}.AppendRowKey(nil), testkit.Value(proto.Marshal(kv))(to.T))
		}
	}
	if at.Revision > restore.FirstRevision {
		for _, name := range []string{"scheduledCompactRev", "finishedCompactRev"} {
			rows.Put(store.Meta, []byte(name), mvcc.Revision{Main: at.Revision}.AppendRowKey(nil))
		}
	}
	path := filepath.Join(to.T.TempDir(), "db")
	file := testkit.Value(store.Open(path, store.Options{NoSync: true}))(to.T)
	index := store.ConsistentIndex{Index: at.Last, Term: 1}
	testkit.Must(to.T, errors.Join(file.Commit(index, users), file.Commit(index, rows), file.Close()))
	at.Kind, at.First = backup.KindSnapshot, at.Last
	to.AddDatabase(at, backup.StateOptions{}, path)
}
