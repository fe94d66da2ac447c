package maintenance

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/health"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// withLearner returns a cluster whose last member is a learner, and in which the listed members
// share one damaged value.
func withLearner(t *testing.T, n int, damaged ...member.ID) *cluster {
	c := newCluster(t, n, member.ID(n))
	c.damage(damaged...)
	return c
}

// damage writes some keys. The listed members store the same wrong value for one of them.
func (c *cluster) damage(damaged ...member.ID) {
	c.setVersion("3.7.0")
	c.spoil = func(at member.ID, r *state.Request) *state.Request {
		if slices.Contains(damaged, at) && string(r.GetPut().GetKey()) == "b" {
			return &state.Request{Put: &pb.PutRequest{Key: r.Put.Key, Value: []byte("damaged")}}
		}
		return r
	}
	for _, key := range []string{"a", "b", "c"} {
		c.put(key, "good")
	}
}

func TestCopyIsVerifiedByQuorumOfVoters(t *testing.T) {
	for name, c := range map[string]struct {
		size          int
		damaged, down []member.ID
		want          error
	}{
		"all agree":                        {size: 3},
		"the source is the only voter":     {size: 2},
		"a voter of three is down":         {size: 4, down: ids(2)},
		"a voter of three is damaged":      {size: 4, damaged: ids(2)},
		"the source is damaged":            {size: 3, damaged: ids(1, 3), want: ErrCopyDiffers},
		"the source, one of three, is too": {size: 4, damaged: ids(1, 4), want: ErrCopyDiffers},
		"the copy is damaged":              {size: 2, damaged: ids(2), want: ErrCopyDiffers},
		"only the source responds":         {size: 3, damaged: ids(1, 3), down: ids(2), want: errNotCompared},
	} {
		cluster := withLearner(t, c.size, c.damaged...)
		for _, id := range c.down {
			cluster.find(id).asleep = true
		}
		learner := member.ID(c.size)
		for _, caller := range ids(1, learner) {
			if _, err := cluster.newManager(caller, Options{}).VerifyCopy(t.Context(), learner); !errors.Is(err, c.want) {
				t.Errorf("%s: member %s got %v, want %v", name, caller, err, c.want)
			}
		}
	}
}

// The last member is the one to verify.
func TestCopiesConfirmEachOtherOnlyIfNoIntactVoterCanBeOutvoted(t *testing.T) {
	for name, c := range map[string]struct {
		size                            int
		learners, copies, damaged, down []member.ID
		want                            error
		confirmed                       bool
	}{
		"the intact voter differs":      {size: 4, learners: ids(4), copies: ids(2, 4), damaged: ids(1, 2, 4), want: ErrCopyDiffers},
		"the intact voter is down":      {size: 4, learners: ids(4), copies: ids(2, 4), damaged: ids(1, 2, 4), down: ids(3)},
		"three copies of five":          {size: 5, copies: ids(2, 3, 5), damaged: ids(1, 2, 3, 5), want: ErrCopyDiffers},
		"two copies of three":           {size: 3, copies: ids(2, 3), confirmed: true},
		"two copies and a dead voter":   {size: 5, copies: ids(2, 5), down: ids(3)},
		"a spare for one dead of three": {size: 4, learners: ids(4), copies: ids(4), down: ids(3), confirmed: true},
		"a spare for two dead of five":  {size: 6, learners: ids(6), copies: ids(2, 6), down: ids(3, 4)},
		"the source and a spare":        {size: 4, learners: ids(3, 4), copies: ids(4), down: ids(2)},
	} {
		cluster, last := newCluster(t, c.size, c.learners...), member.ID(c.size)
		cluster.damage(c.damaged...)
		for _, f := range cluster.members {
			f.copied, f.asleep = slices.Contains(c.copies, f.id), slices.Contains(c.down, f.id)
		}
		for _, caller := range ids(1, last) {
			u := cluster.newManager(caller, Options{}, func(p *Dependencies) { p.CopyMarker = filepath.Join(t.TempDir(), "copy") })
			if cluster.find(caller).copied {
				testkit.Must(t, u.MarkCopy(1))
			}
			if confirmed, err := u.VerifyCopy(t.Context(), last); confirmed != c.confirmed || !errors.Is(err, c.want) {
				t.Errorf("%s: member %s got %t and %v, want %t and %v", name, caller, confirmed, err, c.confirmed, c.want)
			}
			if caller == last && u.IsUnverifiedCopy() == c.confirmed {
				t.Errorf("%s: it is an unverified copy: %t", name, u.IsUnverifiedCopy())
			}
		}
	}
}

func TestFailedVerificationNamesMembersThatAreDown(t *testing.T) {
	c := withLearner(t, 3)
	c.find(2).asleep = true
	_, err := c.newManager(3, Options{}).VerifyCopy(t.Context(), 3)
	testkit.Contains(t, fmt.Sprint(err), "down or behind: n2")
}

func TestMemberStartsIfQuorumWithCopyAgreesButBlamesNoOther(t *testing.T) {
	c := newFilledCluster(t, 3, 3)
	c.find(2).copied = true
	for _, f := range c.members[:2] {
		var log strings.Builder
		w := &HistoryWatch{
			ID: f.id, Member: f, History: f.history, Others: c, IsCopy: func() bool { return f.copied },
			Joined: func() bool { return false }, Logger: slog.New(slog.NewTextHandler(&log, nil)),
		}
		testkit.Must(t, w.CheckStart(t.Context(), false, func(string) {}))
		testkit.Contains(t, log.String(), "either side may be corrupt")
	}
}

func TestDivergedMembersDoNotOutvoteTheLeader(t *testing.T) {
	members := newCluster(t, 3).find(1).View().Members.Members()
	results := []hashResult{
		{member: members[1], err: mvcc.ErrFuture, diverged: true},
		{member: members[2], err: mvcc.ErrCompacted, diverged: true},
	}
	if got := compareHashes(members, 1, false, member.Hash{Hash: 7}, results); !got.undecided() {
		t.Errorf("corrupt are %v", got.corrupt)
	}
}

func TestCopyIsVerifiedWithoutWriteAfterCompaction(t *testing.T) {
	c := withLearner(t, 3)
	c.compact(c.find(1).View().Keys.Revision())
	c.find(3).load() // A snapshot does not include the hashes of compactions.
	testkit.Value(c.newManager(3, Options{}).VerifyCopy(t.Context(), 3))(t)
}

func TestLearnerPromotesItselfOnlyIfItsDataIsVerified(t *testing.T) {
	for _, damaged := range [][]member.ID{nil, ids(1, 3)} {
		synctest.Test(t, func(t *testing.T) {
			var promoted atomic.Bool
			board := health.NewBoard(func(health.Notice) {})
			defer run(t, withLearner(t, 3, damaged...).newManager(3, Options{}, func(p *Dependencies) {
				p.Notices = board
				p.Promote = func(context.Context) error { promoted.Store(true); return nil }
			}))()
			time.Sleep(time.Minute)
			notices := board.Current()
			blocked := len(notices) == 1 && notices[0].State == health.Blocked && strings.Contains(notices[0].Text, "n3 and n2")
			if intact := damaged == nil; promoted.Load() != intact || blocked == intact {
				t.Errorf("with damage on %v: promoted: %v, notices: %v", damaged, promoted.Load(), notices)
			}
		})
	}
}

// slowHashes takes 100 seconds for each hash.
type slowHashes struct{ countingPeers }

func (s *slowHashes) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	h, err := s.countingPeers.HashKV(ctx, m, rev)
	return h, errors.Join(err, clock.Sleep(ctx, 100*time.Second))
}

func TestLargeCopyGetsMoreTimeAndIsRarelyRehashed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		asked := &slowHashes{countingPeers{cluster: withLearner(t, 2, 2)}}
		u := asked.newManager(2, Options{}, func(p *Dependencies) { p.Others = asked })
		var err error
		for end := time.Now().Add(30 * time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			_, err = u.VerifyCopy(t.Context(), 2)
		}
		// The attempts have 30, 60 and 120 seconds.
		if !errors.Is(err, ErrCopyDiffers) || asked.n.Load() != 3 {
			t.Errorf("after %d hashes: %v", asked.n.Load(), err)
		}
	})
}

func TestCopyDoesNotOutvoteIntactMember(t *testing.T) {
	for name, c := range map[string]struct {
		size                      int
		learners, copies, damaged []member.ID
		want                      []member.ID
		start                     error // of member 2
	}{
		"a learner":                    {size: 3, learners: ids(3), damaged: ids(1, 3), want: ids(0), start: ErrUndecided},
		"a voter with a snapshot":      {size: 3, copies: ids(3), damaged: ids(1, 3), want: ids(0), start: ErrUndecided},
		"a leader with a snapshot":     {size: 3, copies: ids(1), damaged: ids(1, 3), want: ids(0), start: ErrUndecided},
		"the only voter and a learner": {size: 3, learners: ids(2, 3), damaged: ids(1, 3), want: ids(0), start: ErrUndecided},
		"two spares":                   {size: 5, learners: ids(4, 5), damaged: ids(1, 4, 5), want: ids(1, 4, 5)},
		"a damaged copy":               {size: 3, copies: ids(3), damaged: ids(3), want: ids(3)},
	} {
		for _, check := range []Options{everyMinute, compactionsEveryMinute} {
			t.Run(name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cluster := newCluster(t, c.size, c.learners...)
					cluster.damage(c.damaged...)
					cluster.compact(3)
					leader := cluster.newManager(1, check, func(p *Dependencies) { p.CopyMarker = filepath.Join(t.TempDir(), "copy") })
					for _, id := range c.copies {
						cluster.find(id).copied = true
					}
					if cluster.find(1).copied {
						testkit.Must(t, leader.MarkCopy(1))
					}
					if err := start(cluster, 2); !errors.Is(err, c.start) {
						t.Errorf("the start: got %v, want %v", err, c.start)
					}
					defer run(t, leader)()
					time.Sleep(time.Minute + time.Second)
					wantAlarms(t, cluster, c.want...)
				})
			})
		}
	}
}

func TestCopyMarkerSurvivesRestartsUntilVerified(t *testing.T) {
	for name, c := range map[string]struct {
		damaged  []member.ID
		snapshot uint64
		want     bool
	}{
		"intact":            {snapshot: 5},
		"damaged":           {snapshot: 5, damaged: ids(1, 3), want: true},
		"not installed yet": {snapshot: 500, want: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			cluster, path := newCluster(t, 3), filepath.Join(t.TempDir(), "copy")
			cluster.damage(c.damaged...)
			restart := func() *Manager {
				return cluster.newManager(3, Options{}, func(p *Dependencies) { p.CopyMarker = path })
			}
			testkit.Must(t, restart().MarkCopy(c.snapshot))
			stop := run(t, restart())
			time.Sleep(time.Minute)
			stop()
			if got := restart().IsUnverifiedCopy(); got != c.want {
				t.Errorf("%s: it is an unverified copy: %v", name, got)
			}
		})
	}
}

func TestPeriodicCheckComparesWithoutWriteAfterCompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3, 2)
		c.compact(c.find(1).View().Keys.Revision())
		defer run(t, c.newManager(1, everyMinute))()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c, 2)
	})
}
