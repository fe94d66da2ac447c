package provision

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/metadata"

	"kvd/internal/bootstrap"
	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/cluster/hoststate"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/pki"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// numberedMembers returns started members with the IDs 1 to n.
func numberedMembers(n int) (all []member.Member) {
	for i := 1; i <= n; i++ {
		all = append(all, member.Member{
			ID: member.ID(i), Name: fmt.Sprint("n", i),
			PeerURLs: []string{fmt.Sprintf("http://n%d:2380", i)}, ClientURLs: []string{fmt.Sprintf("http://n%d:2379", i)},
		})
	}
	return all
}

func TestMemberDoesNotLeaveAWorkingCluster(t *testing.T) {
	m := numberedMembers(3)
	up := func(i int, cluster member.ClusterID, list []member.Member, quorum bool) survey.Member {
		return survey.Member{Member: m[i], Presence: survey.Up, Report: member.Report{Cluster: cluster, Members: list}, HasQuorum: quorum}
	}
	down := survey.Member{Member: m[2], Presence: survey.Down}
	for name, c := range map[string]struct {
		others            survey.Members
		running, rejected bool
	}{
		"one of two voters":                 {survey.Members{up(1, 1, m[:2], true)}, true, true},
		"one of two voters, stopped":        {survey.Members{up(1, 1, m[:2], false)}, false, true},
		"one of three voters":               {survey.Members{up(1, 1, m, true), up(2, 1, m, true)}, true, true},
		"one of three voters, stopped":      {survey.Members{up(1, 1, m, true), up(2, 1, m, true)}, false, true},
		"the old quorum beside a restore":   {survey.Members{up(1, 1, m, true), up(2, 2, m[2:], true)}, true, true},
		"an old minority beside a restore":  {survey.Members{up(1, 1, m, false), up(2, 2, m[2:], true)}, false, false},
		"a member that has been removed":    {survey.Members{up(1, 1, m[1:], true), up(2, 1, m[1:], true)}, false, false},
		"a member whose peers have stopped": {survey.Members{down}, true, false},
	} {
		err := localState{id: 1, cluster: 1, running: c.running}.checkMayLeave(c.others, m[2:])
		if (err != nil) != c.rejected {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

// setupWithWAL returns a host at an address. It was provisioned at 10.0.0.3, and has the WAL of member 3.
func setupWithWAL(t *testing.T, address string, entries []*raftpb.Entry) setup {
	t.Helper()
	dir, etc := t.TempDir(), t.TempDir()
	paths := (&bootstrap.Options{DataDir: dir}).Paths()
	testkit.Must(t, os.MkdirAll(filepath.Dir(paths.Log), 0o700))
	log := testkit.Value(wal.Create(paths.Log, wal.Identity{Member: 3, Cluster: 1}, wal.Options{SegmentBytes: 64 << 10}))(t)
	testkit.Must(t, errors.Join(log.Append(nil, entries, true), log.Close()))
	file := filepath.Join(etc, "kvd.toml")
	testkit.Must(t, os.WriteFile(file, fmt.Appendf(nil, `data-dir = "%s"
		peer-cert-file = "%[1]s/tls/peer.crt"
		peer-key-file = "%[1]s/tls/member.key"
		local-socket = "%s/s"
		initial-advertise-peer-urls = "https://10.0.0.3:2380"`, dir, etc), 0o600))
	s, err := inspect(&Options{Address: address, ConfigFile: file, NoStart: true}, &fakeConsole{})
	t.Cleanup(s.data.close)
	testkit.Must(t, err)
	return s
}

// quorateMember serves linearizable reads as long as hasQuorum is set. Otherwise, they time out, as they do on a member
// that has started without quorum.
type quorateMember struct {
	fakeetcd.Unimplemented
	members   atomic.Pointer[[]*pb.Member]
	hasQuorum atomic.Bool
	isStalled atomic.Bool
	isLearner atomic.Bool
	removals  atomic.Int32
}

func (m *quorateMember) MemberList(_ context.Context, r *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	if r.Linearizable && (m.isStalled.Load() || !m.hasQuorum.Load()) {
		return nil, context.DeadlineExceeded
	}
	return &pb.MemberListResponse{Members: *m.members.Load()}, nil
}

func (m *quorateMember) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	requiresLeader := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey) != nil
	switch {
	case m.isStalled.Load(), requiresLeader && !m.hasQuorum.Load():
		return nil, context.DeadlineExceeded
	case m.hasQuorum.Load(), m.isLearner.Load():
		return &pb.StatusResponse{Leader: 1, IsLearner: m.isLearner.Load()}, nil
	}
	return &pb.StatusResponse{}, nil
}

func (m *quorateMember) MemberRemove(context.Context, *pb.MemberRemoveRequest) (*pb.MemberRemoveResponse, error) {
	m.removals.Add(1)
	return &pb.MemberRemoveResponse{}, nil
}

// recoveryWithMovedPeers returns a recovery on the host of a running member. No other member is at its listed URL, as
// just after a change of address.
func recoveryWithMovedPeers(t *testing.T) (*recovery, *quorateMember) {
	t.Helper()
	s := setupWithWAL(t, "10.0.0.3", nil)
	var members []*pb.Member
	for id := range uint64(3) {
		members = append(members, &pb.Member{ID: id + 1, PeerURLs: []string{"http://" + testkit.FreeAddress(t)}})
	}
	server := &quorateMember{}
	server.members.Store(&members)
	fakeetcd.New(server).Listen(t, "unix", s.member.socket)
	r := &recovery{setup: s}
	r.local = localState{id: 3, cluster: 1, members: memberlist.Convert(members), running: true}
	return r, server
}

func TestCommandsAskTheLocalMemberWhetherItHasQuorum(t *testing.T) {
	r, server := recoveryWithMovedPeers(t)
	holdData(t, r.setup)
	checks := map[string]func(context.Context) error{
		"recover": r.checkSurvivor,
		"recover, after the prompt": func(ctx context.Context) error {
			return (&recovery{setup: r.setup, recoveryFacts: recoveryFacts{local: r.local}}).run(ctx)
		},
		"recover --from": func(ctx context.Context) error { return (&restoration{recovery: r}).checkOldCluster(ctx) },
		"join":           decideJoin(r.setup, r.local.members),
	}
	for _, hasQuorum := range []bool{false, true} {
		server.hasQuorum.Store(hasQuorum)
		for name, check := range checks {
			got := fmt.Sprint(check(t.Context()))
			if strings.Contains(got, "has quorum") != hasQuorum || strings.Contains(got, "may have quorum") {
				t.Errorf("%s, with quorum = %v: got %v", name, hasQuorum, got)
			}
		}
	}
	server.isStalled.Store(true)
	for name, check := range checks {
		if err := check(t.Context()); !strings.Contains(fmt.Sprint(err), "may have quorum") {
			t.Errorf("%s, without a response: got %v", name, err)
		}
	}
}

// decideJoin returns a function that decides on a join to a cluster that the first of the known members has restored.
func decideJoin(s setup, known []member.Member) func(context.Context) error {
	return func(ctx context.Context) error {
		token := pki.Token{Addresses: []string{strings.TrimPrefix(known[0].PeerURLs[0], "http://")}}
		host := hoststate.Facts{HasPast: true, Listing: hoststate.Unlisted, Identity: hoststate.Same}
		j := &join{setup: s, request: &joinRequest{token: token}, facts: joinFacts{host: host, preview: &pki.Preview{}, isRunning: true}}
		j.observeOldCluster(ctx, known)
		_, err := j.decide()
		return err
	}
}

func TestLearnerThatNamesAFailedLeaderIsNotTakenForStalled(t *testing.T) {
	r, server := recoveryWithMovedPeers(t)
	server.isLearner.Store(true)
	if err := r.member.checkQuorum(t.Context()); !isLearnerRejection(err) {
		t.Errorf("got %v, want the error that leads to a check on the peer port", err)
	}
}

// slowConsole runs duringPrompt before it confirms.
type slowConsole struct {
	fakeConsole
	duringPrompt func()
}

func (c *slowConsole) Confirm() error {
	c.duringPrompt()
	return nil
}

func TestRestoreIsRejectedIfQuorumReturnsDuringThePrompt(t *testing.T) {
	r, server := recoveryWithMovedPeers(t)
	holdData(t, r.setup)
	r.Console = &slowConsole{duringPrompt: func() { server.hasQuorum.Store(true) }}
	fetch := func(context.Context, string, RunningRevision) (Fetched, error) {
		return Fetched{Path: testkit.Gunzip(t, "../storage/store/testdata/etcd-3.7.3.snapshot.gz")}, nil
	}
	err := (&restoration{recovery: r, source: Source{Fetch: fetch}}).run(t.Context())
	testkit.Contains(t, fmt.Sprint(err), "this host's member has quorum")
}

func TestResetIsRejectedIfAHostJoinsDuringThePrompt(t *testing.T) {
	r, server := recoveryWithMovedPeers(t)
	all := *server.members.Load()
	server.members.Store(new(all[2:]))
	r.options.NoStart = false
	r.Console = &slowConsole{duringPrompt: func() { server.members.Store(&all) }}
	t.Setenv("PATH", t.TempDir()) // A reset that proceeds must not find systemctl.
	testkit.Contains(t, fmt.Sprint(Reset(t.Context(), r.options, r.Console)), "still in a cluster", "member remove 3")
}

func TestRestoreAlsoRemovesMembersThatJoinedAfterItsPlan(t *testing.T) {
	r, server := recoveryWithMovedPeers(t)
	r.local.members = r.local.members[2:]
	testkit.Must(t, (&restoration{recovery: r}).removeOthers(t.Context()))
	if n := server.removals.Load(); n != 2 {
		t.Errorf("%d members were removed, want 2", n)
	}
}

func TestPlanToRestoreAnEmptyKeyspaceNamesRevisionOne(t *testing.T) {
	var plan fakeConsole
	r := &restoration{recovery: &recovery{setup: setupWithWAL(t, "10.0.0.3", nil)}}
	r.Console = &plan
	r.showPlan()
	testkit.Contains(t, plan.String(), "restore revision 1 as", "All writes after revision 1 are lost")
}

func TestRestoreJoinsOnlyPeersThatWaitForIt(t *testing.T) {
	old := numberedMembers(3)
	restored := slices.Clone(old)
	restored[0].ClientURLs = nil
	isHere := func(m member.Member) bool { return m.ID == 1 }
	for name, c := range map[string]struct {
		running         []member.Member
		alone, rejected bool
	}{
		"the old cluster runs":          {old, false, true},
		"restored peers wait":           {restored, false, false},
		"alone, beside restored peers":  {restored, true, true},
		"the cluster is somewhere else": {old[1:], true, false},
	} {
		others := survey.Members{{Member: old[1], Presence: survey.Up, Report: member.Report{Members: c.running}, HasQuorum: true}}
		if found := clusterWith(others, isHere, old, c.alone); (found != "") != c.rejected {
			t.Errorf("%s: found %q", name, found)
		}
	}
}

func TestClaimIsVisibleUntilItIsReleased(t *testing.T) {
	urls := []string{"http://127.0.0.1:" + testkit.FreePort(t)}
	var c claim
	c.hold(t.Context(), testkit.Value(config.ParseURLs(urls[0]))(t))
	defer c.release()
	testkit.Eventually(t, "the claim's greeting", func() bool { return greetingAt(t.Context(), urls[0]) == c.greeting })
	c.release()
	if got := greetingAt(t.Context(), urls[0]); got != "" {
		t.Errorf("the released port sends %q", got)
	}
}

func TestJoinWarnsOfAMissingBackup(t *testing.T) {
	var said fakeConsole
	j := &join{setup: partialSetup(&config.Config{})}
	j.Console = &said
	j.warnAboutBackup(map[string]string{backupOption: "file:///a,s3://b/c"})
	testkit.Contains(t, said.String(), `backup = ["file:///a", "s3://b/c"]`)
}

// racingMember drops its first membership change, as raft does while another one is pending.
type racingMember struct {
	fakeetcd.Unimplemented
	updates atomic.Int32
}

func (*racingMember) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	self := &pb.Member{ID: 1, PeerURLs: []string{"https://old:2380"}}
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{MemberId: 1}, Members: []*pb.Member{self}}, nil
}

func (m *racingMember) MemberUpdate(context.Context, *pb.MemberUpdateRequest) (*pb.MemberUpdateResponse, error) {
	if m.updates.Add(1) == 1 {
		return nil, rpctypes.ErrGRPCTimeout
	}
	return &pb.MemberUpdateResponse{}, nil
}

func TestPeerURLUpdateSurvivesAConcurrentMembershipChange(t *testing.T) {
	server := &racingMember{}
	socket := filepath.Join(t.TempDir(), "s")
	fakeetcd.New(server).Listen(t, "unix", socket)
	testkit.Must(t, localMember{socket}.updatePeerURL(t.Context(), "https://new:2380"))
	if n := server.updates.Load(); n != 2 {
		t.Errorf("the member received %d updates, want 2", n)
	}
}

func TestMemberChangesInterfaceOnlyOnRequest(t *testing.T) {
	o := Options{formerInterface: daemon.Interface{Name: "kvd-absent0"}, route: func([]string) string { return "192.0.2.1" }}
	if err := o.findAddress(nil, false); err == nil || !strings.Contains(err.Error(), "kvd-absent0 has no new one") {
		t.Errorf("chose %q with the error %v, want the interface to be named", o.Address, err)
	}
	o.Address = "192.0.2.1"
	testkit.Must(t, o.findAddress(nil, false))
}

func TestJoinReplacesMovedMemberOnlyIfItHasNoEntries(t *testing.T) {
	for name, c := range map[string]struct {
		address  string
		entries  []*raftpb.Entry
		replaced bool
	}{
		"moved, without entries":   {"10.0.1.3", nil, true},
		"moved, with an entry":     {"10.0.1.3", []*raftpb.Entry{{Term: new(uint64(1)), Index: new(uint64(1))}}, false},
		"unmoved, without entries": {"10.0.0.3", nil, false},
	} {
		t.Run(name, func(t *testing.T) {
			s := setupWithWAL(t, c.address, c.entries)
			j := &join{setup: s, checked: map[member.ID]string{}, facts: joinFacts{host: hoststate.Facts{HasPast: true, Listing: hoststate.Listed}}}
			reason := j.findDefect(t.Context(), &pki.Preview{MemberState: pki.MemberActive})
			if strings.Contains(reason, "its address changed") != c.replaced {
				t.Errorf("the reason for a replacement is %q", reason)
			}
		})
	}
}
