package restore_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/testkit/backuptest"
)

func TestPlanFindsPointsInTimeDespiteClockJumps(t *testing.T) {
	const one, two = "000001-00000000", "000002-00000000"
	p := backuptest.NewBuilder(t)
	p.AddSnapshot(one, 10, 5, backuptest.Minute(0))
	p.AddSegment(one, 11, backup.Timestamp{Time: backuptest.Minute(1), Index: 11, Revision: 6}, backup.Timestamp{Time: backuptest.Minute(2), Index: 15, Revision: 9})
	p.AddSegment(one, 16, backup.Timestamp{Time: backuptest.Minute(58), Index: 20, Revision: 12}, backup.Timestamp{Time: backuptest.Minute(59), Index: 25, Revision: 15}) // the clock was far ahead
	p.AddSegment(one, 26, backup.Timestamp{Time: backuptest.Minute(4), Index: 30, Revision: 18}, backup.Timestamp{Time: backuptest.Minute(5), Index: 35, Revision: 20})
	p.AddSnapshot(one, 28, 17, backuptest.Minute(3))
	p.AddSegment(one, 36, backup.Timestamp{Time: backuptest.Minute(6), Index: 40, Revision: 25})
	p.AddSnapshot(two, 3, 100, backuptest.Minute(8)) // after a restore, which starts a new generation
	p.AddSegment(two, 4, backup.Timestamp{Time: backuptest.Minute(9), Index: 9, Revision: 101})

	for _, test := range []struct {
		goal       backup.PointInTime
		generation string
		snapshot   uint64
		index      uint64
		logs       int
	}{
		{backup.PointInTime{}, two, 3, 9, 1},
		{backup.PointInTime{Time: backuptest.Minute(0)}, one, 10, 10, 0},
		{backup.PointInTime{Time: backuptest.Minute(1)}, one, 10, 11, 1},
		{backup.PointInTime{Time: backuptest.Minute(1).Add(30 * time.Second)}, one, 10, 11, 1},
		{backup.PointInTime{Time: backuptest.Minute(2)}, one, 10, 15, 1},
		{backup.PointInTime{Time: backuptest.Minute(4)}, one, 28, 30, 1},
		{backup.PointInTime{Time: backuptest.Minute(6)}, one, 28, 40, 2},
		{backup.PointInTime{Time: backuptest.Minute(8)}, two, 3, 3, 0},
		{backup.PointInTime{Time: backuptest.Minute(9)}, two, 3, 9, 1},
		{backup.PointInTime{Generation: one, Index: 27}, one, 10, 27, 3},
		{backup.PointInTime{Generation: one, Index: 28}, one, 28, 28, 0},
	} {
		got, err := p.Plan(test.goal)
		if err != nil {
			t.Errorf("%v: %v", test.goal, err)
			continue
		}
		if got.Snapshot.Generation != test.generation || got.Snapshot.Last != test.snapshot || got.Index != test.index || len(got.Segments) != test.logs {
			t.Errorf("%v: snapshot %v, entry %d, %d logs; want %+v", test.goal, got.Snapshot, got.Index, len(got.Segments), test)
		}
	}
	for _, goal := range []backup.PointInTime{
		{Time: backuptest.Minute(0).Add(-time.Second)},
		{Time: backuptest.Minute(7)},
		{Time: backuptest.Minute(10)},
		{Revision: 4},
		{Revision: 50},
		{Revision: 102},
		{Generation: one, Index: 9},
		{Generation: one, Index: 41},
		{Generation: "000003-00000000", Index: 5},
	} {
		if got, err := p.Plan(goal); !errors.Is(err, restore.ErrNoPointInTime) {
			t.Errorf("%v: %+v, %v", goal, got, err)
		}
	}
}

func TestPlanAcceptsTheStartOfAGenerationInWholeSeconds(t *testing.T) {
	const one, two, fraction = "000001-00000000", "000002-00000000", 700 * time.Millisecond
	p := backuptest.NewBuilder(t)
	p.AddSnapshot(one, 10, 5, backuptest.Minute(0).Add(fraction))
	p.AddSnapshot(two, 3, 100, backuptest.Minute(8).Add(fraction))
	for minute, generation := range map[int]string{0: one, 8: two} {
		shown := backuptest.Minute(minute)
		if got, err := p.Plan(backup.PointInTime{Time: shown}); err != nil || got.Snapshot.Generation != generation {
			t.Errorf("%v: %+v, %v", shown, got, err)
		}
		for _, at := range []time.Time{shown.Add(-time.Second), shown.Add(fraction / 2), shown.Add(time.Second)} {
			if got, err := p.Plan(backup.PointInTime{Time: at}); !errors.Is(err, restore.ErrNoPointInTime) {
				t.Errorf("%v: %+v, %v", at, got, err)
			}
		}
	}
}

func TestPlanFindsTheFirstRevisionInASnapshotWithoutKeys(t *testing.T) {
	p := backuptest.NewBuilder(t)
	p.AddSnapshot("000001-00000000", 10, 0, backuptest.Minute(0))
	if got, err := p.Plan(backup.PointInTime{Revision: 1}); err != nil || got.Snapshot.Last != 10 {
		t.Errorf("got %+v, %v", got, err)
	}
}

// A time before the first snapshot is found if the clock was later set back to it.
func TestPlanFindsATimeToWhichTheClockWasSetBack(t *testing.T) {
	const one = "000001-00000000"
	p := backuptest.NewBuilder(t)
	p.AddSegment(one, 5, backup.Timestamp{Time: backuptest.Minute(28), Index: 9, Revision: 4}) // No snapshot precedes this segment.
	p.AddSnapshot(one, 10, 5, backuptest.Minute(30))
	p.AddSegment(one, 10, backup.Timestamp{Time: backuptest.Minute(31), Index: 12, Revision: 6})
	p.AddSegment(one, 13, backup.Timestamp{Time: backuptest.Minute(1), Index: 15, Revision: 7}, backup.Timestamp{Time: backuptest.Minute(2), Index: 18, Revision: 9}) // the clock was set back
	p.AddSegment(one, 19, backup.Timestamp{Time: backuptest.Minute(33), Index: 20, Revision: 10})
	for at, index := range map[int]uint64{1: 15, 2: 18, 29: 18, 31: 18, 33: 20} {
		if got, err := p.Plan(backup.PointInTime{Time: backuptest.Minute(at)}); err != nil || got.Index != index {
			t.Errorf("minute %d: %+v, %v; want entry %d", at, got, err, index)
		}
	}
	if got, err := p.Plan(backup.PointInTime{Time: backuptest.Minute(0)}); !errors.Is(err, restore.ErrNoPointInTime) {
		t.Errorf("%+v, %v, before all", got, err)
	}
}

// The leader crashed before it sent the timestamps of its last seconds.
func TestPlanRejectsATimeBetweenDistantTimestamps(t *testing.T) {
	const one = "000001-00000000"
	second := func(n int) time.Time { return backuptest.Minute(1).Add(time.Duration(n) * time.Second) }
	for name, c := range map[string]struct {
		next    backup.Header
		unknown []int // which of the seconds 0 to 9 cannot be restored
	}{
		"a sender that says since when": {backup.Header{Term: 1, Previous: "x", Timestamps: []backup.Timestamp{{Time: second(8), Index: 30, Revision: 20, Since: second(3)}}}, []int{5, 6, 7}},
		"a new leader of 1.4.0":         {backup.Header{Term: 2, Timestamps: []backup.Timestamp{{Time: second(8), Index: 30, Revision: 20}}}, []int{2, 3, 4, 5, 6, 7}},
		"a new leader that took notes":  {backup.Header{Term: 2, Previous: "x", Timestamps: []backup.Timestamp{{Time: second(8), Index: 30, Revision: 20}}}, nil},
		"an idle cluster":               {backup.Header{Term: 1, Timestamps: []backup.Timestamp{{Time: second(8), Index: 30, Revision: 20}}}, nil},
		"no key was changed":            {backup.Header{Term: 2, Timestamps: []backup.Timestamp{{Time: second(8), Index: 30, Revision: 9, Since: second(0)}}}, nil},
	} {
		p := backuptest.NewBuilder(t)
		p.AddSnapshot(one, 10, 5, backuptest.Minute(0))
		p.AddSegment(one, 11, backup.Timestamp{Time: second(0), Index: 15, Revision: 9})
		p.AddObject(backup.Object{Generation: one, Kind: backup.KindSegment, First: 16, Last: 40, Revision: 25, Time: second(20)}, c.next)
		var unknown []int
		for n := range 10 {
			got, err := p.Plan(backup.PointInTime{Time: second(n)})
			if _, is := errors.AsType[*backup.UnknownTimeError](err); is {
				unknown = append(unknown, n)
				if text := err.Error(); !strings.Contains(text, "--at "+one+"/15 (revision 9") || !strings.Contains(text, "--at "+one+"/30 (revision 20") {
					t.Errorf("%s: %v", name, err)
				}
			} else if want := map[bool]uint64{true: 15, false: 30}[n < 8]; err != nil || got.Index != want {
				t.Errorf("%s: second %d: %+v, %v; want entry %d", name, n, got, err, want)
			}
		}
		if !slices.Equal(unknown, c.unknown) {
			t.Errorf("%s: the seconds %v are not known, want %v", name, unknown, c.unknown)
		}
	}
}

func TestPlanFindsADailySnapshotByItsRevision(t *testing.T) {
	p := backuptest.NewBuilder(t)
	for day := 1; day <= 3; day++ {
		p.AddSnapshot("000001-00000000", uint64(10*day), int64(5*day), backuptest.Minute(day))
	}
	if got, err := p.Plan(backup.PointInTime{Revision: 10}); err != nil || got.Snapshot.Last != 20 {
		t.Errorf("got %+v, %v; want the snapshot of entry 20", got, err)
	}
	if got, err := p.Plan(backup.PointInTime{Revision: 9}); err == nil {
		t.Errorf("an expired revision has the plan %+v", got)
	}
}
