package bootstrap

import (
	"errors"
	"os"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// otherCluster returns a cluster that m2 and m3 are running, and to which m1 has been added.
func otherCluster() *fakePeers {
	members := []member.Member{
		{ID: 7, PeerURLs: []string{"http://127.0.0.1:31191"}},
		{ID: 8, Name: "m2", PeerURLs: []string{"http://127.0.0.1:31192"}, ClientURLs: []string{"http://127.0.0.1:1"}},
		{ID: 9, Name: "m3", PeerURLs: []string{"http://127.0.0.1:31193"}, ClientURLs: []string{"http://127.0.0.1:2"}},
	}
	return &fakePeers{
		cluster:  42,
		members:  map[string][]member.Member{"http://127.0.0.1:31193": members},
		versions: map[string]string{"http://127.0.0.1:31193": "3.7.0"},
	}
}

func TestBootstrapIsRejectedIfRunningClusterListsMember(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	o.Peers = otherCluster()
	expectRejection(t, o, ErrCluster, "http://127.0.0.1:31193 is in cluster 2a", "set initial-cluster-state=existing to join it")

	unrelated := otherCluster()
	unrelated.members["http://127.0.0.1:31193"] = unrelated.members["http://127.0.0.1:31193"][1:]
	o.Peers = unrelated
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
}

// One host still runs the previous cluster.
func TestOneHostInAnotherClusterDoesNotBlockBootstrap(t *testing.T) {
	old := otherCluster()
	members := old.members["http://127.0.0.1:31193"]
	members[0].Name, members[0].ClientURLs = "m1", []string{"http://127.0.0.1:3"}
	o := initialMember(t.TempDir(), "m1")
	o.Peers, old.token = old, member.TokenDigest(o.Token)
	for range 2 { // The second time, the member's data exists and the options say that the cluster exists.
		m := testkit.Value(Open(t.Context(), o))(t)
		if m.Cluster == old.cluster {
			t.Error("it has joined the old cluster")
		}
		testkit.Must(t, m.Close())
		o.Existing = true
	}
	// If most hosts run the old cluster, they may be about to bootstrap the new one as well. The
	// error is not ErrCluster, which would mean that a restart cannot help.
	old.members["http://127.0.0.1:31192"] = members
	o = initialMember(t.TempDir(), "m1")
	o.Peers = old
	expectRejection(t, o, ErrElsewhere, "is in cluster 2a", "bootstrap a new one on all hosts")
	if _, err := Open(t.Context(), o); errors.Is(err, ErrCluster) {
		t.Error(err)
	}
}

func TestNewTokenBootstrapsReplacementOfRunningCluster(t *testing.T) {
	old := running()
	members := old.members[at1]
	members[2].Name, members[2].ClientURLs = "m3", []string{"http://127.0.0.1:3"}
	members[0].ID = member.NewID(members[0].PeerURLs, "old") // The other members were added later.
	o := initialMember(t.TempDir(), "m3")
	o.Peers, o.Token = old, "old"
	expectRejection(t, o, ErrElsewhere, "with another initial-cluster-token")

	out := &testkit.Log{}
	o.Token, o.Logger = "new", out.Logger()
	for range 2 { // The member may restart before the others follow.
		m := testkit.Value(Open(t.Context(), o))(t)
		testkit.Must(t, m.Close())
	}
	if !strings.Contains(out.String(), "bootstrapping a new cluster and waiting for the others to follow") {
		t.Error(out)
	}

	members[2].ClientURLs = nil // The member has never run in that cluster, so its token is probably a typo.
	o.DataDir = t.TempDir()
	expectRejection(t, o, ErrElsewhere)
}

func TestEmptyInitialMemberIsRejectedIfPeerWasRestored(t *testing.T) {
	restored := otherCluster()
	restored.members[at3][0].Name = "m1"
	restored.history.Origin = member.Position{Index: 3, Revision: 1_000_000_004}
	o := initialMember(t.TempDir(), "m1")
	o.Peers = restored
	expectRejection(t, o, ErrCluster, at3+" was restored at revision 1000000004", "restore the same one here, too")
}

func TestEmptyMemberDoesNotBootstrapBesideAClusterThatContinuedWithoutIt(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	first := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, first.Close())
	survivor := otherCluster()
	survivor.members[at3] = survivor.members[at3][2:]
	o.DataDir, o.Peers = t.TempDir(), survivor

	survivor.cluster = first.Cluster
	expectRejection(t, o, ErrCluster, at3+" and has removed this member", "kvd member rejoin")

	survivor.cluster, survivor.token = 42, member.TokenDigest(o.Token)
	survivor.history.Origin = member.Position{Index: 1, Revision: 1_000_000_004}
	expectRejection(t, o, ErrCluster, at3+" and was restored without this member", "kvd member rejoin")

	o.Token = "another"
	testkit.Must(t, testkit.Value(Open(t.Context(), o))(t).Close())
}

func TestRestartedInitialMembersKeepTheirCluster(t *testing.T) {
	for _, existing := range []bool{false, true} { // Many operators set this after the first start.
		o := initialMember(t.TempDir(), "m1")
		o.Peers = &fakePeers{}
		m := testkit.Value(Open(t.Context(), o))(t)
		id, cluster := m.ID, m.Cluster
		testkit.Must(t, m.Close())
		for _, peers := range []*fakePeers{
			{},
			{cluster: cluster, members: map[string][]member.Member{"http://127.0.0.1:31193": {{ID: id, PeerURLs: o.Advertised}}}},
		} {
			o.Peers, o.Existing = peers, existing
			m := testkit.Value(Open(t.Context(), o))(t)
			if m.ID != id || m.Cluster != cluster || len(changes(t, m)) != 3 {
				t.Errorf("it is member %s of %s now", m.ID, m.Cluster)
			}
			testkit.Must(t, m.Close())
		}
	}
}

// At the first start, no peer responded and initial-cluster-state was wrong.
func TestMistakenBootstrapIsAbandoned(t *testing.T) {
	for name, cut := range map[string]func(o Options) error{
		"at once":                        func(Options) error { return nil },
		"after a try that was cut short": func(o Options) error { return os.Remove(o.Paths().Database) },
	} {
		t.Run(name, func(t *testing.T) {
			o := initialMember(t.TempDir(), "m1")
			o.Peers = &fakePeers{}
			m, err := Open(t.Context(), o)
			testkit.Must(t, err)
			testkit.Must(t, m.Close())
			o.Peers = otherCluster()
			expectRejection(t, o, ErrCluster, "set initial-cluster-state=existing to join it")
			testkit.Must(t, cut(o))
			o.Existing = true
			for range 2 {
				m, err = Open(t.Context(), o)
				testkit.Must(t, err)
				if m.ID != 7 || m.Cluster != 42 || len(entries(t, m)) > 0 || len(m.Remotes) != 3 {
					t.Errorf("it is member %s of %s with %d entries, and knows %v", m.ID, m.Cluster, len(entries(t, m)), m.Remotes)
				}
				testkit.Must(t, m.Close())
			}
		})
	}
}

func TestMistakenBootstrapIsAbandonedWithSRVDiscovery(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	o.Cluster, o.SRV, o.Advertised = nil, SRV{Domain: "ex"}, []string{"http://n1.ex:2380"}
	o.Resolver = &zone{
		hosts:   hosts{"n1.ex": "10.0.0.1", "n2.ex": "10.0.0.2"},
		records: []string{"_etcd-server._tcp.ex n1.ex. 2380", "_etcd-server._tcp.ex n2.ex. 2380"},
	}
	o.Peers = &fakePeers{}
	m, err := Open(t.Context(), o)
	testkit.Must(t, err)
	testkit.Must(t, m.Close())
	const other = "http://n2.ex:2380"
	o.Existing = true
	o.Peers = &fakePeers{
		cluster:  42,
		members:  map[string][]member.Member{other: {{ID: 7, PeerURLs: o.Advertised}, {ID: 8, PeerURLs: []string{other}}}},
		versions: map[string]string{other: "3.7.0"},
	}
	m, err = Open(t.Context(), o)
	testkit.Must(t, err)
	defer m.Close()
	if m.ID != 7 || m.Cluster != 42 {
		t.Errorf("it is member %s of %s", m.ID, m.Cluster)
	}
}

func TestClusterThatHadLeaderIsNeverAbandoned(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	o.Peers = &fakePeers{}
	m, err := Open(t.Context(), o)
	testkit.Must(t, err)
	cluster := m.Cluster
	testkit.Must(t, m.Log.Append(nil, []*raftpb.Entry{{Term: new(uint64(2)), Index: new(uint64(4))}}, true))
	testkit.Must(t, m.Close())
	o.Peers, o.Existing = otherCluster(), true
	m, err = Open(t.Context(), o)
	testkit.Must(t, err)
	defer m.Close()
	if m.Cluster != cluster || len(entries(t, m)) != 4 {
		t.Errorf("it is in cluster %s, with %d entries", m.Cluster, len(entries(t, m)))
	}
}

func TestInitialMembersThatDisagreeAreRejected(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	o.complete()
	self := member.NewID(o.Advertised, o.Token)
	err := o.peerQuery().checkOtherCluster("http://m3", member.Report{Cluster: 42, Members: []member.Member{{ID: self, PeerURLs: o.Advertised}}}, 43, self)
	var runs *otherClusterError
	if !errors.As(err, &runs) || !strings.Contains(err.Error(), "give all its members the same initial-cluster") {
		t.Error(err)
	}
}
