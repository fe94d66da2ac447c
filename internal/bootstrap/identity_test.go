package bootstrap

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// fakePeers simulates other members, identified by peer URL. Connections to any other URL are
// refused.
type fakePeers struct {
	noPeers

	mu    sync.Mutex
	asked []string // the requests and their URLs, in order

	cluster   member.ClusterID
	history   member.History
	token     member.ID
	members   map[string][]member.Member
	versions  map[string]string // cluster versions
	servers   map[string]string // the default is 3.7.5
	downgrade map[string]bool
	silent    map[string]bool // These accept a request and never respond.
}

var errRefused = errors.New("connection refused")

func (n *fakePeers) recordCall(ctx context.Context, what, url string) error {
	n.mu.Lock()
	n.asked = append(n.asked, what+" "+url)
	silent := n.silent[url]
	n.mu.Unlock()
	if silent {
		<-ctx.Done()
		return ctx.Err()
	}
	return nil
}

func (n *fakePeers) Report(ctx context.Context, url string) (member.Report, error) {
	if err := n.recordCall(ctx, "members", url); err != nil {
		return member.Report{}, err
	}
	all, ok := n.members[url]
	if !ok {
		return member.Report{}, errRefused
	}
	return member.Report{Cluster: n.cluster, Members: all, History: n.history, Token: n.token}, nil
}

func (n *fakePeers) Versions(ctx context.Context, url string) (peer.Versions, error) {
	if err := n.recordCall(ctx, "version", url); err != nil {
		return peer.Versions{}, err
	}
	text, ok := n.versions[url]
	if !ok {
		return peer.Versions{}, errRefused
	}
	return peer.Versions{Server: cmp.Or(n.servers[url], "3.7.5"), Cluster: text}, nil
}

func (n *fakePeers) DowngradeEnabled(ctx context.Context, url string) (bool, error) {
	if err := n.recordCall(ctx, "downgrade", url); err != nil {
		return false, err
	}
	on, ok := n.downgrade[url]
	if !ok {
		return false, errRefused
	}
	return on, nil
}

const threeMembers = "m1=http://127.0.0.1:31191,m2=http://127.0.0.1:31192,m3=http://127.0.0.1:31193"

// initialMember returns the options of one of a cluster's three initial members.
func initialMember(dir, name string) Options {
	o := singleMember(dir)
	o.Name, o.Token, o.Cluster = name, "tok1", seed(threeMembers)
	for _, s := range o.Cluster {
		if s.Name == name {
			o.Advertised = s.PeerURLs
		}
	}
	return o
}

// changes returns the membership changes in a member's WAL.
func changes(t *testing.T, m *Member) (all []member.Change) {
	t.Helper()
	for _, e := range entries(t, m) {
		if e.GetType() != raftpb.EntryConfChange {
			continue
		}
		var cc raftpb.ConfChange
		testkit.Must(t, proto.Unmarshal(e.GetData(), &cc))
		c := testkit.Value(member.ParseChange(&cc))(t)
		all = append(all, c)
	}
	return all
}

func entries(t *testing.T, m *Member) []*raftpb.Entry {
	t.Helper()
	first := testkit.Value(m.Log.FirstIndex())(t)
	last := testkit.Value(m.Log.LastIndex())(t)
	if first > last {
		return nil
	}
	all := testkit.Value(m.Log.Entries(first, last+1, 1<<20))(t)
	return all
}

// The expected IDs are those that etcd 3.7.5 assigned to these members.
func TestInitialMembersWriteSameBootstrapEntries(t *testing.T) {
	ids := map[string]string{"m1": "6f6027b3564e89d8", "m2": "c3729c1717902760", "m3": "7689fd9fc688eed3"}
	var first string
	for name, id := range ids {
		o := initialMember(t.TempDir(), name)
		o.Peers = &fakePeers{}
		m := testkit.Value(Open(t.Context(), o))(t)
		if m.ID.String() != id || m.Cluster.String() != "aa3e9fbe54ec35b6" || !m.New || len(m.Remotes) > 0 {
			t.Errorf("%s: member %s of cluster %s, new %v, remotes %v", name, m.ID, m.Cluster, m.New, m.Remotes)
		}
		hard, _, err := m.Log.InitialState()
		testkit.Must(t, err)
		if hard.GetTerm() != 1 || hard.GetCommit() != 3 || hard.GetVote() != 0 {
			t.Errorf("%s: hard state %v", name, hard)
		}
		text := testkit.Value(json.Marshal(changes(t, m)))(t)
		if first == "" {
			first = string(text)
		}
		if string(text) != first {
			t.Errorf("%s begins with\n%s, another with\n%s", name, text, first)
		}
		var order []string
		for _, c := range changes(t, m) {
			order = append(order, c.ID.String()+" "+c.Member.Name)
		}
		if got := strings.Join(order, ", "); got != "6f6027b3564e89d8 m1, 7689fd9fc688eed3 m3, c3729c1717902760 m2" {
			t.Errorf("%s adds %s", name, got)
		}
		testkit.Must(t, m.Close())
	}
}

func TestMemberIsNotBootstrappedTwice(t *testing.T) {
	self := member.NewID([]string{"http://127.0.0.1:31191"}, "tok1")
	for _, c := range []struct {
		name     string
		member   member.Member
		rejected bool
	}{
		{"it has run", member.Member{ID: self, Name: "m1", ClientURLs: []string{"http://127.0.0.1:1"}}, true},
		{"it has not run yet", member.Member{ID: self, Name: "m1"}, false},
		{"another has run", member.Member{ID: self + 1, Name: "m2", ClientURLs: []string{"http://127.0.0.1:1"}}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := initialMember(filepath.Join(t.TempDir(), "data"), "m1")
			n := &fakePeers{
				members: map[string][]member.Member{"http://127.0.0.1:31193": {c.member}},
				silent:  map[string]bool{"http://127.0.0.1:31192": true},
			}
			o.Peers = n
			synctest.Test(t, func(t *testing.T) {
				o.complete()
				began := time.Now()
				_, err := (candidate{&o}).find(t.Context())
				if c.rejected != errors.Is(err, ErrCluster) || c.rejected && !strings.Contains(err.Error(), "member 6f6027b3564e89d8 has already been bootstrapped") {
					t.Error(err)
				}
				if c.rejected {
					testkit.Contains(t, err.Error(), "kvd member rejoin")
				}
				if took := time.Since(began); took > probeTimeout {
					t.Errorf("it took %v", took)
				}
			})
			for _, question := range n.asked {
				if strings.HasSuffix(question, ":31191") {
					t.Errorf("it asked itself: %s", question)
				}
			}
			if !c.rejected {
				return
			}
			if _, err := Open(t.Context(), o); !errors.Is(err, ErrCluster) {
				t.Error(err)
			}
			if _, err := os.Stat(o.DataDir); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("something was written: %v", err)
			}
		})
	}
}

func TestSeedsWithIdenticalIDsAreRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	// etcd hashes the URLs without a separator.
	o.Cluster = []Seed{{"n1", []string{peerURL}}, {"n2", []string{"http://a:1", "http://b:1"}}, {"n3", []string{"http://a:1http://b:1"}}}
	o.complete()
	if _, err := (candidate{&o}).find(t.Context()); !errors.Is(err, ErrCluster) || !strings.Contains(err.Error(), "member exists with identical ID") {
		t.Error(err)
	}
}

func TestNewerClusterVersionIsRejected(t *testing.T) {
	for version, ok := range map[string]bool{"3.6.0": true, "3.7.0": true, "3.8.0": false, "4.0.0": false} {
		t.Run(version, func(t *testing.T) {
			o := singleMember(t.TempDir())
			runMember(t, o, 2, 2)
			put(t, o, "cluster", "clusterVersion", version)
			if !ok {
				expectRejection(t, o, ErrVersion, "the cluster version is "+version, "start the version that ran here before")
				return
			}
			m := testkit.Value(Open(t.Context(), o))(t)
			testkit.Must(t, m.Close())
		})
	}
}

func TestTooManyLearnersAreRejected(t *testing.T) {
	o := singleMember(t.TempDir())
	o.Machine.MaxLearners = -1 // no learners
	runMember(t, o, 2, 0)      // The bootstrap entry is not applied yet.
	put(t, o, "members", "1234", `{"id":4660,"peerURLs":["http://127.0.0.1:9"],"isLearner":true}`)
	expectRejection(t, o, member.ErrTooManyLearners, "there are 1", "max-learners is 0")
	o.Machine.MaxLearners = 0 // the default, 1
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
	put(t, o, "members", "1235", `{"id":4661,"peerURLs":["http://127.0.0.1:8"],"isLearner":true}`)
	expectRejection(t, o, member.ErrTooManyLearners, "there are 2", "max-learners is 1")
}

func TestPrecheckFindsErrorsOfFirstStart(t *testing.T) {
	dir := t.TempDir()
	for _, c := range []struct {
		cluster    []Seed
		advertised string
		existing   bool
		want       string // "" if the member starts
	}{
		{[]Seed{{"a", []string{"http://127.0.0.1:1"}}, {"b", []string{"http://127.0.0.1:2"}}}, "http://127.0.0.1:1", false, ""},
		{[]Seed{{"b", []string{"http://127.0.0.1:1"}}}, "http://127.0.0.1:1", false, `couldn't find local name "a"`},
		{[]Seed{{"b", []string{"http://127.0.0.1:1"}}}, "http://127.0.0.1:1", true, `couldn't find local name "a"`},
		{[]Seed{{"a", []string{"http://127.0.0.1:3"}}}, "http://127.0.0.1:1", false, "missing from --initial-advertise-peer-urls"},
		// The cluster supplies the member's URL.
		{[]Seed{{"a", []string{"http://127.0.0.1:3"}}}, "http://127.0.0.1:1", true, ""},
		{[]Seed{{"a", []string{"http://a.example:3"}}}, "http://127.0.0.1:3", false, ""}, // The result depends on DNS.
		{[]Seed{{"a", []string{"http://127.0.0.1:1"}}, {"b", []string{"http://127.0.0.1:1"}}}, "http://127.0.0.1:1", false, "duplicate url"},
	} {
		o := &Options{DataDir: dir, Name: "a", Cluster: c.cluster, Advertised: []string{c.advertised}, Existing: c.existing}
		err := o.Precheck()
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v: %v, want %q", c.cluster, err, c.want)
		}
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("it left %v, %v", left, err)
	}
}

// The start uses only the prepared rejoin, and ignores the bootstrap options.
func TestPrecheckAcceptsAPreparedRejoin(t *testing.T) {
	o := &Options{DataDir: t.TempDir(), Name: "d", Cluster: []Seed{{"a", []string{"http://127.0.0.1:1"}}}}
	if o.Precheck() == nil {
		t.Error("a first start without this member is foreseen to succeed")
	}
	testkit.Must(t, (&Rejoin{Member: 7, Name: "d", Cluster: []Seed{{"d", []string{"http://127.0.0.1:4"}}}}).Write(o.DataDir))
	testkit.Must(t, o.Precheck())
}

func TestDirectoryThatCannotBeCreatedIsDetectedBeforeStart(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "file")
	testkit.Must(t, os.WriteFile(file, nil, 0o600))
	if err := (&Options{DataDir: filepath.Join(dir, "a", "b")}).Paths().Writable(); err != nil {
		t.Error(err)
	}
	if err := (&Options{DataDir: filepath.Join(file, "a")}).Paths().Writable(); err == nil {
		t.Error("a directory in a file")
	}
	if err := (&Options{DataDir: dir, WALDir: file}).Paths().Writable(); err == nil {
		t.Error("a file in the place of the log's directory")
	}
}
