package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const (
	at1 = "http://127.0.0.1:31191"
	at2 = "http://127.0.0.1:31192"
	at3 = "http://127.0.0.1:31193"
)

// running returns a cluster of two running members, to which m3 has been added.
func running() *fakePeers {
	members := []member.Member{
		{ID: 0x11, PeerURLs: []string{at1}, Name: "m1", ClientURLs: []string{"http://127.0.0.1:1"}},
		{ID: 0x22, PeerURLs: []string{at2}, Name: "m2", ClientURLs: []string{"http://127.0.0.1:2"}},
		{ID: 0x33, PeerURLs: []string{at3}},
	}
	return &fakePeers{
		cluster:   0xabc,
		members:   map[string][]member.Member{at1: members, at2: members},
		versions:  map[string]string{at1: "3.7.0", at2: "3.7.0"},
		downgrade: map[string]bool{at1: false, at2: false},
	}
}

// joiner returns the options of m3, which has been added to the cluster.
func joiner(dir string, n *fakePeers) Options {
	o := initialMember(dir, "m3")
	o.Existing, o.Token, o.Peers = true, "of no effect", n
	return o
}

// No entry or snapshot contains the cluster's origin, but the member needs it as leader to reject
// members with diverged data.
func TestJoinerStoresClusterOrigin(t *testing.T) {
	restored := running()
	restored.history.Origin = member.Position{Index: 2, Revision: 17}
	dir := t.TempDir()
	for _, n := range []*fakePeers{restored, {}} { // No peer responds at the second start.
		m := testkit.Value(Open(t.Context(), joiner(dir, n)))(t)
		if m.Origin != restored.history.Origin {
			t.Errorf("it began with %s", m.Origin)
		}
		testkit.Must(t, m.Close())
	}
}

func TestJoinerStartsWithEmptyWAL(t *testing.T) {
	o := joiner(t.TempDir(), running())
	var said []string
	o.Progress = func(text string) { said = append(said, text) }
	m := testkit.Value(Open(t.Context(), o))(t)
	if m.ID != 0x33 || m.Cluster != 0xabc || !m.New {
		t.Errorf("member %s of cluster %s, new %v; IDs are those of the cluster", m.ID, m.Cluster, m.New)
	}
	if len(m.Remotes) != 3 {
		t.Errorf("remotes %v, want all that the cluster told of", m.Remotes)
	}
	hard, _, err := m.Log.InitialState()
	testkit.Must(t, err)
	if all := entries(t, m); len(all) > 0 || hard.GetTerm() > 0 || hard.GetCommit() > 0 {
		t.Errorf("entries %v, hard state %v", all, hard)
	}
	if c := m.Machine.Members().ConfState(); len(c.GetVoters())+len(c.GetLearners()) > 0 {
		t.Errorf("configuration %v", c)
	}
	if !slices.Contains(said, "asking "+at1+" for the members") {
		t.Errorf("it said %q", said)
	}
	testkit.Must(t, m.Close())
}

// The joining member's WAL exists but is still empty.
func TestJoinerThatWasNeverContactedStartsAgain(t *testing.T) {
	again := func(t *testing.T, o Options) *Member {
		t.Helper()
		m := testkit.Value(Open(t.Context(), o))(t)
		if m.ID != 0x33 || m.Cluster != 0xabc || m.New || len(entries(t, m)) > 0 {
			t.Errorf("member %s of cluster %s, new %v, entries %v", m.ID, m.Cluster, m.New, entries(t, m))
		}
		testkit.Must(t, m.Close())
		return m
	}
	made := func(t *testing.T) Options {
		o := joiner(t.TempDir(), running())
		m := testkit.Value(Open(t.Context(), o))(t)
		testkit.Must(t, m.Close())
		return o
	}
	t.Run("the others respond", func(t *testing.T) {
		if m := again(t, made(t)); len(m.Remotes) != 3 {
			t.Errorf("remotes %v", m.Remotes)
		}
	})
	t.Run("no member responds", func(t *testing.T) {
		o := made(t)
		o.Peers = nil
		if m := again(t, o); len(m.Remotes) > 0 {
			t.Errorf("remotes %v", m.Remotes)
		}
	})
	t.Run("another cluster responds", func(t *testing.T) {
		o := made(t)
		n := running()
		n.cluster++
		o.Peers = n
		if m := again(t, o); len(m.Remotes) > 0 {
			t.Errorf("remotes %v", m.Remotes)
		}
	})
	t.Run("it knows a term", func(t *testing.T) {
		o := made(t)
		m := testkit.Value(Open(t.Context(), o))(t)
		testkit.Must(t, m.Log.Append(&raftpb.HardState{Term: new(uint64(7)), Vote: new(uint64), Commit: new(uint64)}, nil, true))
		testkit.Must(t, m.Close())
		o.Existing = false // This is now ignored, because an initial member never has a term without entries.
		again(t, o)
	})
	t.Run("the options say that it begins a cluster", func(t *testing.T) {
		o := made(t)
		o.Existing = false
		expectRejection(t, o, ErrCluster, "http://127.0.0.1:31191 is in cluster abc", "initial-cluster-state=existing")
		o.Peers = nil
		expectRejection(t, o, ErrInconsistent, "member 33 of cluster abc", "initial-cluster-state=existing")
	})
}

// The first start is interrupted before the WAL exists.
func TestInterruptedFirstStartOfJoinerIsRepeated(t *testing.T) {
	o := joiner(t.TempDir(), running())
	ctx, cancel := context.WithCancel(t.Context())
	o.Progress = func(text string) {
		if strings.HasPrefix(text, "opening the database") {
			cancel()
		}
	}
	if m, err := Open(ctx, o); !errors.Is(err, context.Canceled) {
		t.Fatalf("%v, %v", m, err)
	}
	if wal.Exists(o.Paths().Log) {
		t.Fatal("there is a log")
	}
	o.Progress = nil
	m := testkit.Value(Open(t.Context(), o))(t)
	if m.ID != 0x33 || !m.New || len(m.Remotes) != 3 {
		t.Errorf("member %s, new %v, remotes %v", m.ID, m.New, m.Remotes)
	}
	testkit.Must(t, m.Close())
}

func TestJoinChecksMembersAndVersions(t *testing.T) {
	everywhere := func(n *fakePeers, version string) { n.versions = map[string]string{at1: version, at2: version} }
	for _, c := range []struct {
		name   string
		change func(o *Options, n *fakePeers)
		want   string // expected in the error; "" for success
	}{
		{"as it is", func(*Options, *fakePeers) {}, ""},
		{"one is down", func(_ *Options, n *fakePeers) {
			delete(n.members, at1)
			delete(n.versions, at1)
			delete(n.downgrade, at1)
		}, ""},
		{"one is silent", func(_ *Options, n *fakePeers) { n.silent = map[string]bool{at1: true} }, ""},
		{"one has not decided on a version", func(_ *Options, n *fakePeers) { n.versions[at1] = "not_decided" }, ""},
		{"an older cluster", func(_ *Options, n *fakePeers) { everywhere(n, "3.0.0") }, ""},
		{"by other URLs of the same addresses", func(o *Options, n *fakePeers) {
			o.Cluster = seed("m1=http://one.example:31191,m2=" + at2 + ",m3=http://three.example:31193")
		}, ""},
		{"a downgrade to this version", func(_ *Options, n *fakePeers) {
			everywhere(n, "3.8.0")
			n.downgrade[at1] = true
		}, ""},

		{"not in the initial cluster", func(o *Options, _ *fakePeers) { o.Name = "m4" }, `couldn't find local name "m4" in the initial cluster configuration`},
		{"one URL twice", func(o *Options, _ *fakePeers) { o.Cluster[0].PeerURLs = o.Cluster[1].PeerURLs }, "has duplicate url"},
		{
			"discovery", func(o *Options, _ *fakePeers) { o.Discovery.Endpoints = []string{"127.0.0.1:1"} },
			"discovery URL should not be set when joining existing initial cluster",
		},
		{
			"nobody is there", func(_ *Options, n *fakePeers) { n.members = nil },
			"cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
		},
		{
			"a cluster of nobody", func(_ *Options, n *fakePeers) { n.members[at1] = nil },
			"cannot fetch cluster info from peer urls: failed to get raft cluster member(s) from the given URLs",
		},
		{
			"it was not added", func(_ *Options, n *fakePeers) { n.members[at1] = n.members[at1][:2] },
			"error validating peerURLs [11=http://127.0.0.1:31191 22=http://127.0.0.1:31192]: member count is unequal",
		},
		{
			"it was added elsewhere", func(o *Options, _ *fakePeers) { o.Cluster[2].PeerURLs = []string{"http://127.0.0.1:9"} },
			`PeerURLs: no match found for existing member (33, [http://127.0.0.1:31193]), last resolver error (resolved urls: "http://127.0.0.1:31193" != "http://127.0.0.1:9")`,
		},
		{
			"it has run before", func(_ *Options, n *fakePeers) { n.members[at1][2].ClientURLs = []string{"http://127.0.0.1:3"} },
			"member 33 has run before, but its data is missing",
		},
		{
			"it was added by fewer URLs", func(o *Options, _ *fakePeers) {
				o.Cluster[2].PeerURLs = append(slices.Clone(o.Cluster[2].PeerURLs), "http://127.0.0.1:9")
			},
			"last resolver error (len(",
		},
		{"a name that is not known", func(o *Options, _ *fakePeers) { o.Cluster[2].PeerURLs = []string{"http://gone.example:31193"} }, "no such host"},
		{
			"a newer cluster", func(_ *Options, n *fakePeers) { n.versions[at2] = "3.8.0" },
			"incompatible with current running cluster: m2 reports cluster version 3.8.0, but this member supports 3.0.0 to 3.7.0",
		},
		{"an ancient cluster", func(_ *Options, n *fakePeers) { n.versions[at2] = "2.3.0" }, "incompatible with current running cluster"},
		{
			"a downgrade to another version", func(_ *Options, n *fakePeers) { n.downgrade[at1] = true },
			"this member supports 3.8.0 to 3.8.0",
		},
		{
			"nobody knows the version", func(_ *Options, n *fakePeers) { n.versions = map[string]string{at1: "not_decided"} },
			"incompatible with current running cluster: no member reported the cluster version",
		},
		{"a learner", func(_ *Options, n *fakePeers) { n.members[at1][2].Learner = true }, ""},
		{"too many learners", func(_ *Options, n *fakePeers) {
			n.members[at1][1].Learner, n.members[at1][2].Learner = true, true
		}, "membership: too many learner members in cluster"},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := running()
			o := joiner(filepath.Join(t.TempDir(), "data"), n)
			o.Resolver = hosts{"one.example": "127.0.0.1", "three.example": "127.0.0.1"}
			c.change(&o, n)
			synctest.Test(t, func(t *testing.T) {
				o.complete()
				began := time.Now()
				born, err := (candidate{&o}).find(t.Context())
				switch {
				case c.want != "" && (err == nil || !strings.Contains(err.Error(), c.want)):
					t.Errorf("%v\nwant %s", err, c.want)
				case c.want == "" && err != nil:
					t.Error(err)
				case c.want == "" && (born.self != 0x33 || born.cluster != 0xabc || len(born.changes) > 0):
					t.Errorf("%+v", born)
				}
				if took, limit := time.Since(began), membersTimeout+2*requestTimeout+resolveLimit; took > limit {
					t.Errorf("it took %v", took)
				}
			})
		})
	}
}

func TestJoinUsesFirstResponse(t *testing.T) {
	n := running()
	o := joiner(t.TempDir(), n)
	o.complete()
	_, err := (candidate{&o}).find(t.Context())
	testkit.Must(t, err)
	asked := fmt.Sprint(n.asked)
	if strings.Contains(asked, "members "+at2) || strings.Contains(asked, "downgrade "+at2) || !strings.Contains(asked, "version "+at2) {
		t.Error(asked)
	}
	if strings.Contains(asked, at3) {
		t.Errorf("it asked itself: %s", asked)
	}
}

func TestJoinWithoutOtherMembersIsExplained(t *testing.T) {
	o := joiner(t.TempDir(), running())
	o.Cluster = []Seed{{"m3", []string{at3}}}
	expectRejection(t, o, nil, "initial-cluster has only this member (m3="+at3+")", "the other members and their peer URLs",
		"data is missing", "kvd cluster join")
}
