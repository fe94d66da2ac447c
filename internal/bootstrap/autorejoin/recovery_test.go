package autorejoin

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// memoryCluster is a Cluster that always has quorum. While lossy is set, each change takes effect but
// reports a failure.
type memoryCluster struct {
	mu    sync.Mutex
	state Peer
	lossy bool
	atURL atomic.Pointer[Recovery] // the process at the peer URL of member c
}

func (c *memoryCluster) State() Peer {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.state
	p.Members = slices.Clone(p.Members)
	return p
}

func (c *memoryCluster) View() survey.Cluster {
	s := c.State().survey()
	s.Leader = 1
	return s
}

func (c *memoryCluster) Confirm(context.Context) survey.Cluster                { return c.View() }
func (c *memoryCluster) HasHadElection() bool                                  { return c.State().Elections }
func (c *memoryCluster) LearnerLimit(context.Context, member.ID) (int, string) { return 1, "" }

func (c *memoryCluster) change(apply func(*Peer)) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	apply(&c.state)
	if c.lossy {
		return errors.New("timed out")
	}
	return nil
}

func (c *memoryCluster) Change(_ context.Context, change member.Change) error {
	if change.Type == raftpb.ConfChangeRemoveNode {
		return c.change(func(p *Peer) { p.remove(change.ID) })
	}
	return c.change(func(p *Peer) { p.Members = append(p.Members, change.Member) })
}

func (c *memoryCluster) Propose(_ context.Context, r *state.Request) error {
	if r.Alarm != nil {
		return c.change(func(p *Peer) { p.Corrupt = nil })
	}
	return c.change(func(p *Peer) { p.Record = survey.Record(r.GetLeaseGrant().GetTTL()) })
}

// newHost returns host c, whose cluster is served by a real Helper as member a.
func newHost(t *testing.T) (*Host, *memoryCluster) {
	t.Helper()
	cluster, logger := &memoryCluster{state: wiped().Peers[0]}, slog.New(slog.DiscardHandler)
	peers := peer.NewClient(peer.ClientOptions{})
	t.Cleanup(func() { peers.Close() })
	server := httptest.NewServer(&Helper{Host: &Host{Interval: time.Hour, Logger: logger}, ID: 1, Cluster: cluster, Peers: peers})
	t.Cleanup(server.Close)
	own := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { cluster.atURL.Load().ServeHTTP(w, r) }))
	t.Cleanup(own.Close)
	urls := []string{own.URL}
	cluster.state.Members[2].PeerURLs = urls
	cluster.state.Members[0].PeerURLs, cluster.state.Members[1].PeerURLs = []string{server.URL}, []string{"http://" + testkit.FreeAddress(t)}
	return &Host{Dir: t.TempDir(), Interval: time.Hour, Logger: logger, Member: bootstrap.Options{
		DataDir: filepath.Join(t.TempDir(), "data"), Name: "c", Advertised: urls,
		Cluster: []bootstrap.Seed{{Name: "a", PeerURLs: []string{server.URL}}, {Name: "c", PeerURLs: urls}},
	}}, cluster
}

func createWAL(t *testing.T, h *Host) {
	t.Helper()
	testkit.Must(t, os.MkdirAll(h.Member.Paths().Member, 0o700))
	log := testkit.Value(wal.Create(h.Member.Paths().Log, wal.Identity{Member: 3, Cluster: 7}, wal.Options{NoSync: true}))(t)
	testkit.Must(t, log.Close())
}

// prepare starts a process on host h, which serves the peer URL of member c.
func (c *memoryCluster) prepare(t *testing.T, h *Host) *Recovery {
	t.Helper()
	r := testkit.Value(h.Prepare(t.Context()))(t)
	if r == nil {
		t.Fatal("the member starts in the ordinary way")
	}
	r.client.peers = peer.NewClient(peer.ClientOptions{})
	t.Cleanup(func() { r.client.peers.Close() })
	c.atURL.Store(r)
	return r
}

// stepInNewProcess performs one step with nothing but the files of the earlier ones.
func (c *memoryCluster) stepInNewProcess(t *testing.T, h *Host) action {
	t.Helper()
	if wal.Exists(h.Member.Paths().Log) {
		testkit.Must(t, h.MarkDamaged(errors.New("a bad checksum")))
	}
	return testkit.Value(c.prepare(t, h).step(t.Context()))(t).Action
}

func TestReplacementSurvivesACrashAfterEveryStep(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ damaged, lossy bool }{"wiped": {}, "damaged": {true, false}, "responses lost": {true, true}} {
		t.Run(name, func(t *testing.T) {
			h, cluster := newHost(t)
			cluster.lossy = c.lossy
			if c.damaged {
				createWAL(t, h)
				cluster.state.Corrupt = []member.ID{3}
			}
			for range 2 { // The second round follows a crash between actionJoin and the first start.
				testkit.Eventually(t, "the step Join", func() bool { return cluster.stepInNewProcess(t, h) == actionJoin })
			}
			state, next := cluster.State(), testkit.Value(bootstrap.ReadRejoin(h.Member.DataDir))(t)
			if !slices.Equal(state.Removed, []member.ID{3}) || len(state.Members) != 3 || state.Members[2].ID != next.Member || !next.Promote || state.Corrupt != nil {
				t.Errorf("the cluster is %+v, and the rejoin file %+v", state, next)
			}
			aside := testkit.Value(filepath.Glob(filepath.Join(h.Member.DataDir, bootstrap.AsidePrefix+"*", "wal")))(t)
			if wal.Exists(h.Member.Paths().Log) || c.damaged != (len(aside) == 1 && wal.Exists(aside[0])) {
				t.Errorf("the old WAL is in %v", aside)
			}
		})
	}
}

func TestWaitingMemberUsesAVolumeThatIsMountedLate(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	cluster.state.Connected = []member.ID{1}
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	replaced, err := cluster.prepare(t, h).Run(t.Context(), client, func(string) { createWAL(t, h) })
	if replaced || err != nil || len(cluster.State().Removed) > 0 || !wal.Exists(h.Member.Paths().Log) {
		t.Errorf("replaced: %v, error: %v, cluster: %+v", replaced, err, cluster.State())
	}
}

func TestWaitingMemberNoticesThatAnOperatorHasReplacedIt(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	cluster.state.remove(3)
	createWAL(t, h)
	testkit.Must(t, h.MarkDamaged(errors.New("a bad checksum")))
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	replaced, err := cluster.prepare(t, h).Run(ctx, client, func(string) {
		testkit.Must(t, (&bootstrap.Rejoin{Member: 9}).Write(h.Member.DataDir))
		testkit.Must(t, os.RemoveAll(h.Member.Paths().Member))
	})
	if replaced || err != nil {
		t.Errorf("replaced: %v, error: %v", replaced, err)
	}
}

func TestFirstMemberOfAGrownClusterDoesNotBootstrapAgain(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	h.Member.Cluster = h.Member.Cluster[1:]
	testkit.Must(t, writeJSON(h.Dir, recordFile, h.newRecord(7, 3, cluster.State().Members)))
	testkit.Eventually(t, "the step Join", func() bool { return cluster.stepInNewProcess(t, h) == actionJoin })

	h.Member.DataDir, h.Member.Token = t.TempDir(), "another"
	if cluster.stepInNewProcess(t, h) != actionBootstrap {
		t.Error("the record of the old cluster prevents a new one")
	}
}

func TestFirstMemberWithoutARecordLearnsItsClusterFromARaftRequest(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	h.Member.Cluster = h.Member.Cluster[1:]
	r := cluster.prepare(t, h)
	stream := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, h.Member.Advertised[0]+"/raft/stream/message/1", http.NoBody))(t)
	stream.Header.Set("X-PeerURLs", cluster.State().Members[0].PeerURLs[0])
	if response, err := http.DefaultClient.Do(stream); err == nil {
		response.Body.Close()
		t.Error("the member does not appear to be down")
	}
	if replaced, err := r.Run(t.Context(), r.client.peers, func(string) {}); !replaced || err != nil {
		t.Errorf("replaced: %v, error: %v", replaced, err)
	}
}

func TestSingleMemberWithARecordDoesNotBootstrapAgain(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	h.Member.Cluster = h.Member.Cluster[1:]
	testkit.Must(t, writeJSON(h.Dir, recordFile, h.newRecord(7, 3, cluster.State().Members[2:])))
	r := cluster.prepare(t, h)
	testkit.Contains(t, testkit.Value(r.step(t.Context()))(t).Reason, "has been a member of cluster 7")
	if told := r.client.ask(t.Context(), h.Member.Advertised, request{}).State; told != Lost {
		t.Errorf("the host tells others %q", told)
	}
}

func TestCopyOfAHostDoesNotReplaceItsMember(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	clone := cluster.prepare(t, h)
	cluster.prepare(t, h) // Another process has the peer URL.
	testkit.Eventually(t, "the copy is blocked", func() bool {
		d := testkit.Value(clone.step(t.Context()))(t)
		if d.Intent != nil {
			t.Fatalf("the copy has completed %+v", d)
		}
		return d.Action == actionBlocked
	})
}

func TestHostMustAdvertiseMemberURLWithBuiltinCA(t *testing.T) {
	t.Parallel()
	helper := &Helper{Host: &Host{}, Cluster: &memoryCluster{state: wiped().Peers[0]}}
	for name, want := range map[string]bool{"c": false, "copy": true} {
		self := Self{Name: "c", PeerURLs: urlsOf("c"), BuiltinCA: true, Advertised: urlsOf(name)}
		if got := helper.observe(t.Context(), self).Elsewhere; got != want {
			t.Errorf("at %s: got %v", name, got)
		}
	}
}

func TestDamageIsFatalWithoutOtherMembers(t *testing.T) {
	t.Parallel()
	h, _ := newHost(t)
	h.Member.Cluster = h.Member.Cluster[1:]
	createWAL(t, h)
	testkit.Must(t, h.MarkDamaged(errors.New("a bad checksum")))
	_, err := h.Prepare(t.Context())
	if err == nil {
		t.Fatal("the start continues")
	}
	testkit.Contains(t, err.Error(), "a bad checksum", "no other member is known")
	if r, err := h.Prepare(t.Context()); r != nil || err != nil {
		t.Errorf("the next start does not try the data again: %v", err)
	}
}

func TestDataFromBeforeAReplacementIsRejected(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	createWAL(t, h)
	for name, c := range map[string]struct {
		member     member.ID
		since      time.Duration
		superseded bool
	}{
		"the recorded member":           {3, time.Hour, false},
		"a member from before":          {4, time.Hour, true},
		"a member from a later command": {4, -time.Hour, false},
	} {
		known := h.newRecord(7, c.member, cluster.State().Members)
		known.Since = time.Now().Add(c.since)
		testkit.Must(t, writeJSON(h.Dir, recordFile, known))
		if _, err := h.CheckNotSuperseded(); (err != nil) != c.superseded {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestRejectedDataIsVisibleUntilAStartUsesItAgain(t *testing.T) {
	t.Parallel()
	h, cluster := newHost(t)
	createWAL(t, h)
	testkit.Must(t, h.MarkDamaged(errors.New("the log was rolled back")))
	cluster.prepare(t, h)
	if !HasRejectedData(h.Member.DataDir) {
		t.Error("the waiting member does not show that it has rejected its data")
	}
	if r := testkit.Value(h.Prepare(t.Context()))(t); r != nil || HasRejectedData(h.Member.DataDir) {
		t.Error("the next start does not judge the data again")
	}
}

func TestAMissingMountStopsOnlyTheReplacementOfAMemberThatHasRun(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		hasRun, hasElected bool
		want               action
	}{
		"a first start":      {false, false, actionBootstrap},
		"a late first start": {false, true, actionRecord},
		"a later start":      {true, true, actionRecord},
	} {
		t.Run(name, func(t *testing.T) {
			h, cluster := newHost(t)
			h.MissingMount = errors.New("not mounted")
			cluster.state.Elections = c.hasElected
			if !c.hasRun {
				cluster.state.Members[2].ClientURLs = nil
			}
			var err error
			testkit.Eventually(t, "the decision", func() bool {
				var d decision
				d, err = cluster.prepare(t, h).step(t.Context())
				return d.Action == c.want
			})
			if errors.Is(err, h.MissingMount) != c.hasRun {
				t.Errorf("the error is %v", err)
			}
		})
	}
}
