package backup_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/storage/entries"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

func TestOverlappingGenerationsRequireAChoice(t *testing.T) {
	const original, copied, later = "000001-00000000", "000002-00000000", "000003-00000000"
	p := backuptest.NewBuilder(t)
	p.AddSnapshot(original, 10, 5, backuptest.Minute(0))
	p.AddSegment(original, 11, backup.Timestamp{Time: backuptest.Minute(1), Index: 15, Revision: 9}, backup.Timestamp{Time: backuptest.Minute(2), Index: 20, Revision: 14})
	p.AddSnapshot(copied, 16, 10, backuptest.Minute(3))
	p.AddSegment(copied, 17, backup.Timestamp{Time: backuptest.Minute(5), Index: 19, Revision: 12})
	_, err := p.Plan(backup.PointInTime{})
	if e, ok := errors.AsType[*backup.OverlapError](err); !ok || !e.Superseded {
		t.Fatalf("a cluster that was rolled back: %v", err)
	}
	p.AddSegment(copied, 20, backup.Timestamp{Time: backuptest.Minute(5).Add(time.Second), Index: 21, Revision: 14})
	if got, err := p.Plan(backup.PointInTime{}); err != nil || got.Snapshot.Generation != copied {
		t.Fatalf("a cluster that was rolled back, and has caught up: %+v, %v", got, err)
	}
	p.AddSegment(original, 21, backup.Timestamp{Time: backuptest.Minute(3).Add(time.Second), Index: 21, Revision: 15})
	_, err = p.Plan(backup.PointInTime{})
	if e, ok := errors.AsType[*backup.OverlapError](err); !ok || e.Superseded {
		t.Fatalf("a cluster that writes for one more second: %v", err)
	}
	p.AddSegment(original, 22, backup.Timestamp{Time: backuptest.Minute(6), Index: 30, Revision: 24})
	asked := func(goal backup.PointInTime, want ...string) {
		t.Helper()
		_, err := p.Plan(goal)
		overlap, is := errors.AsType[*backup.OverlapError](err)
		if !is || !slices.EqualFunc(overlap.Spans, want, func(s backup.Span, name string) bool {
			return s.Generation == name && strings.Contains(err.Error(), name)
		}) {
			t.Errorf("%v: %v; want a choice of %v", goal, err, want)
		}
	}
	for _, goal := range []backup.PointInTime{{}, {Time: backuptest.Minute(3)}, {Time: backuptest.Minute(6)}, {Revision: 11}, {Revision: 24}} {
		asked(goal, copied, original)
	}
	for goal, want := range map[backup.PointInTime]backup.PointInTime{
		{Time: backuptest.Minute(2)}:                       {Generation: original, Index: 20},
		{Generation: original}:                             {Generation: original, Index: 30},
		{Generation: copied}:                               {Generation: copied, Index: 21},
		{Generation: original, Time: backuptest.Minute(5)}: {Generation: original, Index: 21},
		{Generation: copied, Index: 18}:                    {Generation: copied, Index: 18},
	} {
		if got, err := p.Plan(goal); err != nil || got.Snapshot.Generation != want.Generation || got.Index != want.Index {
			t.Errorf("%+v: %+v, %v; want %v", goal, got, err, want)
		}
	}
	if _, err := p.Plan(backup.PointInTime{Generation: later}); !errors.Is(err, restore.ErrNoPointInTime) {
		t.Errorf("a generation that is not there: %v", err)
	}
	p.AddSnapshot(later, 25, 18, backuptest.Minute(10)) // by the remaining writer, which may be the copy
	asked(backup.PointInTime{}, later, copied, original)
}

func TestLateUploadOfADeposedLeaderIsNotAnOverlap(t *testing.T) {
	const deposed, successor = "000001-00000000", "000002-00000000"
	p := backuptest.NewBuilder(t)
	p.AddSnapshot(deposed, 10, 5, backuptest.Minute(0))
	p.AddSnapshot(successor, 22, 15, backuptest.Minute(3))
	p.AddSegment(deposed, 11, backup.Timestamp{Time: backuptest.Minute(3).Add(time.Second), Index: 21, Revision: 15})
	if got, err := p.Plan(backup.PointInTime{}); err != nil || got.Snapshot.Generation != successor {
		t.Fatalf("%+v, %v", got, err)
	}
}

// A host is recovered while the other members are idle, and stops before they start a new generation.
func TestReusedRevisionRequiresAChoice(t *testing.T) {
	const original, recovered, later = "000001-00000000", "000002-00000000", "000003-00000000"
	p := backuptest.NewBuilder(t)
	p.AddSnapshot(original, 10, 5, backuptest.Minute(0))
	p.AddSegment(original, 11, backup.Timestamp{Time: backuptest.Minute(1), Index: 20, Revision: 14})
	p.AddSnapshot(recovered, 16, 10, backuptest.Minute(2))
	p.AddSegment(recovered, 17, backup.Timestamp{Time: backuptest.Minute(3), Index: 19, Revision: 12})
	if got, err := p.Plan(backup.PointInTime{Revision: 11}); err != nil || got.Snapshot.Generation != recovered {
		t.Fatalf("while the recovered cluster is the latest: %+v, %v", got, err)
	}
	p.AddSnapshot(later, 22, 14, backuptest.Minute(4))
	_, err := p.Plan(backup.PointInTime{Revision: 11})
	if !errors.As(err, new(*backup.OverlapError)) {
		t.Fatalf("the plan for a reused revision: %v", err)
	}
	testkit.Contains(t, err.Error(), "revision 11 was used more than once", original, recovered)
	for goal, want := range map[backup.PointInTime]string{
		{}: later, {Revision: 9}: original, {Revision: 13}: original, {Revision: 14}: later, {Revision: 11, Generation: original}: original,
	} {
		if got, err := p.Plan(goal); err != nil || got.Snapshot.Generation != want {
			t.Errorf("%+v: %+v, %v; want generation %s", goal, got, err, want)
		}
	}
}

func TestGenerationsOfOneWriterDoNotOverlap(t *testing.T) {
	for name, c := range map[string]struct {
		newer, run string
		recorded   bool
		want       string // generation of the newest point in time; "" if the user must choose
	}{
		"a recorder goes on until it has caught up": {"000002-00000000", "a", true, "000002-00000000"},
		"two recorders":                {"000002-00000000", "b", true, ""},
		"two leaders began at once":    {"000001-ffffffff", "", false, "000001-00000000"},
		"a member beside the recorder": {"000002-00000000", "", false, ""},
	} {
		p := backuptest.NewBuilder(t)
		p.AddObject(backup.Object{Generation: "000001-00000000", Kind: backup.KindSnapshot, First: 10, Last: 10, Time: backuptest.Minute(0)}, backup.Header{StateOptions: &backup.StateOptions{Recorded: true}, Run: "a"})
		p.AddSegment("000001-00000000", 11, backup.Timestamp{Time: backuptest.Minute(5), Index: 20, Revision: 9})
		p.AddObject(backup.Object{Generation: c.newer, Kind: backup.KindSnapshot, First: 12, Last: 12, Time: backuptest.Minute(1)}, backup.Header{StateOptions: &backup.StateOptions{Recorded: c.recorded}, Run: c.run})
		got, err := p.Plan(backup.PointInTime{})
		if _, asks := errors.AsType[*backup.OverlapError](err); asks != (c.want == "") || !asks && (err != nil || got.Snapshot.Generation != c.want) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}

// The entries of the two writers have the same indexes and terms.
func TestTwoWritersOfOneGenerationAreNotMixed(t *testing.T) {
	whole := shiptest.Backup(t)
	there := backuptest.History(t, whole)
	g := there.Generations[0]
	reader := testkit.Value(backup.NewSegmentReader(there.Archive))(t)
	defer reader.Close()
	victim := g.Segments[3]
	h, own, err := reader.Read(t.Context(), victim)
	testkit.Must(t, err)
	other := func(index uint64) *raftpb.Entry { return &raftpb.Entry{Index: &index, Term: &h.Term} }
	for name, c := range map[string]struct {
		first, last uint64
		previous    string
	}{
		"a shorter segment":       {victim.First, victim.First, ""},
		"a longer segment":        {victim.First, victim.Last + 1, ""},
		"one that follows others": {victim.Last + 1, g.Segments[len(g.Segments)-1].Last + 1, backup.EntryDigest(nil, entries.Append(nil, other(victim.Last)))},
	} {
		dir := backuptest.CopyDir(t, whole)
		part := backup.Object{Generation: g.Name, Kind: backup.KindSegment, First: c.first, Last: c.last, Revision: victim.Revision, Time: victim.Time.Add(time.Hour)}
		var all []*raftpb.Entry
		for index := c.first; index <= c.last; index++ {
			all = append(all, other(index))
		}
		written := backup.Header{Cluster: there.Cluster, Name: part.Name(), Term: h.Term, Previous: c.previous}
		if c.previous == "" {
			written.Digest = backup.DigestOf(nil, entries.Append(nil, other(c.last)))
		} else { // Only this segment has these entries.
			for _, p := range g.Segments[4:] {
				testkit.Must(t, os.Remove(backuptest.ObjectPath(dir, p)))
			}
		}
		body, err := backup.EncodeSegment(written, nil, backuptest.Encode(all), backup.NewEncoder())
		testkit.Must(t, err)
		testkit.Must(t, os.WriteFile(filepath.Join(dir, part.Name()), body, 0o600))
		err = backuptest.RestoreError(t, dir, backup.PointInTime{})
		if _, fork := errors.AsType[*backup.ForkError](err); !fork || len(own) < 2 {
			t.Errorf("%s: %v", name, err)
			continue
		}
		offer := backup.PointInTime{Generation: g.Name, Index: victim.First - 1}
		if !strings.HasSuffix(err.Error(), fmt.Sprint("--at ", offer)) {
			t.Errorf("%s: %v; want the offer %v", name, err, offer)
		}
		testkit.Must(t, backuptest.RestoreError(t, dir, offer))
	}
}
