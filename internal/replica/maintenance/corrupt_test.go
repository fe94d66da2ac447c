package maintenance

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
)

func TestCompareHashesFollowsQuorumOfVoters(t *testing.T) {
	type says struct {
		hash      uint32
		compacted int64
		err       bool
	}
	own := member.Hash{Hash: 7, Compacted: 5}
	for _, c := range []struct {
		name     string
		size     int
		others   []says // members 2, 3, …
		compared int
		corrupt  []member.ID
	}{
		{"all agree", 3, []says{{7, 5, false}, {7, 5, false}}, 2, nil},
		{"one is wrong", 3, []says{{7, 5, false}, {8, 5, false}}, 2, ids(3)},
		{"this one is wrong", 3, []says{{8, 5, false}, {8, 5, false}}, 2, ids(1)},
		{"all differ", 3, []says{{8, 5, false}, {9, 5, false}}, 2, ids(0)},
		{"two of two", 2, []says{{8, 5, false}}, 1, ids(0)},
		{"one of three is silent, and the others differ", 3, []says{{8, 5, false}, {err: true}}, 1, ids(0)},
		{"one of three is silent, and the others agree", 3, []says{{7, 5, false}, {err: true}}, 1, nil},
		{"another past cannot be compared", 3, []says{{8, 4, false}, {9, 6, false}}, 0, nil},
		{"two are wrong in one way", 5, []says{{7, 5, false}, {8, 5, false}, {8, 5, false}, {7, 5, false}}, 4, ids(3, 4)},
		{"two are wrong in two ways", 5, []says{{9, 5, false}, {7, 5, false}, {8, 5, false}, {7, 5, false}}, 4, ids(2, 4)},
		{"half is no majority", 4, []says{{7, 5, false}, {8, 5, false}, {8, 5, false}}, 3, ids(0)},
		{"nobody to ask", 1, nil, 0, nil},
	} {
		var answers []hashResult
		for i, s := range c.others {
			a := hashResult{member: member.Member{ID: member.ID(i + 2)}, hash: member.Hash{Hash: s.hash, Compacted: s.compacted}}
			if s.err {
				a.err = errUnreachable
			}
			answers = append(answers, a)
		}
		got := compareHashes(newCluster(t, c.size).find(1).View().Members.Members(), 1, false, own, answers)
		if got.compared != c.compared || !slices.Equal(got.corrupt, c.corrupt) {
			t.Errorf("%s: %+v, want %d compared and %v corrupt", c.name, got, c.compared, c.corrupt)
		}
	}
}

// newFilledCluster returns a cluster with some data.
func newFilledCluster(t *testing.T, n int, spoilt ...member.ID) *cluster {
	c := newCluster(t, n)
	c.setVersion("3.7.0")
	for _, id := range spoilt {
		c.corruptPut(id, "b")
	}
	for _, key := range []string{"a", "b", "a", "c"} {
		c.put(key, "good")
	}
	return c
}

var everyMinute = Options{CorruptCheck: time.Minute}

func TestMembersThatAgreeRaiseNoAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		registry := prometheus.NewRegistry()
		c := newFilledCluster(t, 3)
		c.compact(3)
		u := c.newManager(1, Options{CorruptCheck: time.Minute, CompactHashCheck: time.Minute}, func(p *Dependencies) { p.Registry = registry })
		defer run(t, u)()
		for range 5 {
			c.put("d", "more")
			time.Sleep(time.Minute)
		}
		synctest.Wait()
		wantAlarms(t, c)
		if n := value(t, u.checks.results.WithLabelValues("periodic", resultAgreed)); n != 5 {
			t.Errorf("%v comparisons agreed", n)
		}
		if n := value(t, u.checks.results.WithLabelValues("compaction", resultAgreed)); n != 1 {
			t.Errorf("%v compactions agreed: one is compared once", n)
		}
	})
}

func TestPeriodicCheckFindsCorruptMember(t *testing.T) {
	for _, c := range []struct {
		size   int
		spoilt []member.ID
		want   []member.ID
	}{
		{3, ids(2), ids(2)},
		{3, ids(1), ids(1)}, // the leader itself
		{5, ids(2, 4), ids(2, 4)},
		{3, ids(2, 3), ids(0)}, // with two different values
		{2, ids(2), ids(0)},
		{4, ids(1), ids(1)},
	} {
		t.Run(fmt.Sprint(c.spoilt, " of ", c.size), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newFilledCluster(t, c.size, c.spoilt...)
				defer run(t, cluster.newManager(1, everyMinute))()
				time.Sleep(59 * time.Second)
				wantAlarms(t, cluster)
				time.Sleep(2 * time.Second)
				wantAlarms(t, cluster, c.want...)
			})
		})
	}
}

func TestFollowerRunsNoCorruptionCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3, 2)
		c.compact(3)
		defer run(t, c.newManager(3, Options{CorruptCheck: time.Second, CompactHashCheck: time.Second}))()
		time.Sleep(time.Minute)
		wantAlarms(t, c)
	})
}

func TestLaggingOrUnreachableMemberIsSkipped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 5, 4)
		c.members[1].asleep = true
		c.members[2].hang = true
		c.put("x", "not on 2")
		u := c.newManager(1, everyMinute)
		defer run(t, u)()
		time.Sleep(2*time.Minute + time.Second)
		wantAlarms(t, c, 0) // 1 and 5 agree, but are not a quorum of five.
		if n := value(t, u.checks.results.WithLabelValues("periodic", resultDisagreed)); n != 1 {
			t.Errorf("%v runs in that time", n)
		}
	})
}

func TestMemberAheadOfCommittedRevisionIsCorrupt(t *testing.T) {
	cluster := newFilledCluster(t, 2)
	cluster.compact(3)
	now := cluster.find(1).View().Keys
	own := member.Hash{Revision: 5, Compacted: 3, At: 5}
	for name, c := range map[string]struct {
		revision, compacted int64
		ahead               bool
	}{
		"the same":           {5, 3, false},
		"behind":             {4, 2, false},
		"a newer revision":   {6, 3, true},
		"a newer compaction": {5, 4, true},
	} {
		a := hashResult{member: member.Member{ID: 2}, hash: member.Hash{Revision: c.revision, Compacted: c.compacted, At: min(c.revision, 5)}}
		if reason := cluster.newManager(1, Options{}).checks.divergence(t.Context(), a, own, now); (reason != "") != c.ahead {
			t.Errorf("%s: %q", name, reason)
		}
	}
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3)
		liar := overstatedRevision{c, 3}
		defer run(t, c.newManager(1, everyMinute, func(p *Dependencies) { p.Others = liar }))()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c, 3)
	})
}

// overstatedRevision makes a member report a revision that does not exist.
type overstatedRevision struct {
	*cluster
	who member.ID
}

func (o overstatedRevision) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	h, err := o.cluster.HashKV(ctx, m, rev)
	if m.ID == o.who {
		h.Revision += 100
	}
	return h, err
}

func TestOneCheckFindsAllCorruptMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 5, 2)
		defer run(t, c.newManager(1, everyMinute, func(p *Dependencies) { p.Others = overstatedRevision{c, 3} }))()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c, 2, 3)
	})
}

func TestTransientMismatchRaisesNoAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3)
		u := c.newManager(1, everyMinute, func(p *Dependencies) { p.Others = &transientMismatch{cluster: c} })
		defer run(t, u)()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c)
	})
}

// transientMismatch returns a wrong response once.
type transientMismatch struct {
	*cluster
	done bool
}

func (o *transientMismatch) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	h, err := o.cluster.HashKV(ctx, m, rev)
	if m.ID == 2 && !o.done {
		o.done = true
		h.Hash++
	}
	return h, err
}

func TestMemberThatIsRemovedDuringACheckGetsNoAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 5, 2, 3)
		defer run(t, c.newManager(1, everyMinute, func(p *Dependencies) { p.Others = &removedWhileHashed{cluster: c} }))()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c, 2)
	})
}

// removedWhileHashed removes member 3 at the first request for a hash.
type removedWhileHashed struct {
	*cluster
	removal sync.Once
}

func (o *removedWhileHashed) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	o.removal.Do(func() { o.change(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: 3}) })
	return o.cluster.HashKV(ctx, m, rev)
}

func TestSingleMemberRunsNoCorruptionCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 1)
		u := c.newManager(1, everyMinute)
		defer run(t, u)()
		time.Sleep(10 * time.Minute)
		for _, result := range []string{resultAgreed, resultIncomplete, resultFailed, resultDisagreed} {
			if n := value(t, u.checks.results.WithLabelValues("periodic", result)); n != 0 {
				t.Errorf("%v are %s", n, result)
			}
		}
	})
}

func TestCorruptAlarmIsRaisedAgainAfterDisarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3, 2)
		defer run(t, c.newManager(1, everyMinute))()
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c, 2)
		before := len(c.log)
		time.Sleep(5 * time.Minute)
		if len(c.log) != before {
			t.Errorf("%d entries while the alarm is raised already", len(c.log)-before)
		}
		c.disarm()
		wantAlarms(t, c)
		time.Sleep(time.Minute)
		wantAlarms(t, c, 2)
	})
}

func TestLongCheckIsFollowedByLongPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3)
		c.members[2].hang = true // Each comparison takes 30 s.
		u := c.newManager(1, everyMinute)
		defer run(t, u)()
		// The first comparison starts after 1 min and takes 30 s. A pause of 10 min follows.
		time.Sleep(10 * time.Minute)
		if n := value(t, u.checks.results.WithLabelValues("periodic", resultIncomplete)); n != 1 {
			t.Errorf("%v comparisons in 10 minutes", n)
		}
		time.Sleep(3 * time.Minute)
		if n := value(t, u.checks.results.WithLabelValues("periodic", resultIncomplete)); n != 2 {
			t.Errorf("%v comparisons in 13 minutes", n)
		}
	})
}

var compactionsEveryMinute = Options{CompactHashCheck: time.Minute}

func TestCompactionHashCheckFindsCorruptMember(t *testing.T) {
	for _, c := range []struct {
		size   int
		spoilt []member.ID
		want   []member.ID
	}{
		{3, nil, nil}, {3, ids(2), ids(2)}, {3, ids(1), ids(1)}, {5, ids(2, 3), ids(2, 3)}, {2, ids(2), ids(0)}, {3, ids(1, 2), ids(0)},
	} {
		t.Run(fmt.Sprint(c.spoilt, " of ", c.size), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newFilledCluster(t, c.size, c.spoilt...)
				cluster.compact(4)
				defer run(t, cluster.newManager(1, compactionsEveryMinute))()
				time.Sleep(time.Minute + time.Second)
				wantAlarms(t, cluster, c.want...)
			})
		})
	}
}

func TestCompactionHashCheckFallsBackToCommonCompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3, 3)
		c.compact(4) // All members have this compaction.
		c.members[1].asleep = true
		c.put("e", "not on 2")
		c.compact(6)
		u := c.newManager(1, compactionsEveryMinute)
		defer run(t, u)()
		time.Sleep(time.Minute + time.Second)
		// The newest compaction has two different hashes, and neither has a quorum of the three
		// members.
		wantAlarms(t, c, 0)
	})
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3)
		c.compact(4)
		c.members[1].asleep = true
		c.put("e", "not on 2")
		c.compact(6)
		u := c.newManager(1, compactionsEveryMinute)
		stop := run(t, u)
		time.Sleep(time.Minute + time.Second)
		wantAlarms(t, c)
		stop()
		if u.checks.checked != 4 {
			t.Errorf("the newest that all agree on is %d", u.checks.checked)
		}
	})
}

func TestMemberThatHasNotCompactedYetIsNotCorrupt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.put("a", "v")
		c.compact(2)
		c.commit(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("a")}})
		c.find(2).asleep = true
		c.compact(3)
		u := c.newManager(1, compactionsEveryMinute)
		stop := run(t, u)
		time.Sleep(10 * time.Minute)
		wantAlarms(t, c)
		c.find(2).asleep = false
		c.put("b", "v")
		time.Sleep(time.Minute + time.Second) // past the next check
		wantAlarms(t, c)
		stop()
		if u.checks.checked != 3 {
			t.Errorf("the newest that all agree on is %d", u.checks.checked)
		}
	})
}

func TestAgreedCompactionIsNotCheckedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3)
		c.compact(4)
		asked := &countingPeers{cluster: c}
		defer run(t, c.newManager(1, compactionsEveryMinute, func(p *Dependencies) { p.Others = asked }))()
		time.Sleep(10 * time.Minute)
		if asked.n.Load() != 2 {
			t.Errorf("asked %d times; 2 members, once each", asked.n.Load())
		}
		c.put("f", "more")
		c.compact(6)
		time.Sleep(2 * time.Minute)
		if asked.n.Load() != 4 {
			t.Errorf("asked %d times after another", asked.n.Load())
		}
	})
}

func TestEveryMemberIsNotifiedWhenCorruptAlarmsChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFilledCluster(t, 3, 2)
		defer run(t, c.newManager(1, everyMinute))()
		told := make(chan []member.ID, 8)
		u := c.newManager(2, Options{}, func(p *Dependencies) { p.Corrupt = func(ids []member.ID) { told <- slices.Clone(ids) } })
		defer run(t, u)()
		time.Sleep(time.Minute + time.Second)
		if got := <-told; !slices.Equal(got, ids(2)) {
			t.Errorf("told %v", got)
		}
		if value(t, u.checks.corrupt) != 1 {
			t.Error("the gauge does not show it")
		}
		c.disarm()
		time.Sleep(reactionTime)
		if got := <-told; len(got) != 0 {
			t.Errorf("then %v", got)
		}
		if value(t, u.checks.corrupt) != 0 {
			t.Error("the gauge still shows it")
		}
		if len(told) != 0 {
			t.Error("told more than once")
		}
	})
}

func TestClusterWideAlarmConcernsEveryMember(t *testing.T) {
	for _, c := range []struct {
		alarmed []member.ID
		want    bool
	}{{nil, false}, {ids(2), true}, {ids(3), false}, {ids(0, 3), true}} {
		if got := concerns(c.alarmed, 2); got != c.want {
			t.Errorf("%v: %v", c.alarmed, got)
		}
	}
}

func start(c *cluster, id member.ID) error { return checkStart(context.Background(), c.find(id), c) }

func checkStart(ctx context.Context, f *fakeMember, others Others) error {
	w := &HistoryWatch{
		ID: f.id, Member: f, History: f.history, Others: others, IsCopy: func() bool { return f.copied },
		Joined: func() bool { return false }, Logger: slog.New(slog.DiscardHandler),
	}
	return w.CheckStart(ctx, false, func(string) {})
}

func TestInitialCheckComparesWithRunningMembers(t *testing.T) {
	for _, c := range []struct {
		name   string
		size   int
		spoilt []member.ID
		self   member.ID
		absent []member.ID // members that do not respond at all
		want   error
	}{
		{name: "all agree", size: 3, self: 1},
		{name: "this one is wrong", size: 3, spoilt: ids(1), self: 1, want: ErrCorrupt},
		{name: "another is wrong, and most agree with this one", size: 3, spoilt: ids(2), self: 1},
		{name: "another is wrong, and nobody can say so", size: 3, spoilt: ids(2), self: 1, absent: ids(3), want: ErrUndecided},
		{name: "one of two", size: 2, spoilt: ids(2), self: 1, want: ErrUndecided},
		{name: "nobody answers", size: 3, spoilt: ids(1), self: 1, absent: ids(2, 3)},
		{name: "alone", size: 1, self: 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newFilledCluster(t, c.size, c.spoilt...)
				for _, id := range c.absent {
					cluster.find(id).hang = true
				}
				began := time.Now()
				if err := start(cluster, c.self); !errors.Is(err, c.want) || (err == nil) != (c.want == nil) {
					t.Errorf("got %v, want %v", err, c.want)
				}
				if took := time.Since(began); took > 1100*time.Millisecond {
					t.Errorf("took %v", took)
				}
			})
		})
	}
}

func TestInitialCheckSkipsIncomparableMembers(t *testing.T) {
	c := newFilledCluster(t, 3, 1)
	c.find(2).silent = true // is running, but has no hash
	c.find(3).asleep = true
	c.put("x", "not on 3")
	if err := start(c, 1); err != nil {
		t.Errorf("one is silent, one behind: %v", err)
	}
	c = newFilledCluster(t, 3, 1)
	c.find(1).asleep = true
	c.compact(4)
	if err := start(c, 1); err != nil {
		t.Errorf("the others have compacted: %v", err)
	}
	c.compact(5)
	if err := start(c, 1); err != nil {
		t.Errorf("the others have compacted all that it has: %v", err)
	}
	c.put("x", "more")
	c.compact(6)
	if err := start(c, 1); err != nil {
		t.Errorf("the others have compacted more than it has: %v", err)
	}
}

// If no key is live, a compaction's hash differs from the result of HashKV.
func TestInitialCheckToleratesMissedCompactionOfEmptyKeyspace(t *testing.T) {
	c := newCluster(t, 3)
	c.put("a", "v")
	c.compact(2)
	c.commit(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("a")}})
	c.find(1).asleep = true
	c.compact(3)
	if err := start(c, 1); err != nil {
		t.Errorf("its data is that of the others: %v", err)
	}
}

func TestInitialCheckReturnsWhenCanceled(t *testing.T) {
	c := newFilledCluster(t, 3)
	c.find(2).hang, c.find(3).hang = true, true
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	if err := checkStart(ctx, c.find(1), c); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}

// otherHash changes the hash of member 3, as a stalled compaction or corruption would.
type otherHash struct{ *cluster }

func (o otherHash) HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error) {
	h, err := o.cluster.HashKV(ctx, m, rev)
	if m.ID == 3 {
		h.Hash++
		h.Compacted = o.find(3).View().Keys.Compacted() // not the hash that a finished compaction has stored
	}
	return h, err
}

func TestMismatchInEmptyKeyspaceIsToleratedOnlyIfMemberMayBeCompacting(t *testing.T) {
	for _, c := range []struct {
		name                          string
		etcd, key, compacted, corrupt bool
	}{
		{name: "etcd is compacting", etcd: true, compacted: true},
		{name: "kvd differs", compacted: true, corrupt: true},
		{name: "etcd differs while a key exists", etcd: true, key: true, compacted: true, corrupt: true},
		{name: "etcd differs without a compaction", etcd: true, corrupt: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newFilledCluster(t, 3)
				cluster.find(3).etcd = c.etcd
				cluster.commit(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("z")}})
				if c.key {
					cluster.put("k", "v")
				}
				self := cluster.find(1)
				if c.compacted {
					cluster.compact(self.View().Keys.Revision())
				}
				self.load() // A restart forgets the hashes of compactions.
				cluster.find(2).silent = true
				err := checkStart(t.Context(), self, otherHash{cluster})
				if errors.Is(err, ErrUndecided) != c.corrupt || (err != nil) != c.corrupt {
					t.Errorf("the start: %v", err)
				}
				u := cluster.newManager(1, everyMinute, func(p *Dependencies) { p.Others = otherHash{cluster} })
				defer run(t, u)()
				time.Sleep(time.Hour + time.Second)
				if alarms := cluster.alarms(); (len(alarms) > 0) != c.corrupt {
					t.Errorf("alarmed are %v", alarms)
				}
			})
		})
	}
}
