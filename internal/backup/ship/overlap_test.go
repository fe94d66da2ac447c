package ship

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
)

func TestOverlappingGenerationsRequireAChoice(t *testing.T) {
	const original, copied, later = "000001-00000000", "000002-00000000", "000003-00000000"
	p := newPlanner(t)
	p.snapshot(original, 10, 5, minute(0))
	p.log(original, 11, backup.Timestamp{Time: minute(1), Index: 15, Revision: 9}, backup.Timestamp{Time: minute(2), Index: 20, Revision: 14})
	p.snapshot(copied, 16, 10, minute(3))
	p.log(copied, 17, backup.Timestamp{Time: minute(5), Index: 19, Revision: 12})
	if got, err := p.plan(backup.PointInTime{}); err != nil || got.Snapshot.Generation != copied {
		t.Fatalf("a cluster that was rolled back: %+v, %v", got, err)
	}
	p.log(original, 21, backup.Timestamp{Time: minute(3).Add(time.Second), Index: 21, Revision: 15})
	if _, err := p.plan(backup.PointInTime{}); !errors.As(err, new(*backup.OverlapError)) {
		t.Fatalf("a cluster that writes for one more second: %v", err)
	}
	p.log(original, 22, backup.Timestamp{Time: minute(6), Index: 30, Revision: 24})
	asked := func(goal backup.PointInTime, want ...string) {
		t.Helper()
		_, err := p.plan(goal)
		overlap, is := errors.AsType[*backup.OverlapError](err)
		if !is || !slices.EqualFunc(overlap.Spans, want, func(s backup.Span, name string) bool {
			return s.Generation == name && strings.Contains(err.Error(), name)
		}) {
			t.Errorf("%v: %v; want a choice of %v", goal, err, want)
		}
	}
	for _, goal := range []backup.PointInTime{{}, {Time: minute(3)}, {Time: minute(6)}, {Revision: 11}, {Revision: 24}} {
		asked(goal, copied, original)
	}
	for goal, want := range map[backup.PointInTime]backup.PointInTime{
		{Time: minute(2)}:                       {Generation: original, Index: 20},
		{Generation: original}:                  {Generation: original, Index: 30},
		{Generation: copied}:                    {Generation: copied, Index: 19},
		{Generation: original, Time: minute(5)}: {Generation: original, Index: 21},
		{Generation: copied, Index: 18}:         {Generation: copied, Index: 18},
	} {
		if got, err := p.plan(goal); err != nil || got.Snapshot.Generation != want.Generation || got.Index != want.Index {
			t.Errorf("%+v: %+v, %v; want %v", goal, got, err, want)
		}
	}
	if _, err := p.plan(backup.PointInTime{Generation: later}); !errors.Is(err, restore.ErrNoPointInTime) {
		t.Errorf("a generation that is not there: %v", err)
	}
	p.snapshot(later, 25, 18, minute(10)) // by the remaining writer, which may be the copy
	asked(backup.PointInTime{}, later, copied, original)
}

func TestLateUploadOfADeposedLeaderIsNotAnOverlap(t *testing.T) {
	const deposed, successor = "000001-00000000", "000002-00000000"
	p := newPlanner(t)
	p.snapshot(deposed, 10, 5, minute(0))
	p.snapshot(successor, 22, 15, minute(3))
	p.log(deposed, 11, backup.Timestamp{Time: minute(3).Add(time.Second), Index: 21, Revision: 15})
	if got, err := p.plan(backup.PointInTime{}); err != nil || got.Snapshot.Generation != successor {
		t.Fatalf("%+v, %v", got, err)
	}
}

// A host is recovered while the other members are idle, and stops before they start a new generation.
func TestReusedRevisionRequiresAChoice(t *testing.T) {
	const original, recovered, later = "000001-00000000", "000002-00000000", "000003-00000000"
	p := newPlanner(t)
	p.snapshot(original, 10, 5, minute(0))
	p.log(original, 11, backup.Timestamp{Time: minute(1), Index: 20, Revision: 14})
	p.snapshot(recovered, 16, 10, minute(2))
	p.log(recovered, 17, backup.Timestamp{Time: minute(3), Index: 19, Revision: 12})
	if got, err := p.plan(backup.PointInTime{Revision: 11}); err != nil || got.Snapshot.Generation != recovered {
		t.Fatalf("while the recovered cluster is the latest: %+v, %v", got, err)
	}
	p.snapshot(later, 22, 14, minute(4))
	_, err := p.plan(backup.PointInTime{Revision: 11})
	if !errors.As(err, new(*backup.OverlapError)) {
		t.Fatalf("the plan for a reused revision: %v", err)
	}
	testkit.Contains(t, err.Error(), "revision 11 was used more than once", original, recovered)
	for goal, want := range map[backup.PointInTime]string{
		{}: later, {Revision: 9}: original, {Revision: 13}: original, {Revision: 14}: later, {Revision: 11, Generation: original}: original,
	} {
		if got, err := p.plan(goal); err != nil || got.Snapshot.Generation != want {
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
		p := newPlanner(t)
		p.add(backup.Object{Generation: "000001-00000000", Kind: backup.KindSnapshot, First: 10, Last: 10, Time: minute(0)}, backup.Header{StateOptions: &backup.StateOptions{Recorded: true}, Run: "a"})
		p.log("000001-00000000", 11, backup.Timestamp{Time: minute(5), Index: 20, Revision: 9})
		p.add(backup.Object{Generation: c.newer, Kind: backup.KindSnapshot, First: 12, Last: 12, Time: minute(1)}, backup.Header{StateOptions: &backup.StateOptions{Recorded: c.recorded}, Run: c.run})
		got, err := p.plan(backup.PointInTime{})
		if _, asks := errors.AsType[*backup.OverlapError](err); asks != (c.want == "") || !asks && (err != nil || got.Snapshot.Generation != c.want) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}

// The entries of the two writers have the same indexes and terms.
func TestTwoWritersOfOneGenerationAreNotMixed(t *testing.T) {
	_, whole := backedUp(t)
	there := history(t, whole)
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
		"a shorter part":          {victim.First, victim.First, ""},
		"a longer part":           {victim.First, victim.Last + 1, ""},
		"one that follows others": {victim.Last + 1, g.Segments[len(g.Segments)-1].Last + 1, backup.EntryDigest(nil, entries.Append(nil, other(victim.Last)))},
	} {
		dir := copyDir(t, whole)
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
				testkit.Must(t, os.Remove(path(dir, p)))
			}
		}
		body, err := backup.EncodeSegment(written, nil, encoded(all), backup.NewEncoder())
		testkit.Must(t, err)
		testkit.Must(t, os.WriteFile(filepath.Join(dir, part.Name()), body, 0o600))
		err = restoreError(t, dir, backup.PointInTime{})
		if _, fork := errors.AsType[*backup.ForkError](err); !fork || len(own) < 2 {
			t.Errorf("%s: %v", name, err)
			continue
		}
		offer := backup.PointInTime{Generation: g.Name, Index: victim.First - 1}
		if !strings.HasSuffix(err.Error(), fmt.Sprint("--at ", offer)) {
			t.Errorf("%s: %v; want the offer %v", name, err, offer)
		}
		testkit.Must(t, restoreError(t, dir, offer))
	}
}
