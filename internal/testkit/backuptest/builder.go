package backuptest

import (
	"bytes"
	"encoding/json"
	"os"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/storage/entries"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// Minute returns a fixed time plus n minutes.
func Minute(n int) time.Time { return time.Date(2026, 12, 20, 10, n, 0, 0, time.UTC) }

// Builder builds a backup object by object. The objects need not contain valid entries.
type Builder struct {
	T      testing.TB
	Target target.Target
}

// NewBuilder returns a builder for an empty backup in a temporary directory.
func NewBuilder(t testing.TB) Builder { return NewBuilderIn(t, t.TempDir()) }

// NewBuilderIn is like NewBuilder, for a given directory.
func NewBuilderIn(t testing.TB, dir string) Builder {
	b := Builder{t, DirTarget(t, dir)}
	identity := backup.Identity{Format: backup.FormatVersion, Cluster: ClusterID.String(), Created: time.Now()}
	b.create(backup.IdentityName, testkit.Value(json.Marshal(identity))(t))
	return b
}

func (b Builder) create(name string, content []byte) {
	b.T.Helper()
	testkit.Must(b.T, b.Target.Create(b.T.Context(), name, bytes.NewReader(content), int64(len(content))))
}

// AddObject adds an object with a valid header. If it has entries, the header gets the term and the
// digest of the last one.
func (b Builder) AddObject(object backup.Object, h backup.Header, log ...*raftpb.Entry) {
	b.T.Helper()
	h.Cluster = ClusterID.String()
	h.Name = object.Name()
	all := Encode(log)
	if len(all) > 0 {
		h.Term = all[len(all)-1].Term
		h.Digest = backup.DigestOf(nil, all[len(all)-1].Bytes)
	}
	b.create(object.Name(), testkit.Value(backup.EncodeSegment(h, nil, all, backup.NewEncoder()))(b.T))
}

// AddSnapshot adds a snapshot without content.
func (b Builder) AddSnapshot(generation string, index uint64, revision int64, at time.Time) {
	b.T.Helper()
	object := backup.Object{Generation: generation, Kind: backup.KindSnapshot, First: index, Last: index, Revision: revision, Time: at}
	b.AddObject(object, backup.Header{Term: 1, StateOptions: &backup.StateOptions{}})
}

// AddDatabase adds a snapshot that holds the database file at path.
func (b Builder) AddDatabase(object backup.Object, settings backup.StateOptions, path string) {
	b.T.Helper()
	var stored bytes.Buffer
	h := backup.Header{Cluster: ClusterID.String(), Name: object.Name(), Term: 1, StateOptions: &settings}
	w := testkit.Value(backup.NewObjectWriter(&stored, h, nil, backup.NewEncoder()))(b.T)
	testkit.Value(w.Write(testkit.Value(os.ReadFile(path))(b.T)))(b.T)
	testkit.Must(b.T, w.Close())
	b.create(object.Name(), stored.Bytes())
}

// AddSegment adds a segment of empty entries that ends at the last of the timestamps.
func (b Builder) AddSegment(generation string, first uint64, times ...backup.Timestamp) {
	b.T.Helper()
	end := times[len(times)-1]
	var log []*raftpb.Entry
	for i := first; i <= end.Index; i++ {
		log = append(log, &raftpb.Entry{Index: &i, Term: new(uint64(1))})
	}
	object := backup.Object{
		Generation: generation, Kind: backup.KindSegment, First: first, Last: end.Index, Revision: end.Revision, Time: end.Time,
	}
	b.AddObject(object, backup.Header{Timestamps: times}, log...)
}

// Plan lists the backup and plans a restore.
func (b Builder) Plan(goal backup.PointInTime) (*restore.Plan, error) {
	b.T.Helper()
	return restore.NewPlan(b.T.Context(), testkit.Value(backup.List(b.T.Context(), b.Target, nil))(b.T), goal)
}

// Encode returns entries in the WAL's encoding.
func Encode(log []*raftpb.Entry) (all []wal.Encoded) {
	for _, e := range log {
		all = append(all, wal.Encoded{Index: e.GetIndex(), Term: e.GetTerm(), Bytes: entries.Append(nil, e)})
	}
	return all
}
