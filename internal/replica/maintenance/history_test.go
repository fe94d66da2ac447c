package maintenance

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

// initialMembers returns the initial members 1 to 3. Those listed in run have been started.
func initialMembers(run ...member.ID) (all []member.Member) {
	for id := member.ID(1); id <= 3; id++ {
		m := member.Member{ID: id, Name: "n" + id.String(), PeerURLs: []string{"http://n" + id.String()}}
		if slices.Contains(run, id) {
			m.ClientURLs = []string{"http://client"}
		}
		all = append(all, m)
	}
	return all
}

func history(origin int64, index uint64, revision int64) member.History {
	return member.History{Origin: member.Position{Index: 3, Revision: origin}, Applied: member.Position{Index: index, Revision: revision}}
}

func TestCheckReportsDetectsDivergedHistories(t *testing.T) {
	const own, other = 1, 2 // cluster IDs
	var (
		blank    = member.Report{Cluster: own, Members: initialMembers(), History: history(1, 3, 1)}
		living   = member.Report{Cluster: own, Members: initialMembers(1, 2, 3), History: history(1, 90, 50)}
		restored = member.Report{Cluster: own, Members: initialMembers(), History: history(40, 3, 40)}
		revived  = member.Report{Cluster: own, Members: initialMembers(2, 3), History: history(40, 9, 41)}
		etcd     = member.Report{Cluster: own, Members: initialMembers(1, 2, 3)}
		forced   = member.Report{Cluster: own, Members: initialMembers(1, 2, 3)[1:2], History: history(1, 90, 20)}
	)
	apart := func(r member.Report) member.Report { r.Cluster = other; return r }
	for name, c := range map[string]struct {
		self   member.Report
		peers  []member.Report // of members 2 and 3
		want   error
		doubts int
	}{
		"founders":                             {blank, []member.Report{blank, blank}, nil, 0},
		"all restored":                         {restored, []member.Report{restored, restored}, nil, 0},
		"the last of the restored":             {restored, []member.Report{revived, revived}, nil, 0},
		"a restart":                            {living, []member.Report{living, etcd}, nil, 0},
		"thought lost, and told so by others":  {living, []member.Report{forced, forced}, nil, 0},
		"empty beside a restored one":          {blank, []member.Report{restored, blank}, ErrNotRestored, 0},
		"the same, of other IDs":               {blank, []member.Report{apart(restored), blank}, ErrNotRestored, 0},
		"restored beside empty ones":           {restored, []member.Report{blank, blank}, nil, 2},
		"restored among the living":            {restored, []member.Report{living, living}, ErrHistory, 0},
		"restored beside etcd":                 {restored, []member.Report{etcd}, ErrHistory, 0},
		"living beside a restored one":         {living, []member.Report{restored, living}, nil, 1},
		"forgotten":                            {living, []member.Report{revived, revived}, ErrHistory, 0},
		"forgotten, of other IDs":              {living, []member.Report{apart(revived), apart(revived)}, ErrSuperseded, 0},
		"one host is in another cluster":       {living, []member.Report{apart(revived), living}, nil, 1},
		"the first of a cluster in its place":  {blank, []member.Report{apart(living), apart(living)}, nil, 2},
		"the first of a restore in its place":  {restored, []member.Report{apart(living), apart(living)}, nil, 2},
		"written to before the restored comes": {member.Report{Members: initialMembers(1, 3), History: history(1, 9, 2)}, []member.Report{apart(restored)}, nil, 1},
	} {
		reports := map[member.ID]member.Report{}
		for i, r := range c.peers {
			reports[member.ID(i+2)] = r
		}
		s := localState{ID: 1, Cluster: own, Members: c.self.Members, History: c.self.History, Starting: true, Bootstrapping: c.self.History.Applied.Index == 3}
		doubts, err := s.checkReports(reports)
		if !errors.Is(err, c.want) || len(doubts) != c.doubts {
			t.Errorf("%s: %q, %v", name, doubts, err)
		}
		if err != nil && !strings.Contains(err.Error(), "n2 at http://n2") {
			t.Errorf("%s: the other is not named: %v", name, err)
		}
	}
}

func TestHistoryWatchStopsDivergedMemberThatHasNoLeaderOrHasNotJoined(t *testing.T) {
	for name, c := range map[string]struct {
		leader           member.ID
		joined, diverged bool
		want             error
	}{
		"diverged, without a leader": {joined: true, diverged: true, want: ErrHistory},
		"diverged, before it joins":  {leader: 2, diverged: true, want: ErrHistory},
		"left to the periodic check": {leader: 2, joined: true, diverged: true},
		"of the same history":        {},
	} {
		synctest.Test(t, func(t *testing.T) {
			cluster := newFilledCluster(t, 3)
			cluster.elect(c.leader)
			self := cluster.find(1)
			own := self.history()
			if c.diverged {
				own.Applied.Revision++
			}
			w := &HistoryWatch{
				ID: 1, Member: self, Others: cluster, Logger: slog.New(slog.DiscardHandler),
				History: func() member.History { return own },
				Joined:  func() bool { return c.joined },
			}
			ctx, cancel := context.WithTimeout(t.Context(), 3*historyInterval)
			defer cancel()
			if err := w.Run(ctx); !errors.Is(err, c.want) {
				t.Errorf("%s: got %v, want %v", name, err, c.want)
			}
		})
	}
}

// skip makes members skip the puts of a key, so that their revisions fall behind.
func (c *cluster) skip(key string, who ...member.ID) {
	c.spoil = func(at member.ID, r *state.Request) *state.Request {
		if slices.Contains(who, at) && string(r.GetPut().GetKey()) == key {
			return &state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("none")}}
		}
		return r
	}
	c.put(key, "v")
}

func TestDifferentRevisionAtSameEntryRaisesAlarm(t *testing.T) {
	for name, c := range map[string]struct {
		size          int
		behind, alarm []member.ID
	}{
		"of a follower": {3, ids(3), ids(3)},
		"of the leader": {3, ids(2, 3), ids(0)}, // Nothing shows that the followers agree.
		"of one of two": {2, ids(2), ids(0)},
		"of nobody":     {3, nil, nil},
	} {
		for _, etcd := range []bool{false, true} {
			t.Run(name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cluster := newFilledCluster(t, c.size)
					for _, f := range cluster.members[1:] {
						f.etcd = etcd
					}
					cluster.skip("late", c.behind...)
					defer run(t, cluster.newManager(1, Options{CorruptCheck: time.Minute}))()
					time.Sleep(time.Minute + time.Second)
					wantAlarms(t, cluster, c.alarm...)
				})
			})
		}
	}
}

func TestCompactionAheadOfLeaderRaisesAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3)
		c.find(3).etcd = true
		c.skip("one", 1, 2)
		c.skip("two", 1, 2)
		c.compact(c.find(3).View().Keys.Revision()) // as after a restore; the other members reject this compaction
		defer run(t, c.newManager(1, Options{CorruptCheck: time.Minute}))()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c, 3)
	})
}

func TestMemberAheadOfRunningClusterDoesNotStart(t *testing.T) {
	for _, etcd := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newFilledCluster(t, 3)
			for _, f := range c.members[1:] {
				f.etcd, f.asleep = etcd, true
			}
			c.put("only", "here")
			if err := start(c, 1); err != nil {
				t.Errorf("beside members that are merely behind: %v", err)
			}
			for _, f := range c.members[1:] {
				f.asleep = false // Their barriers pass, because they have applied all that they have committed.
			}
			if err := start(c, 1); !errors.Is(err, ErrHistory) || !strings.Contains(err.Error(), "has applied everything that its cluster has committed, but has not reached revision") {
				t.Errorf("etcd %v: %v", etcd, err)
			}
		})
	}
}

func TestLearnersDoNotCountTowardTheQuorumThatContradictsAMember(t *testing.T) {
	at := func(revision int64) member.History {
		return member.History{Applied: member.Position{Index: 20, Revision: revision}}
	}
	before := []member.Member{{ID: 1}, {ID: 2}, {ID: 3}, {ID: 4, Learner: true}}
	replaced := []member.Member{{ID: 1}, {ID: 2}, {ID: 4}}
	for name, c := range map[string]struct {
		others  []member.ID
		members []member.Member
		want    error
	}{
		"two voters":                 {[]member.ID{2, 3}, before, ErrHistory},
		"a voter and a learner":      {[]member.ID{2, 4}, before, nil},
		"a voter and a former spare": {[]member.ID{2, 4}, replaced, ErrHistory},
	} {
		reports := map[member.ID]member.Report{}
		for _, id := range c.others {
			reports[id] = member.Report{Members: c.members, History: at(9)}
		}
		if _, err := (localState{ID: 1, Members: before, History: at(12)}).checkReports(reports); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}

func TestLearnersDoNotCountTowardTheQuorumThatSupersedesAMember(t *testing.T) {
	members := append(initialMembers(1, 2, 3), member.Member{ID: 4, Learner: true}, member.Member{ID: 5, Learner: true})
	successor := member.Report{Cluster: 2, Members: members}
	for name, c := range map[string]struct {
		others []member.ID
		want   error
	}{
		"two voters":               {ids(2, 3), ErrSuperseded},
		"a voter and two learners": {ids(2, 4, 5), nil},
	} {
		reports := map[member.ID]member.Report{}
		for _, id := range c.others {
			reports[id] = successor
		}
		if _, err := (localState{ID: 1, Cluster: 1, Members: members, Starting: true}).checkReports(reports); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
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
