package maintenance

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

// alwaysCompacting is a member that is always in the middle of a compaction.
type alwaysCompacting struct{ *fakeMember }

func (m alwaysCompacting) View() *state.View {
	v := *m.fakeMember.View()
	v.Swept = v.Keys.Compacted() - 1
	return &v
}

func TestCompactionsPostponeADefragmentationForABoundedTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newFilledCluster(t, 3), newFakeFiles(t)
		c.compact(3)
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 1)
		defer run(t, c.newManager(1, tidy, f.of(1), func(p *Dependencies) { p.Member = alwaysCompacting{c.find(1)} }))()
		time.Sleep(compactionChecks*time.Minute + time.Second)
		if len(f.defragmented()) > 0 {
			t.Error("the defragmentation has not waited for the compaction")
		}
		time.Sleep((leaderChecks + 1) * time.Minute)
		if len(f.defragmented()) != 1 {
			t.Error("the defragmentation is still waiting")
		}
	})
}

// committedTo is a member whose log is committed up to an index.
type committedTo struct {
	*fakeMember
	index uint64
}

func (m committedTo) Status() replica.Status { return replica.Status{Commit: m.index} }

// restoredInitialMembers are initial members that were restored from a snapshot and have not run yet.
type restoredInitialMembers struct{ *cluster }

func (o restoredInitialMembers) Report(ctx context.Context, m member.Member) (member.Report, error) {
	r, err := o.cluster.Report(ctx, m)
	r.History = history(50, 3, 50)
	return r, err
}

func TestInitialMemberIsCheckedHoweverSlowlyItApplies(t *testing.T) {
	for commit, want := range map[uint64]error{3: ErrNotRestored, 0: nil} { // an initial member, and a joining member
		synctest.Test(t, func(t *testing.T) {
			c, applied := newCluster(t, 3), time.Now().Add(time.Minute)
			w := &HistoryWatch{
				IsCopy: func() bool { return false },
				ID:     1, Member: committedTo{c.find(1), commit}, Others: restoredInitialMembers{c}, Bootstrapping: true,
				Joined: func() bool { return false },
				History: func() member.History {
					if time.Now().Before(applied) {
						return history(1, 0, 1)
					}
					return history(1, 3, 1)
				},
			}
			if err := w.CheckInitialMembers(t.Context()); !errors.Is(err, want) {
				t.Errorf("with entries committed up to %d: got %v, want %v", commit, err, want)
			}
		})
	}
}
