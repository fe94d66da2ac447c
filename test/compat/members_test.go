package compat

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// One session changes the membership of a cluster in every way that etcdctl
// has. It is held by etcdctl with etcd, the reference, by kvctl with kvd, and in
// the long run by etcdctl with kvd. Apart from IDs, addresses and log indexes,
// the outputs are the same.
func TestMembershipCommandsMatchEtcd(t *testing.T) {
	t.Parallel()
	compareMemberships(t, 3, func(s *membership) {
		s.queryAll()
		s.rejectInvalidChanges()
		s.moveLeader()
		s.rejectWhileOneIsDown()
		s.rejectWhileOneIsNew()
		s.addLearner()
		s.grow()
		s.alarm()
		s.downgrade()
		s.shrink()
	})
}

// Adding a voter to a single-member cluster is the only change that may give up quorum: the cluster is
// unavailable until the second member has started.
func TestSingleMemberClusterGrowsAsInEtcd(t *testing.T) {
	t.Parallel()
	compareMemberships(t, 1, func(s *membership) {
		s.play("member remove $m1id", "move-leader $m1id", "endpoint status --cluster", "put a 1")
		s.play("member add m4 --learner --peer-urls $peer4 -w json", "member promote $m4id", "member remove $m4id", "get a")
		added := s.playOnceHealthy("member add m5 --peer-urls $peer5")
		s.play("member add six --peer-urls $peer6", "member list --consistency s", "get a --consistency s")
		s.playTimeout("get a --command-timeout 1s")
		s.start("m5", added, "$peer5", "$client5", false)
		s.play("member list", "get a", "get a --endpoints $m5", "endpoint hashkv --cluster", "move-leader $m5id")
		s.waitLeader("m5")
		s.play("put a 2")
		s.playOnceHealthy("member remove $m1id --endpoints $m5")
		s.waitRemoved("m1")
		s.play("member list --endpoints $m5", "get a --endpoints $m5 -w json", "member add m5 --peer-urls $peer5 --endpoints $m5")
	})
}

// compareMemberships holds a session with each combination of client and server, in clusters of so many members.
func compareMemberships(t *testing.T, size int, session func(*membership)) {
	t.Helper()
	etcdctl, kvctl := oracle.Etcdctl(t), oracle.Kvctl(t)
	sessions := []*membership{
		{server: oracle.Etcd(t), client: etcdctl},
		{server: oracle.UnderTest(t), client: kvctl},
	}
	if size == 1 || testkit.IsLong() {
		sessions = append(sessions, &membership{server: oracle.UnderTest(t), client: etcdctl})
	}
	var held sync.WaitGroup // they mostly wait: all at once, however few processors there are
	for _, s := range sessions {
		held.Go(func() {
			t.Run(s.client.Name+" with "+s.server.Name, func(t *testing.T) {
				s.begin(t, size)
				session(s)
			})
		})
	}
	held.Wait()
	reference := sessions[0].said
	for _, s := range sessions[1:] {
		for i, one := range reference {
			switch {
			case i >= len(s.said):
				if !t.Failed() {
					t.Errorf("%s with %s: %d commands, not %d", s.client.Name, s.server.Name, len(s.said), len(reference))
				}
			case s.said[i] != one:
				t.Errorf("%s\n--- %s with etcd\n%s--- %s with %s\n%s", one.command, etcdctl.Name, one.output, s.client.Name, s.server.Name, s.said[i].output)
			}
		}
	}
}

// commandOutput is one command and its output.
type commandOutput struct{ command, output string }

// A membership session has a cluster whose members are called m1, m2, … The
// client asks m1, which leads, unless a command names others by $m2 or $all. On a
// busy machine another may have been elected: each part begins with moveLeaderTo.
type membership struct {
	server, client oracle.Binary

	t       *testing.T
	cluster *oracle.Cluster
	clients map[*oracle.Member]*clientv3.Client
	ids     map[string]uint64 // of all members that were ever seen, by their names
	spare   map[string]string // URLs for members to come, by the words that stand for them
	said    []commandOutput
	lacks   bool // a member is down that belongs to the cluster
}

func (s *membership) begin(t *testing.T, size int) {
	s.t = t
	t.Cleanup(func() {
		if t.Failed() {
			for _, last := range s.said[max(0, len(s.said)-5):] {
				t.Logf("%s\n%s", last.command, last.output)
			}
		}
	})
	s.cluster = oracle.StartCluster(t, []oracle.Binary{s.server}, oracle.ClusterOptions{
		Size: size, Member: func(_ int, o *oracle.Options) { o.Env = asEtcd },
	})
	s.clients = map[*oracle.Member]*clientv3.Client{}
	s.ids = map[string]uint64{}
	s.spare = spareURLs(func() string { return testkit.FreeAddress(t) })
	s.moveLeaderTo("m1")
}

// spareURLs reserves the URLs of future members, by the words that stand for them. Servers sort a member's
// URLs, so the words must have the same order in every session, whichever ports it gets.
func spareURLs(reserve func() string) map[string]string {
	words := []string{"$peer4", "$peer5", "$peer6", "$peer7", "$client4", "$client5"}
	addresses := make([]string, len(words))
	for i := range addresses {
		addresses[i] = reserve()
	}
	slices.Sort(addresses)
	urls := map[string]string{}
	for i, word := range words {
		urls[word] = "http://" + addresses[i]
	}
	return urls
}

func TestSpareURLsKeepTheirOrderWhenPortsFall(t *testing.T) {
	t.Parallel()
	port := 20000
	urls := spareURLs(func() string {
		port--
		return fmt.Sprint("127.0.0.1:", port)
	})
	if !slices.IsSorted([]string{urls["$peer4"], urls["$peer5"], urls["$peer6"], urls["$peer7"]}) {
		t.Errorf("the peer URLs are out of order: %v", urls)
	}
}

// everyFormat of what has a table.
var everyFormat = []string{"simple", "json", "fields", "table"}

// queryAll asks all that can be asked.
func (s *membership) queryAll() {
	s.play("put a 1", "put b 2 --lease=0")
	for _, format := range everyFormat {
		for _, command := range []string{"member list", "endpoint status", "endpoint status --cluster", "endpoint health --cluster", "endpoint hashkv --cluster"} {
			s.play(command + " -w " + format)
		}
	}
	s.play(
		"member list --hex -w json", "member list --hex -w fields", "member list --consistency s", "member list --consistency s --endpoints $m3",
		"endpoint hashkv --cluster --rev 2", "endpoint hashkv --cluster --rev 99", "endpoint status --endpoints $all", "endpoint health --endpoints $m2",
		"alarm list", "alarm disarm", "defrag --cluster", "compaction 2", "endpoint hashkv --cluster --rev 1", "endpoint hashkv --cluster -w json",
	)
}

// rejectInvalidChanges requests changes that every cluster rejects.
func (s *membership) rejectInvalidChanges() {
	s.playOnceHealthy("member add x --peer-urls $peer1")
	s.play(
		"member add x", "member add x --peer-urls nonsense", "member add x --peer-urls http://127.0.0.1", "member add x --peer-urls http://127.0.0.1:1/path",
		"member add x --peer-urls ftp://127.0.0.1:1", "member add x --learner --peer-urls $peer4,$peer2",
		"member remove 7", "member remove", "member promote 7", "member promote $m1id", "member promote $m2id --endpoints $m3",
		"member update 7 --peer-urls $peer4", "member update $m2id --peer-urls $peer1", "member update $m2id --peer-urls http://127.0.0.1:1/path",
		"move-leader 7", "move-leader $m1 --endpoints $m2", "move-leader x",
		"downgrade validate 3.6.0", "downgrade validate 3.5.0 --endpoints $m2", "downgrade validate 3", "downgrade cancel -w json",
		"member update $m2id --peer-urls $peer2 --hex -w json", // as it is
	)
}

func (s *membership) moveLeader() {
	s.play("move-leader $m2id --endpoints $all")
	s.waitLeader("m2")
	s.play("endpoint status --cluster", "move-leader $m3id --endpoints $m1", "move-leader $m1id --endpoints $m2 -w json")
	s.waitLeader("m1")
	s.play("move-leader $m1id")
}

// rejectWhileOneIsDown tries the changes that would lose quorum if the failed member stayed down. It adds no
// learner: kvd accepts one, because a learner does not affect quorum.
func (s *membership) rejectWhileOneIsDown() {
	s.lacks = true
	defer func() { s.lacks = false }()
	s.member("m3").Kill()
	s.waitPeerActive("m3", false)
	s.play(
		"member add four --peer-urls $peer4", "member remove $m2id", "member remove $m1id -w json",
		"endpoint status --cluster", "endpoint hashkv --cluster", "endpoint health --cluster --command-timeout 1s", "member list", "put c 3",
	)
	s.playTimeout("move-leader $m3id --command-timeout 1s")
	s.moveLeaderTo("m1")
}

// rejectWhileOneIsNew checks that a member counts toward quorum only after it has been connected for five
// seconds.
func (s *membership) rejectWhileOneIsNew() {
	m3 := s.member("m3")
	for {
		m3.Relaunch()
		s.waitPeerActive("m3", true)
		seen := time.Now()
		output := s.run("member add four --peer-urls $peer4")
		if time.Since(seen) < 4*time.Second {
			s.record("member add four --peer-urls $peer4", output)
			break
		}
		m3.Kill() // the machine is too busy for it
		s.waitPeerActive("m3", false)
	}
	m3.WaitReady()
}

// addLearner adds a learner and gives it its vote.
func (s *membership) addLearner() {
	s.moveLeaderTo("m1")
	added := s.playOnceHealthy("member add m4 --learner --peer-urls $peer4")
	s.play("member list", "member list -w json", "member list -w fields", "member list -w table",
		"member add five --learner --peer-urls $peer5")
	s.playOnceHealthy("member add five --peer-urls $peer7,$peer4") // kvd needed less for the learner
	s.play(
		"member promote $m4id", "member promote $m4id --endpoints $m2", "move-leader $m4id")
	s.start("m4", added, "$peer4", "$client4", true)
	s.caughtUp("m4")
	s.play("member list", "endpoint status --cluster", "endpoint status --cluster -w json", "endpoint health --endpoints $m4", "endpoint hashkv --endpoints $m4",
		"get a --endpoints $m4", "get a --endpoints $m4 --consistency s", "member list --endpoints $m4", "member list --endpoints $m4 --consistency s",
		"alarm list --endpoints $m4", "move-leader $m4id", "move-leader $m4id --endpoints $m4")
	s.playOnceHealthy("member promote $m4id --endpoints $m2")
	s.play("member promote $m4id", "member list -w table", "member list -w json")
	s.member("m4").Learner = false
	s.member("m4").WaitReady()
	s.play("endpoint hashkv --cluster", "endpoint health --cluster")
}

// grow adds a voter, which changes its peer URLs before and after its start.
func (s *membership) grow() {
	s.moveLeaderTo("m1")
	added := s.playOnceHealthy("member add m5 --peer-urls $peer5,$peer6")
	s.play("member list", "member list --hex -w json", "member list -w table", "endpoint status --cluster")
	s.playOnceHealthy("member add six --peer-urls $peer6")
	s.start("m5", added, "$peer5,$peer6", "$client5", false)
	s.play("member list -w fields", "endpoint health --cluster")
	s.playOnceHealthy("member update $m5id --peer-urls $peer5")
	s.play("member list", "member update $m5id --peer-urls $peer5,$peer7 -w json", "member list -w json", "member update $m5id --peer-urls $peer5 --hex -w json",
		"endpoint hashkv --cluster")
}

// alarm raises one alarm at a time, because etcd lists several in no fixed order. None of the five members is
// marked corrupt, because kvd would then stop returning keys.
func (s *membership) alarm() {
	s.moveLeaderTo("m1")
	for _, alarm := range []*pb.AlarmRequest{
		{Action: pb.AlarmRequest_ACTIVATE, MemberID: s.ids["m2"], Alarm: pb.AlarmType_NOSPACE},
		{Action: pb.AlarmRequest_ACTIVATE, MemberID: 7, Alarm: pb.AlarmType_CORRUPT},
	} {
		testkit.Value(pb.NewMaintenanceClient(s.direct(s.member("m1")).ActiveConnection()).Alarm(s.t.Context(), alarm))(s.t)
		s.play("alarm list", "alarm list -w json", "alarm list -w fields --hex", "put a full", "get a", "endpoint health --cluster", "endpoint health --cluster -w json",
			"endpoint status -w fields", "endpoint status -w table", "member update $m5id --peer-urls $peer5", "downgrade validate 3.6.0",
			"alarm disarm -w json", "alarm list", "alarm disarm", "put a fits", "endpoint health --cluster")
	}
}

func (s *membership) downgrade() {
	s.moveLeaderTo("m1")
	s.play("downgrade enable 3.5.0", "downgrade enable 3.6.0")
	s.storage("3.6.0") // what is refused meanwhile depends on how far the members have come
	s.play("downgrade enable 3.6.0", "downgrade validate 3.6.0", "downgrade validate 3.5.0")
	s.play("endpoint status --cluster", "endpoint status --cluster -w json", "endpoint status -w fields", "downgrade cancel")
	s.storage("3.7.0")
	s.play("endpoint status --cluster -w table", "downgrade cancel", "downgrade validate 3.6.0")
}

// shrink removes a follower, and the leader in the end.
func (s *membership) shrink() {
	s.moveLeaderTo("m1")
	s.playOnceHealthy("member remove $m5id")
	s.waitRemoved("m5")
	s.play("member list", "member remove $m5id", "member update $m5id --peer-urls $peer5", "member add five --peer-urls $peer4,$peer7", "endpoint status --cluster")
	s.playOnceHealthy("member remove $m4id --hex -w json --endpoints $m2")
	s.waitRemoved("m4")
	s.playOnceHealthy("member remove $m1id --endpoints $m2")
	s.waitRemoved("m1")
	s.waitLeader("m2", "m3")
	s.play("member list --endpoints $m2", "member list -w table --endpoints $m3", "endpoint hashkv --cluster --endpoints $m2", "get a --endpoints $m2")
	s.lacks = true
	s.member("m3").Stop()
	s.play("get a --consistency s --endpoints $m2", "member list --consistency s --endpoints $m2")
	s.play("get a --endpoints $m2 --command-timeout 1s")
	s.playTimeout("member remove $m3id --endpoints $m2 --command-timeout 1s")
}

// play gives commands to the client and keeps what it says.
func (s *membership) play(commands ...string) {
	for _, c := range commands {
		output := s.run(c)
		for try := 0; try < 10 && !s.lacks && repeatable.MatchString(c) && unanswered.MatchString(output); try++ {
			output = s.run(c)
		}
		s.record(c, output)
	}
}

// A command that is repeatable does the same twice. It may be unanswered because the machine is busy, or because it
// was busy enough for an election.
var (
	repeatable = regexp.MustCompile(`^(member list|endpoint|get|put|alarm list|defrag|downgrade validate)`)
	unanswered = regexp.MustCompile(`deadline exceeded|timed out|no leader|leader changed|Unavailable`)
)

var unhealthy = regexp.MustCompile(`unhealthy cluster|in sync with leader`)

// playOnceHealthy tries a change until the cluster allows it, and returns
// what the client wrote.
func (s *membership) playOnceHealthy(command string) string {
	var output string
	s.poll("nothing against "+command, func(context.Context) error {
		if output = s.run(command); unhealthy.MatchString(output) {
			return fmt.Errorf("%s", output)
		}
		return nil
	})
	s.record(command, output)
	return output
}

// playTimeout runs a command that times out. The client and the server report the timeout in different words,
// and either may be first.
func (s *membership) playTimeout(command string) {
	s.record(command, inTime.ReplaceAllString(s.run(command), "Error: not in time"))
}

var inTime = regexp.MustCompile(`Error: (.*context deadline exceeded|.*etcdserver: request timed out.*)`)

func (s *membership) record(command, output string) {
	s.said = append(s.said, commandOutput{command, s.comparable(command, output)})
}

// poll retries until it succeeds. An attempt may run a client, or wait for a leader.
func (s *membership) poll(what string, try func(context.Context) error) {
	s.t.Helper()
	if err := testkit.RetryFor(2*testkit.Timeout, func(context.Context) error { return try(testContext(s.t)) }); err != nil {
		s.t.Fatalf("%s: %v", what, err)
	}
}
