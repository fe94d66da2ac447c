package restore_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

func TestMissingSegmentErrorSuggestsAnEarlierPointInTime(t *testing.T) {
	dir := shiptest.Backup(t)
	segments := backuptest.History(t, dir).Generations[0].Segments
	testkit.Must(t, os.Remove(backuptest.ObjectPath(dir, segments[3])))
	var gap *backup.GapError
	if err := backuptest.RestoreError(t, dir, backup.PointInTime{}); !errors.As(err, &gap) {
		t.Fatalf("%v, want a gap", err)
	}
	if gap.First != segments[3].First || gap.Last != segments[3].Last {
		t.Errorf("%v, want entries %d to %d", gap, segments[3].First, segments[3].Last)
	}
	_, offer, found := strings.Cut(gap.Error(), "--at ")
	if !found {
		t.Fatalf("%v offers nothing", gap)
	}
	goal := testkit.Value(backup.ParsePointInTime(offer))(t)
	made, _ := backuptest.Rebuild(t, backuptest.History(t, dir), goal)
	if made.At.Index != segments[2].Last {
		t.Errorf("the offer is entry %d, want %d", made.At.Index, segments[2].Last)
	}
}

func TestDamagedObjectIsRejectedByName(t *testing.T) {
	t.Run("plain", func(t *testing.T) { testDamage(t) })
	t.Run("encrypted", func(t *testing.T) { testDamage(t, backuptest.NewKey(7)) })
}

func testDamage(t *testing.T, keys ...*backup.Key) {
	whole := shiptest.Backup(t, keys...)
	g := backuptest.History(t, whole, keys...).Generations[0]
	for name, victim := range map[string]backup.Object{"snapshot": g.Snapshots[0], "log": g.Segments[2]} {
		content := testkit.Value(os.ReadFile(backuptest.ObjectPath(whole, victim)))(t)
		other := testkit.Value(os.ReadFile(backuptest.ObjectPath(whole, g.Segments[4])))(t)
		flipped := func(at int) []byte {
			b := append([]byte(nil), content...)
			b[at] ^= 4
			return b
		}
		for what, damaged := range map[string][]byte{
			"empty": {}, "cut short": content[:len(content)/2], "cut at the digest": content[:len(content)-32], "cut by a byte": content[:len(content)-1],
			"flipped in the header": flipped(len("kvd backup 1\n") + 20), "flipped in the content": flipped(len(content) - 60), "flipped in the digest": flipped(len(content) - 1),
			"another object": other, "longer": append(append([]byte(nil), content...), 'x'),
		} {
			t.Run(name+" "+what, func(t *testing.T) {
				testkit.Must(t, os.WriteFile(backuptest.ObjectPath(whole, victim), damaged, 0o600))
				err := backuptest.RestoreError(t, whole, backup.PointInTime{}, keys...)
				var damage *backup.DamagedError
				if !errors.As(err, &damage) || damage.Object.Name() != victim.Name() {
					t.Errorf("%v, want the damage of %v", err, victim)
				}
			})
		}
		testkit.Must(t, os.WriteFile(backuptest.ObjectPath(whole, victim), content, 0o600))
	}
	testkit.Must(t, backuptest.RestoreError(t, whole, backup.PointInTime{}, keys...))

	// The bucket has expired its oldest object.
	before := backuptest.History(t, whole, keys...)
	testkit.Must(t, os.Remove(filepath.Join(whole, backup.IdentityName)))
	testkit.Must(t, backuptest.RestoreError(t, whole, backup.PointInTime{}, keys...))
	if after := backuptest.History(t, whole, keys...); after.Cluster != before.Cluster {
		t.Errorf("the backup belongs to cluster %q, want %q", after.Cluster, before.Cluster)
	}
}

func TestTheRemedyForADamagedIdentityWorks(t *testing.T) {
	dir := shiptest.Backup(t)
	cluster := backuptest.History(t, dir).Cluster
	identity := filepath.Join(dir, backup.IdentityName)
	for _, content := range []string{"", `{"format":1,"clus`, `{"format":1}`} {
		testkit.Must(t, os.WriteFile(identity, []byte(content), 0o600))
		_, err := backup.Open(t.Context(), "file://"+dir, nil)
		if err == nil {
			t.Fatalf("the identity %q is accepted", content)
		}
		testkit.Contains(t, err.Error(), backup.IdentityName+" is damaged", "delete only that file")
	}

	testkit.Must(t, os.Remove(identity))
	testkit.Must(t, backuptest.RestoreError(t, dir, backup.PointInTime{}))
	if got := backuptest.History(t, dir).Cluster; got != cluster {
		t.Errorf("the backup belongs to cluster %q, want %q", got, cluster)
	}
}

func TestOverlappingSegmentsRestoreTheSameState(t *testing.T) {
	dir := shiptest.Backup(t)
	there := backuptest.History(t, dir)
	before, _ := backuptest.Rebuild(t, there, backup.PointInTime{})
	// Another sender has split the log at different indexes.
	g := there.Generations[0]
	reader := testkit.Value(backup.NewSegmentReader(there.Archive))(t)
	defer reader.Close()
	var all []*raftpb.Entry
	for _, p := range g.Segments[2:5] {
		_, some, err := reader.Read(context.Background(), p)
		testkit.Must(t, err)
		all = append(all, some...)
	}
	all = all[1 : len(all)-1]
	overlapping := backup.Object{
		Generation: g.Name, Kind: backup.KindSegment, First: all[0].GetIndex(), Last: all[len(all)-1].GetIndex(), Time: g.Segments[4].Time,
	}
	backuptest.Builder{T: t, Target: there.Archive}.AddObject(overlapping, backup.Header{}, all...)
	testkit.Must(t, os.Remove(backuptest.ObjectPath(dir, g.Segments[3])))
	if after, _ := backuptest.Rebuild(t, backuptest.History(t, dir), backup.PointInTime{}); after != before {
		t.Errorf("%+v, want %+v", after, before)
	}
}
