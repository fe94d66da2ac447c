package provision

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func TestRevisionOfEtcdMemberIsReadFromHashResponse(t *testing.T) {
	etcd := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/members/hashkv" {
			http.NotFound(w, r)
			return
		}
		io.WriteString(w, `{"header":{"revision":31},"hash":1084519789,"compact_revision":-1,"hash_revision":31}`)
	}))
	defer etcd.Close()
	survivor := survey.Member{Member: member.Member{PeerURLs: []string{etcd.URL}}, Report: member.Report{Cluster: 42}}
	if got := partialSetup(&config.Config{}).revisionOf(t.Context(), survivor); got != 31 {
		t.Errorf("the revision is %d, want 31", got)
	}
}

func TestRecoveryNamesTheSurvivorWithTheNewestLog(t *testing.T) {
	all := numberedMembers(5)
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", "7")
		if r.URL.Path == "/members" {
			json.NewEncoder(w).Encode(all[:4])
		} else {
			json.NewEncoder(w).Encode(peer.MemberStatus{Member: 2, Removed: []member.ID{5}, Log: peer.LogEnd{Term: 6, Index: 10}})
		}
	}))
	defer other.Close()
	for i := range all {
		all[i].PeerURLs = []string{"http://" + testkit.FreeAddress(t)}
	}
	all[1].PeerURLs = []string{other.URL}
	r := &recovery{setup: partialSetup(&config.Config{})}
	r.options, r.data = &Options{}, setupWithWAL(t, "10.0.0.3", nil).data
	r.local = localState{id: 1, cluster: 7, members: all, log: peer.LogEnd{Term: 4, Index: 90}}
	testkit.Contains(t, fmt.Sprint(r.checkSurvivor(t.Context())), "the best survivor is", other.URL)
	r.local.log.Term = 6
	testkit.Must(t, r.checkSurvivor(t.Context()))
	r.local.id = 5
	testkit.Contains(t, fmt.Sprint(r.checkSurvivor(t.Context())), other.URL, "has continued without this member")
	// A recovery has removed member 5, and this member has since joined the side that still lists it.
	r.local = localState{id: 6, cluster: 7, members: []member.Member{all[1], all[4], {ID: 6}}}
	testkit.Contains(t, fmt.Sprint(r.checkSurvivor(t.Context())), other.URL, "has continued without this member")
}

func TestHostHasTakenAnAddressOnlyIfItHasLostItsOwn(t *testing.T) {
	const lacked, held = "http://203.0.113.1:2380", "http://127.0.0.1:2380"
	for name, c := range map[string]struct {
		own, other string
		isTaken    bool
	}{
		"swap":                    {lacked, held, true},
		"NAT":                     {lacked, "http://203.0.113.2:2380", false},
		"NAT, and a second port":  {lacked, "http://127.0.0.1:2381", false},
		"two members on one host": {"http://127.0.0.2:2380", held, false},
		"host name":               {lacked, "http://localhost:2380", false},
	} {
		l := localState{id: 1, members: []member.Member{{ID: 1, PeerURLs: []string{c.own}}, {ID: 2, PeerURLs: []string{c.other}}}}
		if got := l.takenURLs(); slices.Equal(got, []string{c.other}) != c.isTaken || slices.Contains(got, c.own) {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

// holdData locks the data directory, as a running member does.
func holdData(t *testing.T, s setup) {
	t.Helper()
	s.config.Advertise.Peer = testkit.Value(config.ParseURLs("https://" + testkit.FreeAddress(t)))(t) // The command asks there.
	testkit.Must(t, os.MkdirAll(s.data.layout.Paths().Own, 0o700))
	held := testkit.Value(datadir.Acquire(s.data.layout.Paths().Own))(t)
	t.Cleanup(func() { held.Release() })
}

func TestOnlyAnUploadByALivingLeaderCountsAsGrowth(t *testing.T) {
	local := localState{cluster: 7, log: peer.LogEnd{Index: 10}}
	end := func(index uint64, second int64) backupEnd {
		return backupEnd{cluster: 7, log: peer.LogEnd{Index: index}, segments: map[string]bool{fmt.Sprint(index, second): true}}
	}
	for name, c := range map[string]struct {
		before, now backupEnd
		want        bool
	}{
		"no upload":                 {end(20, 1), end(20, 1), false},
		"new entries":               {end(20, 1), end(21, 6), true},
		"a heartbeat":               {end(10, 1), end(10, 61), true},
		"this member's last upload": {end(9, 1), end(10, 6), false},
		"it has become readable":    {backupEnd{err: io.EOF}, end(20, 1), false},
	} {
		approved := recoveryFacts{local: local, backups: []backupEnd{c.before}}
		if approved.covers(recoveryFacts{local: local, backups: []backupEnd{c.now}}) == c.want {
			t.Errorf("%s: want growth = %t", name, c.want)
		}
	}
}

// strandedHost is the stopped member 1 of five. Only member 2 runs. It is also the command's console.
type strandedHost struct {
	fakeConsole
	file     string
	layout   bootstrap.Options
	status   atomic.Pointer[peer.MemberStatus] // of member 2; nil if it responds with errors
	onOutput func()
	onPrompt func()
}

func (h *strandedHost) Printf(format string, args ...any) {
	h.fakeConsole.Printf(format, args...)
	h.onOutput()
}

func (h *strandedHost) Confirm() error {
	h.onPrompt()
	return nil
}

func newStrandedHost(t *testing.T) *strandedHost {
	h := &strandedHost{file: filepath.Join(t.TempDir(), "kvd.toml"), onOutput: func() {}, onPrompt: func() {}}
	h.status.Store(&peer.MemberStatus{})
	all := numberedMembers(5)
	other := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", "7")
		switch status := h.status.Load(); {
		case status == nil:
			http.NotFound(w, r)
		case r.URL.Path == "/members":
			json.NewEncoder(w).Encode(all)
		case strings.HasPrefix(r.URL.Path, "/downgrade"):
			io.WriteString(w, "false")
		default:
			json.NewEncoder(w).Encode(status)
		}
	}))
	empty := testkit.Value(memstore.New().Read())(t)
	defer empty.Close()
	membership, rows := testkit.Value(member.Load(empty))(t), &store.Batch{}
	for i := range all {
		all[i].PeerURLs = []string{"http://" + testkit.FreeAddress(t)}
		if i == 1 {
			all[i].PeerURLs = []string{"http://" + other.Listener.Addr().String()}
		}
		membership.Apply(member.Change{Type: raftpb.ConfChangeAddNode, ID: all[i].ID, Member: all[i]}, rows)
	}
	other.Start()
	t.Cleanup(other.Close)

	h.layout.DataDir = t.TempDir()
	paths := h.layout.Paths()
	testkit.Must(t, os.MkdirAll(paths.Snap, 0o700))
	log := testkit.Value(wal.Create(paths.Log, wal.Identity{Member: 1, Cluster: 7}, wal.Options{SegmentBytes: 64 << 10}))(t)
	testkit.Must(t, errors.Join(log.Append(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(uint64(1))}}, true), log.Close()))
	db := testkit.Value(store.Open(paths.Database, store.Options{InitialMmapBytes: 1 << 20}))(t)
	testkit.Must(t, errors.Join(db.Commit(store.ConsistentIndex{Index: 1, Term: 1}, rows), db.Close()))
	testkit.Must(t, os.WriteFile(h.file, fmt.Appendf(nil, `name = "n1"
		data-dir = %q
		local-socket = ""
		listen-peer-urls = %q
		initial-advertise-peer-urls = %[2]q`, h.layout.DataDir, all[0].PeerURLs[0]), 0o600))
	return h
}

// recover runs the command. It restores the host's original database if the path of that is given.
func (h *strandedHost) recover(ctx context.Context, from string) error {
	o := &Options{ConfigFile: h.file, NoStart: true, ClientPort: 1, PeerPort: 2, Given: func(string) bool { return false }}
	if from == "" {
		return Recover(ctx, o, h)
	}
	fetch := func(context.Context, string, RunningRevision) (Fetched, error) { return Fetched{Path: from}, nil }
	return Restore(ctx, o, Source{Name: from, Fetch: fetch}, h)
}

func (h *strandedHost) isChanged() bool {
	paths := h.layout.Paths()
	id, _ := wal.IdentityOf(paths.Log)
	return id.Cluster != 7 || vfs.Exists(paths.ForceRequest())
}

// A client of the socket unit, or Restart=, can start the member while the command asks the others.
func TestRecoveryReachesItsPromptIfTheMemberStartsMeanwhile(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	h := newStrandedHost(t)
	h.onOutput = func() {
		if strings.Contains(h.String(), "has no quorum") {
			db := testkit.Value(store.Open(h.layout.Paths().Database, store.Options{InitialMmapBytes: 1 << 20}))(t)
			h.onOutput = func() {}
			h.onPrompt = func() { testkit.Must(t, db.Close()) }
		}
	}
	testkit.Must(t, h.recover(ctx, ""))
}

func TestRecoverySeesMembershipChangesThatOnlyTheWALHas(t *testing.T) {
	t.Parallel()
	remove := func(id member.ID) member.Change { return member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id} }
	add := member.Change{Type: raftpb.ConfChangeAddNode, ID: 6, Member: member.Member{PeerURLs: []string{"http://" + testkit.FreeAddress(t)}}}
	for name, c := range map[string]struct {
		changes []member.Change
		commit  uint64
		want    string
	}{
		"committed removals":      {[]member.Change{remove(4), remove(5)}, 3, "are a quorum"},
		"an uncommitted removal":  {[]member.Change{remove(4), remove(5)}, 2, "has no quorum"},
		"an uncommitted addition": {[]member.Change{add}, 1, add.Member.PeerURLs[0] + ": does not respond"},
	} {
		t.Run(name, func(t *testing.T) {
			h := newStrandedHost(t)
			log := testkit.Value(wal.Open(h.layout.Paths().Log, wal.Options{SegmentBytes: 64 << 10}))(t)
			var entries []*raftpb.Entry
			for i, change := range c.changes {
				data := testkit.Value(proto.Marshal(change.Entry(1)))(t)
				entries = append(entries, &raftpb.Entry{Term: new(uint64(1)), Index: new(uint64(i + 2)), Type: raftpb.EntryConfChange.Enum(), Data: data})
			}
			hard := &raftpb.HardState{Term: new(uint64(1)), Vote: new(uint64), Commit: &c.commit}
			testkit.Must(t, errors.Join(log.Append(hard, entries, true), log.Close()))
			err := h.recover(t.Context(), "")
			testkit.Contains(t, fmt.Sprint(h.String(), err), c.want)
		})
	}
}

func TestRecoveryActsOnlyOnPresentEvidence(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"recover", "restore"} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			h := newStrandedHost(t)
			changes := []*peer.MemberStatus{nil, {HasLeader: true}, {Log: peer.LogEnd{Term: 2, Index: 2}}}
			from := ""
			if command == "restore" {
				from = filepath.Join(t.TempDir(), "db")
				testkit.Must(t, os.WriteFile(from, []byte(testkit.Read(t, h.layout.Paths().Database)), 0o600))
				changes = changes[:2] // A snapshot is meant to be older than the members' logs.
			}
			for _, i := range rand.New(rand.NewPCG(testkit.Seed(t), 0)).Perm(len(changes)) {
				h.onPrompt = func() { h.status.Store(changes[i]) }
				for _, want := range []string{"the repeated check failed", "nothing was changed"} { // The second run is too late.
					testkit.Contains(t, fmt.Sprint(h.recover(t.Context(), from)), want)
				}
				if h.isChanged() {
					t.Fatalf("the command has ignored %+v", changes[i])
				}
				h.status.Store(&peer.MemberStatus{})
			}
			testkit.Contains(t, h.String(), "split brain")

			h.onPrompt = func() {}
			for step := 1; !h.isChanged(); step++ {
				ctx, interrupt := context.WithCancel(t.Context())
				left := step
				h.onOutput = func() {
					left--
					if left == 0 {
						interrupt()
					}
				}
				err := h.recover(ctx, from)
				interrupt()
				if !errors.Is(err, context.Canceled) && (err != nil || !h.isChanged()) {
					t.Fatalf("after an interruption at line %d: %v", step, err)
				}
			}
			testkit.Must(t, h.recover(t.Context(), from))
			aside := testkit.Value(vfs.Glob(filepath.Join(h.layout.DataDir, bootstrap.AsidePrefix+"*")))(t)
			if want := map[string]int{"restore": 1}[command]; len(aside) != want {
				t.Errorf("the commands have set aside %q", aside)
			}
		})
	}
}
