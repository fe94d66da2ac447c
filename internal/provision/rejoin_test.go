package provision

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/bootstrap"
	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/rolling"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// fakeCluster is a cluster that applies the requested changes.
type fakeCluster struct {
	id         member.ClusterID
	all        []member.Member
	alarmed    []member.ID
	down       []member.ID // the members that do not respond
	listening  []string    // the peer URLs that accept connections
	next       member.ID   // the ID of the next added member
	spare      member.ID
	legacy     member.ID // the member that runs without autopilot
	rejections int       // number of rejections before the cluster is healthy
	promoting  int       // number of member lists that still show the first member as a learner
	fail       string    // the request that fails once: it takes effect, but its response is lost
	record     survey.Record
	done       []string
	unused     member.ID // the initial member that has never run
	isEtcd35   bool
	position   member.Position
	isNew      bool // it was bootstrapped empty
}

var errLost = errors.New("the connection is lost")

func (f *fakeCluster) lose(call string) error {
	if f.fail == call {
		f.fail = ""
		return errLost
	}
	return nil
}

func (f *fakeCluster) members(context.Context) (member.ClusterID, []member.Member, error) {
	all := slices.Clone(f.all)
	if f.promoting > 0 {
		f.promoting--
		all[0].Learner = true
	}
	return f.id, all, nil
}

func (f *fakeCluster) remove(id member.ID) error {
	if f.rejections > 0 {
		f.rejections--
		return rpctypes.ErrUnhealthy
	}
	at := slices.IndexFunc(f.all, func(m member.Member) bool { return m.ID == id })
	if at < 0 {
		return member.ErrNotFound
	}
	f.all = slices.Delete(f.all, at, at+1)
	f.done = append(f.done, "remove "+id.String())
	return f.lose("remove")
}

func (f *fakeCluster) add(urls []string, learner bool) error {
	if f.isEtcd35 && slices.ContainsFunc(f.all, func(m member.Member) bool { return slices.Contains(f.down, m.ID) }) {
		return rpctypes.ErrUnhealthy
	}
	for _, m := range f.all {
		if member.SameURLs(m.PeerURLs, urls) {
			return rpctypes.ErrPeerURLExist
		}
		if m.Learner && learner {
			return rpctypes.ErrTooManyLearners
		}
	}
	f.all = append(f.all, member.Member{ID: f.next, PeerURLs: urls, Learner: learner})
	kind := "voter"
	if learner {
		kind = "learner"
	}
	f.done = append(f.done, "add "+kind+" "+f.next.String())
	return f.lose("add")
}

func (f *fakeCluster) afterAddition() []member.Member { return slices.Clone(f.all) }

func (f *fakeCluster) Change(_ context.Context, c member.Change) error {
	switch c.Type {
	case raftpb.ConfChangeRemoveNode:
		return f.remove(c.ID)
	case raftpb.ConfChangeUpdateNode:
		f.all[slices.IndexFunc(f.all, func(m member.Member) bool { return m.ID == c.ID })].PeerURLs = c.Member.PeerURLs
		f.done = append(f.done, "update "+c.Member.PeerURLs[0])
		return nil
	default:
		return f.add(c.Member.PeerURLs, c.Member.Learner)
	}
}

func (f *fakeCluster) Propose(_ context.Context, r *state.Request) error {
	if r.Alarm == nil {
		f.record = survey.Record(r.GetLeaseGrant().GetTTL())
		return nil
	}
	id := member.ID(r.Alarm.MemberID)
	f.alarmed = slices.DeleteFunc(f.alarmed, func(alarmed member.ID) bool { return alarmed == id })
	f.done = append(f.done, "disarm "+id.String())
	return nil
}

func (f *fakeCluster) survey(ctx context.Context, isLocal func(member.Member) bool) (survey.Cluster, error) {
	id, all, err := f.members(ctx)
	c := survey.Cluster{ID: id, Members: survey.MembersOf(all), Confirmed: true, Corrupt: slices.Clone(f.alarmed), Alarms: len(f.alarmed), Record: f.record}
	for i := range c.Members {
		m := &c.Members[i]
		m.Presence = survey.Up
		if slices.Contains(f.down, m.ID) || isLocal(m.Member) {
			m.Presence = survey.Down
		}
		if m.Started() && m.ID != f.unused {
			m.ClientURLs = []string{"http://" + m.Name}
		}
		if m.ID != f.legacy {
			m.Role = &rolling.Role{Autopilot: true, Spare: m.ID == f.spare, Priority: survey.DefaultPriority}
		}
	}
	return c, err
}

func (f *fakeCluster) past(context.Context, []member.Member) clusterPast {
	past := clusterPast{hasRemovedNone: f.isNew && f.done == nil}
	past.Applied = f.position
	if f.isNew {
		past.Origin = member.Position{Index: 3, Revision: 1}
	}
	return past
}

func (f *fakeCluster) listens(_ context.Context, urls []string) bool {
	return slices.Contains(f.listening, urls[0])
}

// fakeService records its steps with the cluster's, so that done shows the order of all steps.
type fakeService struct {
	systemdSupervisor
	*fakeCluster
}

func (f fakeService) stop(context.Context) error {
	f.done = append(f.done, "stop")
	return f.lose("stop")
}

func (f fakeService) start(_ context.Context, _ time.Duration, prepare func() (bool, error)) error {
	if _, err := prepare(); err != nil {
		return err
	}
	if err := f.lose("start"); err != nil {
		return err
	}
	added := &f.all[len(f.all)-1]
	added.Name, added.Learner = "n3", false
	f.done = append(f.done, "start")
	return nil
}

// rejoinFixture is a damaged member and its cluster.
type rejoinFixture struct {
	t           *testing.T
	options     bootstrap.Options
	id          member.ID
	fakeCluster *fakeCluster
	rejoin      RejoinOptions
	reply       bool // the reply to the confirmation prompt
	output      fakeConsole
	adjust      func(*rejoin) // changes the command before it runs; may be nil
}

const ownURL = "http://10.0.0.3:2380"

func newRejoinFixture(t *testing.T) *rejoinFixture {
	s := &rejoinFixture{t: t, rejoin: RejoinOptions{Yes: true}}
	s.options = bootstrap.Options{
		DataDir: t.TempDir(), Name: "n3", Token: "token", Cluster: []bootstrap.Seed{{Name: "n3", PeerURLs: []string{ownURL}}}, Advertised: []string{ownURL},
		Store: store.Options{InitialMmapBytes: 1 << 20}, Log: wal.Options{SegmentBytes: 64 << 10},
	}
	m := testkit.Value(bootstrap.Open(t.Context(), s.options))(t)
	s.id = m.ID
	s.fakeCluster = &fakeCluster{id: m.Cluster, next: 0xabc, down: []member.ID{m.ID}, all: []member.Member{
		{ID: 1, Name: "n1", PeerURLs: []string{"http://10.0.0.1:2380"}},
		{ID: 2, Name: "n2", PeerURLs: []string{"http://10.0.0.2:2380"}},
		{ID: m.ID, Name: "n3", PeerURLs: []string{ownURL}},
	}}
	testkit.Must(t, m.Close())
	return s
}

func (f *rejoinFixture) run() error {
	f.t.Helper()
	old := testkit.Value(bootstrap.Inspect(f.options))(f.t)
	defer old.Release()
	self := identity{ID: old.ID, Cluster: old.Cluster, Name: "n3", PeerURLs: []string{ownURL}}
	r := &rejoin{
		self: self, options: f.rejoin, cluster: f.fakeCluster, old: old, maxLearners: 1, dataDir: f.options.DataDir, Printer: &f.output,
		confirmed: func() (bool, error) { return f.reply, nil }, now: time.Now, supervisor: manualSupervisor{},
	}
	if f.adjust != nil {
		f.adjust(r)
	}
	defer func() { r.old.Release() }()
	return r.run(f.t.Context())
}

// left returns the names in the data directory.
func (f *rejoinFixture) left() (names []string) {
	entries := testkit.Value(os.ReadDir(f.options.DataDir))(f.t)
	for _, e := range entries {
		name, _, _ := strings.Cut(e.Name(), "-2")
		names = append(names, name)
	}
	return names
}

var wantRejoinFile = bootstrap.Rejoin{Member: 0xabc, Name: "n3", Promote: true, Cluster: []bootstrap.Seed{
	{Name: "n1", PeerURLs: []string{"http://10.0.0.1:2380"}},
	{Name: "n2", PeerURLs: []string{"http://10.0.0.2:2380"}},
	{Name: "n3", PeerURLs: []string{ownURL}},
}}

func (f *rejoinFixture) wantRejoined(done ...string) {
	f.t.Helper()
	if !slices.Equal(f.fakeCluster.done, done) {
		f.t.Errorf("the cluster was told %q, want %q", f.fakeCluster.done, done)
	}
	note := testkit.Value(bootstrap.ReadRejoin(f.options.DataDir))(f.t)
	if note == nil || !reflect.DeepEqual(*note, wantRejoinFile) {
		f.t.Errorf("left is %+v, want %+v", note, wantRejoinFile)
	}
}

func TestRejoinReplacesDamagedMember(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.alarmed = []member.ID{s.id}
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "disarm "+s.id.String(), "add learner abc")
	if got := s.left(); !slices.Equal(got, []string{"kvd-rejoin.json", "member.bad"}) {
		t.Errorf("left are %v", got)
	}
	testkit.Contains(t, s.output.String(), "remove member "+s.id.String(), "as a learner", "Start kvd now", "member.bad-")
}

func TestRejoinCanBeRepeatedAfterEveryStep(t *testing.T) {
	for _, fail := range []string{"remove", "add"} {
		s := newRejoinFixture(t)
		s.fakeCluster.fail = fail
		if err := s.run(); !errors.Is(err, errLost) || !strings.Contains(err.Error(), "safe to run the command again") {
			t.Errorf("%s: %v", fail, err)
		}
		if _, err := os.Stat(filepath.Join(s.options.DataDir, "member", "wal")); err != nil {
			t.Errorf("%s: the data is touched: %v", fail, err)
		}
		testkit.Must(t, s.run())
		s.wantRejoined("remove "+s.id.String(), "add learner abc")
	}
	// It can also be repeated after the last step, when no local data identifies the old member.
	s := newRejoinFixture(t)
	testkit.Must(t, s.run())
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
	testkit.Must(t, bootstrap.ForgetRejoin(s.options.DataDir))
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
}

func TestRejoinChangesNothingWithoutConfirmation(t *testing.T) {
	for _, dry := range []bool{false, true} {
		s := newRejoinFixture(t)
		s.rejoin.Yes, s.rejoin.DryRun = false, dry
		if err := s.run(); (err == nil) != dry {
			t.Errorf("got %v", err)
		}
		if len(s.fakeCluster.done) != 0 || !slices.Equal(s.left(), []string{"member"}) {
			t.Errorf("done is %v, left are %v", s.fakeCluster.done, s.left())
		}
		testkit.Contains(t, s.output.String(), "remove member "+s.id.String(), "move "+filepath.Join(s.options.DataDir, "member")+" aside")
	}
	s := newRejoinFixture(t)
	s.rejoin.Yes, s.reply = false, true
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
}

func TestRejoinDeletesOldDataOnlyOnRequest(t *testing.T) {
	s := newRejoinFixture(t)
	s.rejoin.Delete = true
	testkit.Must(t, s.run())
	if got := s.left(); !slices.Equal(got, []string{"kvd-rejoin.json"}) {
		t.Errorf("left are %v", got)
	}
}

func TestRejoinExplainsALearnerLimitBelowItsOwn(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.all[0].Learner = true
	s.adjust = func(r *rejoin) { r.maxLearners = 3 }
	testkit.Contains(t, fmt.Sprint(s.run()), "too many learner", "1 for a voter that is down", "safe to run the command again")
	s.fakeCluster.all[0].Learner = false
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
}

func TestRejoinWaitsForPromotionOfEarlierLearner(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.promoting = 1
	s.rejoin.RetryFor = time.Minute
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
}

func TestRejoinRetriesWhileClusterIsUnhealthy(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.rejections = 1
	s.rejoin.RetryFor = 10 * time.Second
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
	testkit.Contains(t, s.output.String(), "Waiting for up to 10s: the cluster does not accept membership changes yet (remove member "+s.id.String()+": etcdserver: unhealthy cluster)")
	s = newRejoinFixture(t)
	s.fakeCluster.rejections = 1
	s.rejoin.RetryFor = -1
	if err := s.run(); err == nil || !strings.Contains(err.Error(), "check that the other members are running") {
		t.Errorf("got %v", err)
	}
}

func TestRejoinDerivesNewRoleFromOldRole(t *testing.T) {
	for _, c := range []struct {
		name    string
		learner bool
		voter   bool
		want    string
		promote bool
	}{
		{"a voter", false, false, "add learner abc", true},
		{"a voter at once", false, true, "add voter abc", false},
		{"a learner", true, false, "add learner abc", false},
	} {
		s := newRejoinFixture(t)
		s.fakeCluster.all[2].Learner, s.rejoin.Voter = c.learner, c.voter
		testkit.Must(t, s.run())
		note := testkit.Value(bootstrap.ReadRejoin(s.options.DataDir))(t)
		if !slices.Contains(s.fakeCluster.done, c.want) || note.Promote != c.promote {
			t.Errorf("%s: %v, to be promoted: %v", c.name, s.fakeCluster.done, note.Promote)
		}
	}
}

func TestRejoinRejectsUnsafeChanges(t *testing.T) {
	spareBesideOlderMember := func(s *rejoinFixture) {
		s.fakeCluster.all[0].Learner, s.fakeCluster.spare, s.fakeCluster.legacy = true, 1, 2
		s.adjust = func(r *rejoin) { r.autopilot = true }
	}
	for _, c := range []struct {
		name   string
		change func(s *rejoinFixture)
		want   string
	}{
		{"another cluster", func(s *rejoinFixture) { s.fakeCluster.id, s.fakeCluster.all = 9, s.fakeCluster.all[:2] }, "specify other endpoints with --endpoints"},
		{"the only member", func(s *rejoinFixture) { s.fakeCluster.all = s.fakeCluster.all[2:] }, "restore it from a snapshot"},
		{"another member at this place", func(s *rejoinFixture) { s.fakeCluster.all[0].ID, s.fakeCluster.all[2].ID = s.id, 77 }, "is it the right data directory?"},
		{"a member that runs elsewhere", func(s *rejoinFixture) { s.fakeCluster.down = nil }, "n3 at " + ownURL + ", is running"},
		{"the only good data", func(s *rejoinFixture) { s.fakeCluster.alarmed = []member.ID{1, 2} }, "the CORRUPT alarm is for n1 at"},
		{"a stopped member that may be correct", func(s *rejoinFixture) { s.fakeCluster.alarmed = []member.ID{0} }, "the only correct copy"},
		{"a running member that may be correct", func(s *rejoinFixture) {
			s.runAsService()
			s.fakeCluster.alarmed = []member.ID{0}
		}, "the only correct copy"},
		{"a healthy member", func(s *rejoinFixture) { s.runAsService() }, "is running and has no CORRUPT alarm"},
		{"a member that the quorum needs", func(s *rejoinFixture) {
			s.runAsService()
			s.fakeCluster.alarmed, s.fakeCluster.down = []member.ID{s.id}, []member.ID{2}
		}, "respond to keep quorum"},
		{"the host that was restored", func(s *rejoinFixture) {
			s.fakeCluster.id++
			s.adjust = func(r *rejoin) { r.old.Members, r.initial = s.fakeCluster.all[2:], s.fakeCluster.all }
		}, "name one of its client URLs with --endpoints"},
		{"another learner", func(s *rejoinFixture) { s.fakeCluster.all[0].Learner = true }, "with --voter"},
		{"a spare beside an older member", spareBesideOlderMember, "with --voter"},
		{"the name of that older member", spareBesideOlderMember, "n2 does not report that autopilot is enabled"},
	} {
		s := newRejoinFixture(t)
		c.change(s)
		if err := s.run(); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", c.name, err)
		}
		if got := s.left(); !slices.Equal(got, []string{"member"}) || len(s.fakeCluster.done) > 0 {
			t.Errorf("%s: left are %v, done is %v", c.name, got, s.fakeCluster.done)
		}
	}
	s := newRejoinFixture(t)
	r := &rejoin{cluster: s.fakeCluster, old: &bootstrap.OldMember{Paths: []string{"/there/is/no/member"}}, options: s.rejoin, Printer: &s.output}
	if err := r.run(t.Context()); err == nil || !strings.Contains(err.Error(), "nothing was changed") || len(s.fakeCluster.done) > 0 {
		t.Errorf("data that cannot be moved: %v, done is %v", err, s.fakeCluster.done)
	}
}

func TestRejoinFindsMemberWithoutWALByPeerURL(t *testing.T) {
	s := newRejoinFixture(t)
	testkit.Must(t, os.RemoveAll(filepath.Join(s.options.DataDir, "member", "wal")))
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
}

func TestRejoinReplacesMemberWithoutDataDirectory(t *testing.T) {
	s := newRejoinFixture(t)
	testkit.Must(t, os.RemoveAll(s.options.DataDir))
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "add learner abc")
}

func TestRejoinDistinguishesMembersWithSameName(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.all[0].Name, s.fakeCluster.all[1].Name = "n3", ""
	testkit.Must(t, s.run())
	note := testkit.Value(bootstrap.ReadRejoin(s.options.DataDir))(t)
	var names []string
	for _, m := range note.Cluster {
		names = append(names, m.Name)
	}
	if !slices.Equal(names, []string{"1", "2", "n3"}) {
		t.Errorf("names are %v", names)
	}
}

func TestRejoinWithBuiltinCANeedsJoinToken(t *testing.T) {
	s := newRejoinFixture(t)
	c := &config.Config{}
	c.Member.Name, c.Member.DataDir = "n3", s.options.DataDir
	c.PeerTLS.CertFile = filepath.Join(s.options.DataDir, "tls", "peer.crt")
	err := Rejoin(t.Context(), c, RejoinOptions{Yes: true, Endpoints: []string{"https://127.0.0.1:1"}}, &s.output, nil)
	if err == nil || !strings.Contains(err.Error(), "'kvctl cluster invite'") || !strings.Contains(err.Error(), "'echo TOKEN | kvd cluster join -'") {
		t.Error(err)
	}
	if got := s.left(); !slices.Equal(got, []string{"member"}) {
		t.Errorf("left are %v", got)
	}
}

func TestRejoinReportsUnreadableSystemdCredential(t *testing.T) {
	c := &config.Config{}
	c.ClientTLS.TrustedCAFile, c.ClientTLS.CertFile, c.ClientTLS.KeyFile = "/ca", "credential:crt", "credential:key"
	c.ClientTLS.ClientCertAuth = true
	_, err := dialCluster(t.Context(), apiclient.Credentials{}, []string{"https://127.0.0.1:1"}, c)
	if err == nil || !strings.Contains(err.Error(), "only the service can read credential:crt; specify a file with --cert") {
		t.Error(err)
	}
}

func TestHostThatHasMovedRejoinsAtItsNewAddress(t *testing.T) {
	self := identity{PeerURLs: []string{"http://10.0.1.2:2380"}, Addresses: []string{"10.0.1.2", "10.0.9.2"}}
	for known, want := range map[string]string{
		"http://10.0.0.2:2380": "http://10.0.1.2:2380", // The host has moved.
		"http://10.0.9.2:2380": "http://10.0.9.2:2380", // "member update" has chosen its other address
		"http://kvd2:2380":     "http://kvd2:2380",
	} {
		if got := self.reachedAt([]string{known}); !slices.Equal(got, []string{want}) {
			t.Errorf("known at %s, it is added at %s", known, got)
		}
	}
}

func TestDataIsSetAsideTwiceWithinASecond(t *testing.T) {
	data, log := t.TempDir(), filepath.Join(t.TempDir(), "log")
	testkit.Must(t, os.Mkdir(filepath.Join(data, "member.bad-19700101T000000Z-tls"), 0o700))
	testkit.Must(t, os.Mkdir(log+".bad-19700101T000001Z", 0o700))
	if date := (&bootstrap.OldMember{Paths: []string{log}}).AsideDate(time.Unix(0, 0), data); date != "19700101T000002Z" {
		t.Errorf("the date is %s", date)
	}
}

// runAsService makes the member a running one, whose service the command controls.
func (f *rejoinFixture) runAsService() {
	f.fakeCluster.down = nil
	f.adjust = func(r *rejoin) {
		r.supervisor = fakeService{systemdSupervisor{Printer: r.Printer}, f.fakeCluster}
		r.running, r.serving, r.self.Addresses = true, true, []string{"10.0.0.3"}
	}
}

func TestCorruptMemberIsRemovedBeforeItsServiceStops(t *testing.T) {
	s := newRejoinFixture(t)
	s.runAsService()
	s.fakeCluster.alarmed = []member.ID{s.id}
	testkit.Must(t, s.run())
	s.wantRejoined("remove "+s.id.String(), "disarm "+s.id.String(), "stop", "add learner abc", "start")
	testkit.Contains(t, s.output.String(), "has rejoined the cluster as member abc")
}

func TestRemovedMemberRejoinsWhileTheWholeClusterHasAnAlarm(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.all, s.fakeCluster.alarmed = s.fakeCluster.all[:2], []member.ID{0}
	testkit.Must(t, s.run())
	testkit.Contains(t, s.output.String(), "it again, as a learner")
	testkit.Contains(t, s.output.String(), "The cluster still has a CORRUPT alarm")
}

func TestVoterIsNotAddedAtTheCostOfQuorum(t *testing.T) {
	for name, change := range map[string]func(*fakeCluster){
		"beside one member":   func(c *fakeCluster) { c.all = c.all[:1] },
		"beside a dead voter": func(c *fakeCluster) { c.all, c.down = c.all[:2], []member.ID{2} },
	} {
		s := newRejoinFixture(t)
		s.rejoin.Voter = true
		change(s.fakeCluster)
		testkit.Must(t, s.run())
		note := testkit.Value(bootstrap.ReadRejoin(s.options.DataDir))(t)
		if !slices.Equal(s.fakeCluster.done, []string{"add learner abc"}) || !note.Promote {
			t.Errorf("%s: %v, to be promoted: %v", name, s.fakeCluster.done, note.Promote)
		}
	}
}

func TestDataFromBeforeARestoreIsSetAside(t *testing.T) {
	s := newRejoinFixture(t)
	before := slices.Clone(s.fakeCluster.all)
	s.fakeCluster.id, s.fakeCluster.all = 9, s.fakeCluster.all[:2]
	s.adjust = func(r *rejoin) { r.old.Members = before }
	testkit.Must(t, s.run())
	s.wantRejoined("add learner abc")
	if got := s.left(); !slices.Equal(got, []string{"kvd-rejoin.json", "member.bad"}) {
		t.Errorf("left are %v", got)
	}
	testkit.Contains(t, s.output.String(), "leave the cluster")
}

// Hosts that were bootstrapped alone with the default settings have the same IDs and peer URLs.
func TestRejoinDoesNotLeaveWorkingCluster(t *testing.T) {
	for _, returnsDuringPrompt := range []bool{false, true} {
		s := newRejoinFixture(t)
		s.fakeCluster.id, s.fakeCluster.all = 7, s.fakeCluster.all[:1]
		s.adjust = func(r *rejoin) {
			r.initial, r.options.Endpoints, r.options.Yes = s.fakeCluster.all, []string{"http://10.0.0.1:2379"}, false
			isConfirmed := false
			r.confirmed = func() (bool, error) { isConfirmed = true; return true, nil }
			r.mayLeave = func(context.Context, []member.Member) error {
				if isConfirmed == returnsDuringPrompt {
					return errLost
				}
				return nil
			}
		}
		if err := s.run(); !errors.Is(err, errLost) || s.fakeCluster.done != nil {
			t.Errorf("%v, after %q", err, s.fakeCluster.done)
		}
	}
}

func TestRejoinExplainsRequiredLogin(t *testing.T) {
	testkit.Contains(t, withAdvice(rpctypes.ErrUserNotFound).Error(), "--user root")
}

func TestSplitBrainAtLocalhostIsJoined(t *testing.T) {
	s := newRejoinFixture(t)
	localhost := []string{"http://localhost:2380"}
	s.fakeCluster.all = []member.Member{{ID: s.id, Name: "n1", PeerURLs: localhost}}
	s.rejoin.Endpoints = []string{"10.0.0.1:2379"}
	s.adjust = func(r *rejoin) {
		r.old.Members, r.self.Recorded = []member.Member{{ID: s.id, Name: "n3", PeerURLs: localhost}}, localhost
		r.initial = []member.Member{{Name: "n1", PeerURLs: []string{"http://10.0.0.1:2390"}}}
	}
	if err := s.run(); err == nil || !strings.Contains(err.Error(), "set listen-peer-urls") {
		t.Errorf("with a closed peer port: %v", err)
	}
	s.fakeCluster.listening = []string{"http://10.0.0.1:2380"}
	testkit.Must(t, s.run())
	if want := []string{"update http://10.0.0.1:2380", "add learner abc"}; !slices.Equal(s.fakeCluster.done, want) || s.fakeCluster.all[1].PeerURLs[0] != ownURL {
		t.Errorf("done is %q, the members are %v", s.fakeCluster.done, s.fakeCluster.all)
	}
}

func TestHostFromBeforeItsReplacementReplacesItsSuccessor(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.all[2].ID, s.fakeCluster.down = 0x77, []member.ID{0x77}
	testkit.Must(t, s.run())
	s.wantRejoined("remove 77", "add learner abc")
}

// Autopilot has replaced the member, whose data still lists it as a voter.
func TestReplacedVoterRejoinsAsASpare(t *testing.T) {
	s := newRejoinFixture(t)
	s.fakeCluster.all[2] = member.Member{ID: 4, Name: "n4", PeerURLs: []string{"http://10.0.0.4:2380"}}
	s.adjust = func(r *rejoin) { r.spare = true }
	testkit.Must(t, s.run())
	if next := testkit.Value(bootstrap.ReadRejoin(s.options.DataDir))(t); next.Promote {
		t.Error("the spare is to be promoted to a fourth voter")
	}
}

func TestRejoinRecordsTheVacancyOfAVoter(t *testing.T) {
	for _, alarmed := range []bool{false, true} {
		s := newRejoinFixture(t)
		if alarmed {
			s.fakeCluster.alarmed = []member.ID{s.id}
		}
		testkit.Must(t, s.run())
		if v := (survey.Cluster{Members: survey.MembersOf(s.fakeCluster.all), Record: s.fakeCluster.record}).Vacancy(); !v.Awaits("n3") {
			t.Errorf("with an alarm: %t; the vacancy is %+v", alarmed, v)
		}
	}
}

func TestOrderOfRejoinsAfterARecoveryDoesNotChangeTheRoles(t *testing.T) {
	for _, wasSpare := range []bool{false, true} {
		for voters := 1; voters <= 2; voters++ {
			s := newRejoinFixture(t)
			before := append(slices.Clone(s.fakeCluster.all), member.Member{ID: 4, Name: "n4"})
			before[2].Learner, before[3].Learner = wasSpare, !wasSpare
			s.fakeCluster.all = s.fakeCluster.all[:voters]
			s.fakeCluster.all[voters-1].ID += member.ID(voters-1) * 10 // The second voter has rejoined.
			s.adjust = func(r *rejoin) { r.spare, r.old.Members = true, before }
			testkit.Must(t, s.run())
			if note := testkit.Value(bootstrap.ReadRejoin(s.options.DataDir))(t); note.Promote == wasSpare {
				t.Errorf("was a spare: %t; beside %d voters, promote is %t", wasSpare, voters, note.Promote)
			}
		}
	}
}

func TestVoterThatAnOperatorHasRemovedCanReturnAsASpare(t *testing.T) {
	s := newRejoinFixture(t)
	before := slices.Clone(s.fakeCluster.all)
	s.fakeCluster.all = s.fakeCluster.all[:2]
	s.adjust = func(r *rejoin) { r.spare, r.old.Members = true, before }
	testkit.Must(t, s.run())
	testkit.Contains(t, s.output.String(), "as a learner that is not promoted")
}

func TestInterruptedRejoinKeepsTheRoleOfASpare(t *testing.T) {
	for _, c := range []struct {
		name     string
		promoted bool // the spare has become a voter
		wiped    bool
	}{
		{"a spare", false, false},
		{"a wiped spare", false, true},
		{"a promoted spare", true, false},
		{"a wiped promoted spare", true, true},
	} {
		for _, fail := range []string{"remove", "add", ""} {
			s := newRejoinFixture(t)
			s.fakeCluster.fail = fail
			if !c.promoted {
				s.fakeCluster.all[2].Learner = true
				s.fakeCluster.all = append(s.fakeCluster.all, member.Member{ID: 4, Name: "n4", PeerURLs: []string{"http://10.0.0.4:2380"}})
			}
			if c.wiped {
				testkit.Must(t, os.RemoveAll(filepath.Join(s.options.DataDir, "member")))
			}
			s.adjust = func(r *rejoin) {
				r.spare = true
				for i := range r.old.Members {
					r.old.Members[i].Learner = !c.promoted
				}
			}
			if err := s.run(); errors.Is(err, errLost) != (fail != "") {
				t.Fatalf("%s, interrupted at %q: %v", c.name, fail, err)
			}
			testkit.Must(t, s.run())
			if note := testkit.Value(bootstrap.ReadRejoin(s.options.DataDir))(t); note.Promote != c.promoted {
				t.Errorf("%s, interrupted at %q: promote is %v", c.name, fail, note.Promote)
			}
		}
	}
}

func TestDialClusterAcceptsUnixSocket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	fakeetcd.New(&fakeetcd.Member{Members: []*pb.Member{{ID: 1, Name: "a"}}}).Listen(t, "unix", path)
	c := testkit.Value(dialCluster(t.Context(), apiclient.Credentials{}, []string{"unix://" + path}, &config.Config{}))(t)
	defer c.close()
	if cluster, members, err := c.members(t.Context()); err != nil || cluster != fakeetcd.ClusterID || len(members) != 1 {
		t.Errorf("cluster %v, members %v: %v", cluster, members, err)
	}
}

func TestRejoinGivesUpDataForANewClusterOnlyAtThePrompt(t *testing.T) {
	s := newRejoinFixture(t)
	before := slices.Clone(s.fakeCluster.all)
	s.fakeCluster.id, s.fakeCluster.all, s.fakeCluster.isNew = 9, s.fakeCluster.all[:1], true
	s.adjust = func(r *rejoin) { r.old.Members = before }
	testkit.Contains(t, fmt.Sprint(s.run()), "nothing was changed", "bootstrapped empty", "without --yes")
	s.rejoin.Yes, s.reply = false, true
	testkit.Must(t, s.run())
	testkit.Contains(t, s.output.String(), "shows no link to this data", "Start kvd now")
}

func TestRejoinJudgesAClusterOfUnknownOriginByItsPosition(t *testing.T) {
	for name, c := range map[string]struct {
		own      int64
		cluster  member.Position
		accepted bool
	}{
		"a small snapshot":     {3, member.Position{Index: 4, Revision: 2}, true},
		"an old snapshot":      {900, member.Position{Index: 4, Revision: 500}, true},
		"many entries since":   {900, member.Position{Index: 5000, Revision: 800}, true},
		"unreadable data":      {0, member.Position{Index: 4, Revision: 2}, true},
		"a new cluster":        {2, member.Position{Index: 4, Revision: 1}, false},
		"a new cluster in use": {900, member.Position{Index: 54, Revision: 50}, false},
		"no response":          {900, member.Position{}, false},
	} {
		s := newRejoinFixture(t)
		before := slices.Clone(s.fakeCluster.all)
		s.fakeCluster.id, s.fakeCluster.all, s.fakeCluster.position = 9, s.fakeCluster.all[:1], c.cluster
		s.adjust = func(r *rejoin) {
			if r.old.Revision != 1 {
				t.Errorf("the empty database is at revision %d", r.old.Revision)
			}
			r.old.Members, r.old.Revision = before, c.own
		}
		if err := s.run(); (err == nil) != c.accepted {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestRejoinDoesNotTakeEqualIDsForALink(t *testing.T) {
	for name, c := range map[string]struct {
		change   func(f *fakeCluster)
		isLinked bool
	}{
		"an initial member":    {func(f *fakeCluster) { f.unused = f.all[2].ID }, false},
		"its successor":        {func(f *fakeCluster) { f.all[2].ID, f.unused, f.down = 7, 7, []member.ID{7} }, false},
		"a later member":       {func(f *fakeCluster) { f.all = f.all[:2] }, false},
		"the original cluster": {func(*fakeCluster) {}, true},
		"a removed member":     {func(f *fakeCluster) { f.remove(f.all[2].ID) }, true},
		"a restored cluster":   {func(f *fakeCluster) { f.unused, f.isNew = f.all[2].ID, false }, true},
	} {
		t.Run(name, func(t *testing.T) {
			s := newRejoinFixture(t)
			stored := slices.Clone(s.fakeCluster.all)
			stored[2].ClientURLs = []string{"http://n3"}
			s.adjust = func(r *rejoin) { r.old.Members = stored }
			s.fakeCluster.isNew = true
			c.change(s.fakeCluster)
			if !c.isLinked {
				testkit.Contains(t, fmt.Sprint(s.run()), "nothing was changed", "bootstrapped again", "without --yes")
				s.rejoin.Yes, s.reply = false, true
			}
			testkit.Must(t, s.run())
			if strings.Contains(s.output.String(), "shows no link") == c.isLinked {
				t.Errorf("the output is:\n%s", s.output.String())
			}
		})
	}
}

func TestRejoinSurvivesTheOperatorsSlips(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	s := newRejoinFixture(t)
	c := s.fakeCluster
	s.rejoin.Yes = false
	duringPrompt := func() {}
	s.adjust = func(r *rejoin) {
		r.supervisor = fakeService{systemdSupervisor{Printer: r.Printer}, c}
		r.confirmed = func() (bool, error) { duringPrompt(); return true, nil }
	}
	changes := []func(){
		func() { c.id++ },                                    // The endpoints lead to another cluster.
		func() { c.down = nil },                              // The member runs on another host.
		func() { c.alarmed = []member.ID{1, 2} },             // It has the only good data.
		func() { c.all[2].ID, c.down = 77, []member.ID{77} }, // Someone else has replaced it.
		func() { c.all[2].Learner = true },                   // It has another role.
	}
	for _, i := range random.Perm(len(changes)) {
		before := *c
		before.all = slices.Clone(c.all)
		duringPrompt = changes[i]
		if err := s.run(); err == nil || c.done != nil || !slices.Equal(s.left(), []string{"member"}) {
			t.Fatalf("change %d during the prompt: %v, after %q", i, err, c.done)
		}
		*c = before
	}
	duringPrompt = func() {}
	c.down = append(c.down, c.next)
	for _, step := range []string{"remove", "stop", "add", "start"} {
		c.fail = step
		if err := s.run(); !errors.Is(err, errLost) {
			t.Fatalf("interrupted at %s: %v", step, err)
		}
	}
	testkit.Must(t, s.run())
	c.down = nil
	testkit.Contains(t, fmt.Sprint(s.run()), "nothing was changed", "is running") // too late
	c.done = slices.DeleteFunc(c.done, func(step string) bool { return step == "stop" })
	s.wantRejoined("remove "+s.id.String(), "add learner abc", "start")
}

func TestRejoinNamesTheLostVoterThatPreventsTheAddition(t *testing.T) {
	s := newRejoinFixture(t)
	c := s.fakeCluster
	s.rejoin.RetryFor = -1
	for id := member.ID(4); id <= 6; id++ {
		name := "n" + id.String()
		c.all = append(c.all, member.Member{ID: id, Name: name, PeerURLs: []string{"http://" + name}, Learner: id == 6})
	}
	c.down, c.isEtcd35 = append(c.down, 5), true
	testkit.Contains(t, fmt.Sprint(s.run()), "max-learners counts as 1", "start or remove n5")
	testkit.Must(t, c.remove(6))
	testkit.Contains(t, fmt.Sprint(s.run()), "etcd 3.5 adds no member", "start or remove n5")
	testkit.Must(t, c.remove(5))
	testkit.Must(t, s.run())
}

func TestJoinReadsItsDataAgainOnlyAfterAPrompt(t *testing.T) {
	s := newRejoinFixture(t)
	j := &join{setup: setup{data: &dataDirectory{layout: s.options, member: s.id}}, checked: map[member.ID]string{}}
	first := j.checkData(t.Context())
	testkit.Must(t, os.WriteFile(s.options.Paths().Database, []byte(strings.Repeat("x", 1<<16)), 0o600))
	if second := j.checkData(t.Context()); first != "" || second != "" {
		t.Errorf("found %q, and then %q", first, second)
	}
	clear(j.checked)
	testkit.Contains(t, j.checkData(t.Context()), "it is damaged")
}
