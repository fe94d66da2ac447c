package compat

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func putOf(key string) *pb.RequestOp {
	return oracle.Op(&pb.PutRequest{Key: []byte(key), Value: []byte("v")})
}

func rangeOf(key string) *pb.RequestOp {
	return oracle.Op(&pb.RangeRequest{Key: []byte(key)})
}

func deleteOf(key string) *pb.RequestOp {
	return oracle.Op(&pb.DeleteRangeRequest{Key: []byte(key)})
}

func txn(then, otherwise []*pb.RequestOp) op {
	return kv("Txn", &pb.TxnRequest{Success: then, Failure: otherwise})
}

func setAlarm(action pb.AlarmRequest_AlarmAction, kind pb.AlarmType, member uint64) op {
	return maintenance("Alarm", &pb.AlarmRequest{Action: action, Alarm: kind, MemberID: member})
}

// Whatever alarms are raised, both servers refuse the same requests, with the
// same words and in the same order of what is looked at.
func TestAlarmsRejectTheSameRequestsAsEtcd(t *testing.T) {
	t.Parallel()
	s := sessionOf(t)
	ops := func(round int) []op {
		key := fmt.Sprintf("k%d", round)
		id := int64(100 + round)
		return []op{
			setAlarm(pb.AlarmRequest_GET, pb.AlarmType_NONE, 0),
			setAlarm(pb.AlarmRequest_GET, pb.AlarmType_NOSPACE, 0),
			setAlarm(pb.AlarmRequest_GET, pb.AlarmType_CORRUPT, 0),
			put(key, "v"),
			put("", "refused for its key, or for the alarm"),
			kv("Put", &pb.PutRequest{Key: []byte(key), Lease: 4711}),
			txn([]*pb.RequestOp{putOf(key)}, nil),
			txn(nil, []*pb.RequestOp{putOf(key)}),
			txn([]*pb.RequestOp{deleteOf(key)}, nil),
			txn([]*pb.RequestOp{rangeOf(key)}, nil),
			txn([]*pb.RequestOp{rangeOf(key), deleteOf("other")}, nil),
			txn([]*pb.RequestOp{oracle.Op(&pb.TxnRequest{Failure: []*pb.RequestOp{putOf(key)}})}, nil),
			txn([]*pb.RequestOp{oracle.Op(&pb.TxnRequest{Failure: []*pb.RequestOp{deleteOf(key)}})}, nil),
			txn(nil, nil),
			lease("LeaseGrant", &pb.LeaseGrantRequest{ID: id, TTL: 1000}),
			lease("LeaseGrant", &pb.LeaseGrantRequest{ID: id, TTL: 1 << 60}),
			{method: methodKeepAlive, req: &pb.LeaseKeepAliveRequest{ID: 1}},
			{method: methodKeepAlive, req: &pb.LeaseKeepAliveRequest{ID: id}},
			lease("LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: 2, Keys: true}),
			lease("LeaseLeases", &pb.LeaseLeasesRequest{}),
			lease("LeaseRevoke", &pb.LeaseRevokeRequest{ID: int64(10 + round)}),
			kv("Range", everything()),
			kv("DeleteRange", &pb.DeleteRangeRequest{Key: fmt.Appendf(nil, "seed%d", round), PrevKv: true}),
			kv("Compact", &pb.CompactionRequest{Revision: int64(3 + round)}),
			maintenance("Status", &pb.StatusRequest{}),
			maintenance("Defragment", &pb.DefragmentRequest{}),
			maintenance("HashKV", &pb.HashKVRequest{}),
			cluster("MemberList", &pb.MemberListRequest{Linearizable: true}),
		}
	}
	for i := range 8 {
		s.play(put(fmt.Sprintf("seed%d", i), "v"), lease("LeaseGrant", &pb.LeaseGrantRequest{ID: int64(10 + i), TTL: 1000}))
	}
	s.play(lease("LeaseGrant", &pb.LeaseGrantRequest{ID: 1, TTL: 1000}), lease("LeaseGrant", &pb.LeaseGrantRequest{ID: 2, TTL: 1000}))
	const on, off = pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE
	for round, change := range []op{
		setAlarm(on, pb.AlarmType_NOSPACE, 77),
		setAlarm(on, pb.AlarmType_NOSPACE, 0),
		setAlarm(off, pb.AlarmType_NOSPACE, 77),
		setAlarm(on, pb.AlarmType_CORRUPT, 77),
		setAlarm(off, pb.AlarmType_NOSPACE, 0),
		setAlarm(off, pb.AlarmType_CORRUPT, 78), // the ID of no member
		setAlarm(off, pb.AlarmType_CORRUPT, 77),
	} {
		s.play(change)
		s.play(ops(round)...)
	}
}

// A restart while a CORRUPT alarm stands changes no answer, nor does a proxy
// before the member.
func TestCorruptAlarmSurvivesARestart(t *testing.T) {
	t.Parallel()
	underTest := oracle.UnderTest(t)
	through := underTest
	through.ProxyPath = oracle.Kvd(t).Path
	for name, bin := range map[string]oracle.Binary{"direct": underTest, "through a proxy": through} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSession(t, oracle.Etcd(t), bin, nil)
			s.play(put("k", "v"), setAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT, 0))
			s.play(op{method: methodRestart, kill: true}, put("k", "refused"), kv("Range", everything()),
				setAlarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT, 0), put("k", "taken"), kv("Range", everything()))
		})
	}
}

// fill puts values of 100 KiB until there is no space.
func fill(t testing.TB, c *clientv3.Client) (revision int64) {
	t.Helper()
	return fillBy(t, c, 100<<10)
}

func fillBy(t testing.TB, c *clientv3.Client, size int) (revision int64) {
	t.Helper()
	value := strings.Repeat("x", size)
	for range 500 {
		r, err := c.Put(t.Context(), "fill", value)
		if err != nil {
			if !strings.Contains(err.Error(), "database space exceeded") {
				t.Fatal(err)
			}
			return revision
		}
		revision = r.Header.Revision
	}
	t.Fatal("there is no end of its space")
	return 0
}

// Compacted space is reused without a defragmentation. The alarm is disarmed automatically, through the Raft
// log and so on all members.
func TestAFullClusterServesAgainWhenThereIsSpace(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t)}, oracle.ClusterOptions{Args: []string{"--quota-backend-bytes=4000000"}})
	client := c.Client(t, 0)
	last := fill(t, client)
	if alarms, err := client.AlarmList(t.Context()); err != nil || len(alarms.Alarms) == 0 {
		t.Fatalf("alarms are %v, %v", alarms, err)
	}
	for i, m := range c.Members { // the others refuse, too
		if _, err := c.Client(t, i).Put(t.Context(), "a", "b"); err == nil {
			t.Errorf("%s takes a put", m.Name)
		}
	}
	testkit.Value(client.Compact(t.Context(), last))(t)
	testkit.Eventually(t, "the alarms go", func() bool {
		alarms, err := client.AlarmList(t.Context())
		return err == nil && len(alarms.Alarms) == 0
	})
	for i, m := range c.Members { // the member that rejected the write may be behind
		other := c.Client(t, i)
		testkit.Eventually(t, m.Name+" takes puts", func() bool {
			_, err := other.Put(t.Context(), "a", "b")
			return err == nil
		})
	}
	sum := 0.0
	for _, m := range c.Members {
		sum += m.Metric(t, "kvd_nospace_disarmed_total")
	}
	if sum < 1 {
		t.Errorf("%v alarms were lowered by members", sum)
	}
	if s := c.Members[0].Metric(t, "etcd_mvcc_db_total_size_in_bytes"); s < 3e6 {
		t.Errorf("the file has %v bytes: it was defragmented", s)
	}
}

func alarmed(t *testing.T, c *clientv3.Client) bool {
	alarms, err := c.AlarmList(t.Context())
	return err != nil || len(alarms.Alarms) > 0
}

// With auto-compaction, a member recovers from a full database without a manual compaction, defragmentation
// or alarm disarm.
func TestFullMemberRecoversWithAutoCompaction(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: []string{
		"--quota-backend-bytes=4000000", "--auto-compaction-mode=periodic", "--auto-compaction-retention=5s",
	}})
	c := m.Client()
	fillBy(t, c, 1<<20) // four of them: a compaction must not come between
	testkit.Eventually(t, "it takes puts again", func() bool {
		_, err := c.Put(t.Context(), "again", "v")
		return err == nil
	})
	if alarmed(t, c) {
		t.Error("the alarm is still raised")
	}
}

// With auto-disarm-nospace = false, an operator must disarm the alarm, as with etcd, although another member
// with as much space has disarmed its own automatically.
func TestAnAlarmStaysWhereAutomaticDisarmingIsOff(t *testing.T) {
	t.Parallel()
	const quota = "--quota-backend-bytes=4000000"
	full := func(args ...string) *clientv3.Client {
		c := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: append(args, quota)}).Client()
		testkit.Value(c.Compact(t.Context(), fill(t, c), clientv3.WithCompactPhysical()))(t)
		return c
	}
	kept := full("--auto-disarm-nospace=false")
	other := full()
	testkit.Eventually(t, "the other's alarm goes", func() bool { return !alarmed(t, other) })
	if !alarmed(t, kept) {
		t.Fatal("the alarm was disarmed automatically")
	}
	if _, err := kept.Put(t.Context(), "again", "v"); err == nil || !strings.Contains(err.Error(), "database space exceeded") {
		t.Errorf("a put while the alarm is raised: %v", err)
	}
	testkit.Value(kept.AlarmDisarm(t.Context(), &clientv3.AlarmMember{}))(t)
	if _, err := kept.Put(t.Context(), "again", "v"); err != nil {
		t.Errorf("a put after the alarm was lowered: %v", err)
	}
	if alarmed(t, kept) {
		t.Error("the alarm is raised again")
	}
}

// An alarm survives a restart, and is disarmed automatically if the restart has raised the quota.
func TestRaisingTheQuotaClearsTheAlarm(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: []string{"--quota-backend-bytes=4000000"}})
	fill(t, m.Client())
	m.Stop()
	m.Restart()
	if !alarmed(t, m.Client()) {
		t.Error("a restart with the same quota has cleared the alarm")
	}
	m.Stop()
	m.Args = []string{"--quota-backend-bytes=40000000"}
	m.Restart()
	c := m.Client()
	testkit.Eventually(t, "the alarm goes", func() bool { return !alarmed(t, c) })
	if _, err := c.Put(t.Context(), "again", "v"); err != nil {
		t.Error(err)
	}
}

// The test holds the defragmentation lock until every member has finished its compaction, so the sizes do not
// depend on when a member checks. That the leader goes last does depend on it, so package maintenance tests
// the order in virtual time.
func TestAutoDefragmentationRunsOneMemberAtATime(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t)}, oracle.ClusterOptions{Args: []string{
		"--auto-defrag-interval=100ms", "--auto-defrag-free-percent=60", "--auto-defrag-free-bytes=4MiB",
		"--election-timeout=10000", "--log-format=json",
	}})
	client := c.Client(t, 0)
	const defragLease = 0x6b76642d74696479 // Members of all versions share this lock.
	lock := &pb.LeaseGrantRequest{ID: defragLease, TTL: 3600}
	testkit.Value(pb.NewLeaseClient(c.Dial(0)).LeaseGrant(t.Context(), lock))(t)
	var last int64
	for range 100 {
		r := testkit.Value(client.Put(t.Context(), "fill", strings.Repeat("x", 100<<10)))(t)
		last = r.Header.Revision
	}
	awaitAll := func(series string, holds func(float64) bool) {
		t.Helper()
		for _, m := range c.Members {
			testkit.Eventually(t, series+" of "+m.Name, func() bool { return holds(m.Metric(t, series)) })
		}
	}
	awaitAll("etcd_mvcc_db_total_size_in_use_in_bytes", func(size float64) bool { return size > 10e6 })
	testkit.Value(client.Compact(t.Context(), last))(t)
	awaitAll("etcd_mvcc_db_total_size_in_use_in_bytes", func(size float64) bool { return size < 1e6 })

	released := time.Now().Truncate(time.Microsecond) // the precision of the logs
	testkit.Value(client.Revoke(t.Context(), clientv3.LeaseID(lock.ID)))(t)
	awaitAll(`kvd_auto_defragmentations_total{result="done"}`, func(n float64) bool { return n == 1 })
	awaitAll("etcd_mvcc_db_total_size_in_bytes", func(size float64) bool { return size < 4e6 })
	// The test and each member have acquired the lock, and released it.
	awaitAll("etcd_debugging_lease_revoked_total", func(n float64) bool { return int(n) >= 1+len(c.Members) })

	began := func(m *oracle.Member) time.Time { return loggedAt(t, m, "starting automatic defragmentation") }
	for _, m := range slices.SortedFunc(slices.Values(c.Members), func(a, b *oracle.Member) int { return began(a).Compare(began(b)) }) {
		if began(m).Before(released) {
			t.Errorf("%s began at %s, although the lock was held until %s", m.Name, began(m), released)
		}
		released = loggedAt(t, m, "defragmented")
	}
	if leases := testkit.Value(client.Leases(t.Context()))(t).Leases; len(leases) > 0 {
		t.Errorf("leases remain: %v", leases)
	}
	if r := testkit.Value(client.Get(t.Context(), "fill"))(t); r.Count != 1 || r.Header.Revision != last {
		t.Errorf("got %d keys at revision %d, want 1 at %d", r.Count, r.Header.Revision, last)
	}
}

// loggedAt waits for the first line of a member's JSON log whose message has the prefix, and returns its time.
func loggedAt(t *testing.T, m *oracle.Member, prefix string) time.Time {
	t.Helper()
	var entry struct{ TS, Msg string }
	testkit.Eventually(t, m.Name+" logs "+prefix, func() bool {
		return slices.ContainsFunc(strings.Split(m.Log(), "\n"), func(line string) bool {
			return json.Unmarshal([]byte(line), &entry) == nil && strings.HasPrefix(entry.Msg, prefix)
		})
	})
	return testkit.Value(time.Parse("2006-01-02T15:04:05Z0700", entry.TS))(t)
}
