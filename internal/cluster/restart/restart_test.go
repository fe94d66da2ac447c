package restart

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/replica"
	"kvd/internal/replica/rolling"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// cluster is a set of coordinators that share one real state machine, which commits while a quorum
// is up. Each member is restarted when its coordinator requests it.
type cluster struct {
	t     *testing.T
	nodes []*node // in order of ID, starting at 1

	mu      sync.Mutex
	machine *state.Machine
	index   uint64
	random  *rand.Rand
	cut     map[[2]member.ID]bool // links that are down
	maxDown int                   // the most members that were down at once
	split   bool                  // a recovered host reports the members as removed
	noLock  bool                  // every grant succeeds and has no effect
}

// node is one member. cluster.mu guards its fields.
type node struct {
	c           *cluster
	id          member.ID
	coordinator *Coordinator // nil while it is down
	since       time.Time
	stop        context.CancelFunc
	restarts    int
	broken      bool          // it does not come back
	etcd        bool          // it has no coordinator
	restartErr  error         // the result of asking systemd
	checkErr    error         // the result of the check
	walHung     time.Duration // for how long its WAL has been hanging
}

func withCluster(t *testing.T, voters int, test func(t *testing.T, c *cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		disk := memstore.New()
		reader := testkit.Value(disk.Read())(t)
		defer reader.Close()
		c := &cluster{t: t, cut: map[[2]member.ID]bool{}, random: rand.New(rand.NewPCG(testkit.FirstSeed(), 0))}
		c.machine = testkit.Value(state.Load(reader, disk.Read, state.Options{}))(t)
		for range voters {
			c.add(raftpb.ConfChangeAddNode)
		}
		t.Cleanup(func() { time.Sleep(time.Second) }) // for requests that are under way
		time.Sleep(minUptime)
		test(t, c)
	})
}

func (c *cluster) add(change raftpb.ConfChangeType) *node {
	c.mu.Lock()
	n := &node{c: c, id: member.ID(len(c.nodes) + 1)}
	name := fmt.Sprint("n", len(c.nodes)+1)
	m := member.Member{ID: n.id, Name: name, PeerURLs: []string{"http://" + name}, Learner: change == raftpb.ConfChangeAddLearnerNode}
	c.index++
	testkit.Must(c.t, c.machine.Apply(state.Entry{Index: c.index, Term: 1, Change: member.Change{Type: change, ID: n.id, Member: m}.Entry(0)}).Err)
	c.nodes = append(c.nodes, n)
	c.mu.Unlock()
	n.start()
	return n
}

// with runs f under the cluster's lock.
func (c *cluster) with(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *cluster) downLocked() (n int) {
	for _, node := range c.nodes {
		if node.coordinator == nil {
			n++
		}
	}
	return n
}

func (c *cluster) quorumLocked() bool { return c.downLocked() <= (len(c.nodes)-1)/2 }

func (c *cluster) commit(r *state.Request) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.quorumLocked() {
		return errors.New("no quorum")
	}
	if c.noLock && r.GetLeaseGrant() != nil {
		return nil
	}
	c.index++
	return c.machine.Apply(state.Entry{Index: c.index, Term: 1, Request: r, NeedReply: true}).Err
}

// delay simulates network latency, and lets concurrent attempts interleave.
func (c *cluster) delay() {
	var d time.Duration
	c.with(func() { d = time.Duration(c.random.IntN(50)) * time.Millisecond })
	time.Sleep(d)
}

func (c *cluster) scheduleAll() {
	for _, n := range c.nodes {
		if coordinator := n.current(); coordinator != nil {
			testkit.Must(c.t, coordinator.Schedule())
		}
	}
}

// expect waits a few minutes, and then checks the number of restarts and the most members that were
// down at once.
func (c *cluster) expect(restarts, maxDown int) {
	c.t.Helper()
	time.Sleep(3 * time.Minute)
	c.mu.Lock()
	defer c.mu.Unlock()
	total := 0
	for _, n := range c.nodes {
		total += n.restarts
	}
	if total != restarts || c.maxDown != maxDown {
		c.t.Fatalf("%d restarts with %d members down at once; want %d with %d", total, c.maxDown, restarts, maxDown)
	}
}

func (c *cluster) locked() bool {
	_, held := c.nodes[0].View().Leases.Lease(survey.RestartLockLease)
	return held
}

func (c *cluster) expireLock() {
	testkit.Must(c.t, c.commit(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(survey.RestartLockLease)}}))
}

func (n *node) start() {
	ctx, cancel := context.WithCancel(n.c.t.Context())
	due := make(chan struct{})
	coordinator := New(Dependencies{
		Surveyor: &survey.Surveyor{Self: n.id, Replica: n, Peers: n}, Propose: n.Propose, RequestRestart: n.RequestRestart,
		Serving: func() bool { return true }, Supervised: true, Logger: slog.New(slog.DiscardHandler),
		IsDisputed: func() (disputed bool) {
			n.c.with(func() { disputed = n.c.split })
			return disputed
		},
		Renew: func(context.Context, lease.ID) error { return nil },
		Restart: func(context.Context) (err error) {
			n.c.with(func() { err = n.restartErr })
			if err == nil {
				close(due)
			}
			return err
		},
		Check: func(context.Context) (err error) {
			n.c.with(func() { err = n.checkErr })
			return err
		},
	})
	n.c.with(func() { n.coordinator, n.since, n.stop = coordinator, time.Now(), cancel })
	go coordinator.Run(ctx)
	go func() {
		select {
		case <-ctx.Done():
			return
		case <-due:
		}
		clock.Sleep(ctx, time.Second) // the member still responds while it stops
		n.powerOff()
		var broken bool
		n.c.with(func() { n.restarts, broken = n.restarts+1, n.broken })
		if !broken && clock.Sleep(n.c.t.Context(), 10*time.Second) == nil {
			n.start()
		}
	}()
}

func (n *node) powerOff() {
	n.c.with(func() {
		n.stop()
		n.coordinator = nil
		n.c.maxDown = max(n.c.maxDown, n.c.downLocked())
	})
}

func (n *node) current() (coordinator *Coordinator) {
	n.c.with(func() { coordinator = n.coordinator })
	return coordinator
}

func (n *node) View() (v *state.View) {
	n.c.with(func() { v = n.c.machine.View() })
	return v
}

func (n *node) Status() (s replica.Status) {
	n.c.with(func() {
		if n.c.quorumLocked() {
			s.Leader = 1
		}
		s.Condition.WAL.Hung = n.walHung
	})
	return s
}

func (n *node) Propose(_ context.Context, r *state.Request, _ []byte) (any, error) {
	return nil, n.c.commit(r)
}

func (n *node) Barrier(context.Context) error {
	if s := n.Status(); s.Leader == 0 || s.Condition.WAL.Hung >= 10*time.Second { // by then it has entries to apply
		return errors.New("no leader")
	}
	return nil
}

func (n *node) ActiveSince(id member.ID) (since time.Time) {
	n.c.with(func() {
		if int(id) > len(n.c.nodes) {
			return
		}
		if other := n.c.nodes[id-1]; other.coordinator != nil && !n.c.cut[[2]member.ID{min(id, n.id), max(id, n.id)}] {
			since = other.since
		}
	})
	return since
}

func (n *node) State(ctx context.Context, m member.Member) (rolling.Member, error) {
	n.c.delay()
	defer n.c.delay()
	var other node
	n.c.with(func() { other = *n.c.nodes[m.ID-1] })
	switch {
	case other.coordinator == nil:
		return rolling.Member{}, errors.New("connection refused")
	case other.etcd:
		return rolling.Member{}, nil
	}
	return other.coordinator.State(ctx), nil
}

func (n *node) RequestRestart(_ context.Context, m member.Member, r rolling.Request) error {
	return n.c.nodes[m.ID-1].current().Handle(r)
}

func (n *node) expectStatus(want string) {
	n.c.t.Helper()
	testkit.Contains(n.c.t, n.current().StatusLine(), want)
}

func TestMembersThatAreAskedAtOnceRestartOneAtATime(t *testing.T) {
	for _, voters := range []int{3, 4, 5} {
		withCluster(t, voters, func(t *testing.T, c *cluster) {
			c.scheduleAll()
			c.expect(voters, 1)
			if c.locked() {
				t.Error("the last member has not released the lock")
			}
		})
	}
}

func TestQuorumIsKeptWithoutWorkingLock(t *testing.T) {
	for seed := range uint64(50) {
		withCluster(t, 3, func(t *testing.T, c *cluster) {
			c.with(func() { c.noLock, c.random = true, rand.New(rand.NewPCG(seed, 1)) })
			c.scheduleAll()
			c.expect(3, 1)
		})
	}
}

func TestNoMemberRestartsWhileOneOfThreeIsDown(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.nodes[2].powerOff()
		c.scheduleAll()
		c.expect(0, 1)
		c.nodes[0].expectStatus("restart pending: waiting for quorum without this member: n3 does not respond")
		c.nodes[2].start()
		c.expect(2, 1)
	})
}

func TestMemberLearnsTheRoleOfAnAbsentMemberFromTheOthers(t *testing.T) {
	const unknown, tieBreaker, ordinary = -1, 0, 7
	for name, test := range map[string]struct {
		known     [3]int // the priority that the observer and two other members remember
		autopilot bool
		want      int
	}{
		"the observer is new":          {[3]int{unknown, ordinary, unknown}, true, ordinary},
		"the observer missed a change": {[3]int{ordinary, ordinary, tieBreaker}, true, tieBreaker},
		"the first witness missed it":  {[3]int{unknown, ordinary, tieBreaker}, true, tieBreaker},
		"the second witness missed it": {[3]int{unknown, tieBreaker, ordinary}, true, tieBreaker},
		"both witnesses missed it":     {[3]int{tieBreaker, ordinary, ordinary}, true, tieBreaker},
		"no witness runs autopilot":    {[3]int{unknown, ordinary, ordinary}, false, unknown},
		"only such a witness saw it":   {[3]int{ordinary, tieBreaker, ordinary}, false, tieBreaker},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 4, func(t *testing.T, c *cluster) {
				absent := c.nodes[3].current().Surveyor.Self
				c.nodes[3].powerOff()
				for i, priority := range test.known {
					c.nodes[i].current().Role = func() *rolling.Role { return &rolling.Role{Autopilot: test.autopilot} }
					if priority != unknown {
						c.nodes[i].current().Surveyor.AssumeRole(absent, &rolling.Role{Priority: uint(priority)})
					}
				}
				surveyor := c.nodes[0].current().Surveyor
				for _, s := range []survey.Cluster{surveyor.Ask(t.Context(), surveyor.View()), surveyor.View()} {
					m, _ := s.Members.Find(absent)
					if m.RoleKnown != (test.want != unknown) || m.RoleKnown && int(m.Priority()) != test.want {
						t.Errorf("got %+v with the role %+v", m, m.Role)
					}
				}
			})
		})
	}
}

func TestNoMemberRestartsWhileTheDiskOfOneOfThreeHangs(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.with(func() { c.nodes[2].walHung = 3 * time.Second })
		testkit.Must(t, c.nodes[0].current().Schedule())
		c.expect(0, 0)
		c.nodes[0].expectStatus("waiting for quorum without this member: n3 cannot write (wal-hung)")
		c.with(func() { c.nodes[2].walHung = 0 })
		c.expect(1, 1)
	})
}

func TestMemberWhoseWALHasHungForLongMayStop(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		for _, hung := range []time.Duration{quorumLost - time.Second, quorumLost} {
			c.with(func() { c.nodes[2].walHung = hung })
			if p := c.nodes[2].current().MayStop(t.Context(), false); p.Granted != (hung == quorumLost) {
				t.Errorf("after %s: %+v", hung, p)
			}
		}
	})
}

func TestFiveMembersRestartWhileOneIsDown(t *testing.T) {
	withCluster(t, 5, func(t *testing.T, c *cluster) {
		c.nodes[4].powerOff()
		c.scheduleAll()
		c.expect(4, 2)
	})
}

func TestReleaseThatDoesNotStartNeverCostsQuorum(t *testing.T) {
	for voters, lost := range map[int]int{3: 1, 5: 2} {
		withCluster(t, voters, func(t *testing.T, c *cluster) {
			for _, n := range c.nodes {
				c.with(func() { n.broken = true })
			}
			c.scheduleAll()
			c.expect(1, 1)
			for c.locked() {
				c.expireLock()
				c.expect(lost, lost)
			}
		})
	}
}

func TestNoMemberRestartsWhileQuorumIsLost(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.nodes[2].powerOff()
		c.scheduleAll()
		c.expect(0, 1)
		c.nodes[1].powerOff()
		c.expect(0, 2)
		c.scheduleAll()
		c.expect(0, 2)
		c.nodes[0].expectStatus("waiting for a leader")
		c.nodes[1].start()
		c.nodes[2].start()
		c.expect(1, 2)
	})
}

func TestRestartThatSystemdRejectsDoesNotBlockTheOthers(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.with(func() { c.nodes[0].restartErr = errors.New("refused") })
		c.scheduleAll()
		c.expect(2, 1)
		c.with(func() { c.nodes[0].restartErr = nil })
		c.expect(3, 1)
	})
}

func TestMemberThatConnectsTheOthersDoesNotRestart(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.with(func() { c.cut[[2]member.ID{2, 3}] = true })
		testkit.Must(t, c.nodes[0].current().Schedule())
		c.expect(0, 0)
		c.nodes[0].expectStatus("the other voters are not connected to each other")
	})
}

func TestMemberThatHasJustStartedDoesNotCount(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.nodes[1].powerOff()
		c.nodes[1].start()
		testkit.Contains(t, c.nodes[0].current().MayStop(t.Context(), false).Wait.Detail, "n2 has just connected")
	})
}

func TestMembersWithoutACoordinatorCountTowardQuorum(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.with(func() { c.nodes[1].etcd, c.nodes[2].etcd = true, true })
		testkit.Must(t, c.nodes[0].current().Schedule())
		c.expect(1, 1)
	})
}

func TestAlarmPostponesARestart(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		testkit.Must(t, c.commit(&state.Request{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 2, Alarm: pb.AlarmType_NOSPACE}}))
		c.scheduleAll()
		c.expect(0, 0)
		c.nodes[0].expectStatus("the alarm NOSPACE")
	})
}

func TestFailedCheckPostponesOnlyThatMembersRestart(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		first := c.nodes[0]
		c.with(func() { first.checkErr = errors.New("secret: unknown option") })
		c.scheduleAll()
		c.expect(2, 1)
		if wait := first.current().State(t.Context()).Wait; wait.Reason != rolling.ForCheck || strings.Contains(wait.Detail, "secret") || !strings.Contains(wait.Output, "secret") {
			t.Errorf("it waits for %+v", wait)
		}
		if first.current().MayStop(t.Context(), false).Granted || !first.current().MayStop(t.Context(), true).Granted {
			t.Error("may-stop does not depend on the check")
		}
		first.current().Release(t.Context())
		c.with(func() { first.checkErr = nil })
		c.expect(3, 1)
	})
}

func TestMemberDoesNotWaitForQuorumWhenWaitingCannotHelp(t *testing.T) {
	for note, c := range map[string]struct {
		voters int
		member func(*cluster) *node
	}{
		"only voter": {1, func(c *cluster) *node { return c.nodes[0] }},
		"two voters": {2, func(c *cluster) *node { return c.nodes[0] }},
		"a learner":  {3, func(c *cluster) *node { return c.add(raftpb.ConfChangeAddLearnerNode) }},
		"no leader": {3, func(c *cluster) *node {
			c.nodes[1].powerOff()
			c.nodes[2].powerOff()
			time.Sleep(quorumLost - time.Second)
			if c.nodes[0].current().MayStop(c.t.Context(), false).Granted {
				c.t.Error("an election is taken for a lost quorum")
			}
			time.Sleep(time.Second)
			return c.nodes[0]
		}},
	} {
		withCluster(t, c.voters, func(t *testing.T, all *cluster) {
			needsLock := note == "two voters" || note == "a learner"
			if p := c.member(all).current().MayStop(t.Context(), false); !p.Granted || !strings.Contains(p.Note, note) || all.locked() != needsLock {
				t.Errorf("%s: %+v", note, p)
			}
		})
	}
}

func TestOnlyOneOfTwoVotersMayStop(t *testing.T) {
	withCluster(t, 2, func(t *testing.T, c *cluster) {
		if p := c.nodes[0].current().MayStop(t.Context(), false); !p.Granted {
			t.Fatalf("%+v", p)
		}
		testkit.Contains(t, c.nodes[1].current().MayStop(t.Context(), false).Wait.Detail, "the restart lock, which n1 holds")
	})
}

func TestTwoVotersWaitForJoiningLearnerOrAlarmOnlyAfterARemoval(t *testing.T) {
	learner := member.Member{ID: 3, PeerURLs: []string{"http://n3"}, Learner: true}
	for want, entry := range map[string]state.Entry{
		"the learner at http://n3 to join": {Change: member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: 3, Member: learner}.Entry(0)},
		"the alarm NOSPACE":                {Request: &state.Request{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}}},
	} {
		withCluster(t, 2, func(t *testing.T, c *cluster) {
			apply := func(entry state.Entry) {
				c.with(func() {
					c.index++
					entry.Index, entry.Term = c.index, 1
					testkit.Must(t, c.machine.Apply(entry).Err)
				})
			}
			apply(entry)
			if p := c.nodes[0].current().MayStop(t.Context(), false); !p.Granted {
				t.Errorf("a cluster that was built with two voters waits for %s", p.Wait.Detail)
			}
			c.nodes[0].current().Release(t.Context())
			former := member.Member{ID: 4, PeerURLs: []string{"http://n4"}}
			apply(state.Entry{Change: member.Change{Type: raftpb.ConfChangeAddNode, ID: 4, Member: former}.Entry(0)})
			apply(state.Entry{Change: member.Change{Type: raftpb.ConfChangeRemoveNode, ID: 4}.Entry(0)})
			testkit.Contains(t, c.nodes[0].current().MayStop(t.Context(), false).Wait.Detail, want)
			if entry.Request == nil {
				c.nodes[0].expectDenial(health.RestartBlocked)
			}
		})
	}
}

// expectDenial checks that MayStop and a symptom of the given kind name the same obstacle.
func (n *node) expectDenial(kind health.Code) {
	t := n.c.t
	t.Helper()
	found := n.current().Problems()
	p := n.current().MayStop(t.Context(), true)
	if p.Granted || !found.Has(kind) {
		t.Fatalf("the symptoms are %v, and the permission is %+v", found, p)
	}
	testkit.Contains(t, found[0].Text, p.Wait.Detail)
}

// remove applies the removal of a member, which leaves no vacancy record.
func (c *cluster) remove(n *node) {
	c.with(func() {
		c.index++
		change := member.Change{Type: raftpb.ConfChangeRemoveNode, ID: n.id}
		testkit.Must(c.t, c.machine.Apply(state.Entry{Index: c.index, Term: 1, Change: change.Entry(0)}).Err)
	})
	time.Sleep(minUptime)
}

func TestTwoVotersThatAreLeftOfThreeRestartInTurn(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.remove(c.nodes[2])
		first := c.nodes[0].current()
		if found := first.Problems(); found != nil {
			t.Error(found)
		}
		testkit.Contains(t, first.MayStop(t.Context(), true).Note, "two voters needs both")
		first.Release(t.Context())
		testkit.Must(t, errors.Join(first.Schedule(), c.nodes[1].current().Schedule()))
		c.expect(2, 1)
	})
}

func TestPairThatWasBuiltFromOneVoterMayStopDespiteRemovals(t *testing.T) {
	for _, voters := range []int{2, 3} {
		withCluster(t, voters, func(t *testing.T, c *cluster) {
			for _, n := range c.nodes[1:] {
				c.remove(n)
			}
			c.add(raftpb.ConfChangeAddNode)
			if p := c.nodes[0].current().MayStop(t.Context(), false); !p.Granted {
				t.Errorf("after %d voters: %+v", voters, p)
			}
		})
	}
}

func TestLeaderlessMemberWaitsForTheHolderOfTheLock(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.nodes[2].current().MayStop(t.Context(), false)
		c.nodes[2].powerOff()
		c.nodes[1].powerOff()
		for _, pause := range []time.Duration{2 * quorumLost, lockTTL} {
			time.Sleep(pause)
			if p := c.nodes[0].current().MayStop(t.Context(), false); p.Granted != (pause == lockTTL) {
				t.Errorf("after %s more: %+v", pause, p)
			}
		}
	})
}

func TestNoMemberRestartsDuringASplitBrain(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.with(func() { c.split = true })
		c.scheduleAll()
		c.expect(0, 0)
		c.nodes[0].expectStatus("the split brain")
		c.nodes[0].expectDenial(health.RestartBlocked)
		c.with(func() { c.split = false })
		c.expect(3, 1)
	})
}

func TestNoVoterStopsUntilAVacancyIsFilled(t *testing.T) {
	withCluster(t, 2, func(t *testing.T, c *cluster) {
		record := survey.NewRecord(survey.MembersOf(c.nodes[0].View().Members.Members()), survey.Member{}, false, false)
		testkit.Must(t, c.commit(state.NewGrant(int64(survey.VacancyLease), int64(record))))
		testkit.Contains(t, c.nodes[0].current().MayStop(t.Context(), false).Wait.Detail, "a rejoining host to take the place of a removed voter")
		c.nodes[0].expectDenial(health.VoterMissing)
		c.scheduleAll()
		c.expect(0, 0)
		c.add(raftpb.ConfChangeAddNode)
		c.expect(2, 1)
	})
}

func TestPromotedLearnersPermissionToStopBlocksOtherVoters(t *testing.T) {
	withCluster(t, 2, func(t *testing.T, c *cluster) {
		learner := c.add(raftpb.ConfChangeAddLearnerNode)
		if p := learner.current().MayStop(t.Context(), false); !p.Granted {
			t.Fatalf("%+v", p)
		}
		c.with(func() {
			c.index++
			testkit.Must(t, c.machine.Apply(state.Entry{Index: c.index, Term: 1, Change: member.Change{ID: learner.id, Promote: true}.Entry(0)}).Err)
		})
		time.Sleep(minUptime)
		if p := c.nodes[0].current().MayStop(t.Context(), false); p.Granted {
			t.Errorf("two of three voters may stop: %+v", p)
		}
	})
}

func TestOnlyOneMemberMayStop(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		first, second := c.nodes[0].current(), c.nodes[1].current()
		for range 2 { // the command may be repeated
			if p := first.MayStop(t.Context(), false); !p.Granted {
				t.Fatalf("%+v", p)
			}
		}
		testkit.Contains(t, second.MayStop(t.Context(), false).Wait.Detail, "the restart lock, which n1 holds")
		c.expireLock()
		testkit.Contains(t, second.MayStop(t.Context(), false).Wait.Detail, "n1 is about to stop")
		first.Release(t.Context())
		if p := second.MayStop(t.Context(), false); !p.Granted {
			t.Fatalf("%+v", p)
		}
		time.Sleep(lockTTL + time.Second)
		if c.locked() {
			t.Error("a permission that was not used keeps the lock")
		}
	})
}

func TestPendingRestartDoesNotUsePermissionToStop(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		c.nodes[0].current().MayStop(t.Context(), false)
		c.scheduleAll()
		c.expect(0, 0)
	})
}

func TestRequestAppliesToOneProcess(t *testing.T) {
	withCluster(t, 3, func(t *testing.T, c *cluster) {
		via := c.nodes[0].current()
		request := rolling.Request{Process: via.Members(t.Context())[1].Process}
		testkit.Must(t, via.Request(t.Context(), 2, request))
		testkit.Must(t, via.Request(t.Context(), 2, rolling.Request{Process: request.Process, Cancel: true}))
		c.expect(0, 0)
		for range 2 {
			testkit.Must(t, via.Request(t.Context(), 2, request))
			c.expect(1, 1)
		}
	})
}

func TestLockTTLIdentifiesOnlyAListedMember(t *testing.T) {
	const first = int64(lockTTL / time.Second)
	for ttl, want := range map[int64]member.ID{first - 1: 0, first: 1, first + 2: 3, first + 3: 0, ExternalLockTTL(0): 0} {
		withCluster(t, 3, func(t *testing.T, c *cluster) {
			coordinator := c.nodes[0].current()
			for _, n := range c.nodes { // The holder would release the lock.
				c.with(n.stop)
			}
			synctest.Wait()
			testkit.Must(t, c.commit(state.NewGrant(int64(survey.RestartLockLease), ttl)))
			if holder, held := coordinator.lockHolder(); !held || holder.ID != want {
				t.Errorf("TTL %d: held is %t, by member %s; want member %s", ttl, held, holder.ID, want)
			}
		})
	}
}
