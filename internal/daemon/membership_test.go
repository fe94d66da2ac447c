package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/config"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestLostPublishIsRetriedQuickly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begun, tries := time.Now(), 0
		err := retryUntilDone(t.Context(), slog.New(slog.DiscardHandler), func(ctx context.Context) error {
			if tries++; tries == 3 {
				return nil
			}
			<-ctx.Done() // no response
			return ctx.Err()
		})
		if took := time.Since(begun); err != nil || tries != 3 || took > 2*time.Second {
			t.Errorf("%d tries, the last ended with %v after %v", tries, err, took)
		}
	})
}

func TestPublishTimeoutGrowsWithEachRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		err := retryUntilDone(t.Context(), slog.New(slog.DiscardHandler), func(ctx context.Context) error {
			select {
			case <-time.After(30 * time.Second): // a slow cluster
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
		if err != nil {
			t.Error(err)
		}
	})
}

func TestPublishEndsWhenTheMemberStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		never := func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
		if err := retryUntilDone(ctx, slog.New(slog.DiscardHandler), never); !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
		stopped := func(context.Context) error { return replica.ErrStopped }
		if err := retryUntilDone(t.Context(), slog.New(slog.DiscardHandler), stopped); !errors.Is(err, replica.ErrStopped) {
			t.Error(err)
		}
	})
}

// oneOfTwo returns the flags of one of two members, and the member's client address.
func oneOfTwo(t *testing.T, i int, peers [2]string, more ...string) (args []string, client string) {
	client = testkit.FreeAddress(t)
	return append([]string{
		fmt.Sprintf("--name=m%d", i), "--data-dir=" + t.TempDir(),
		"--listen-client-urls=http://" + client, "--advertise-client-urls=http://" + client,
		"--listen-peer-urls=http://" + peers[i], "--initial-advertise-peer-urls=http://" + peers[i],
		"--initial-cluster=m0=http://" + peers[0] + ",m1=http://" + peers[1],
	}, more...), client
}

func TestOnlyAMemberThatHasJoinedBeforeServesItsDataWithoutQuorum(t *testing.T) {
	t.Parallel()
	peers, ui := [2]string{testkit.FreeAddress(t), testkit.FreeAddress(t)}, testkit.FreeAddress(t)
	metrics, socket := testkit.FreeAddress(t), filepath.Join(socketDir(t), "kvd.sock")
	args, address := oneOfTwo(t, 0, peers,
		"--listen-ui-urls=http://"+ui, "--allow-ui-edit", "--listen-metrics-urls=http://"+metrics, "--local-socket="+socket)
	otherArgs, _ := oneOfTwo(t, 1, peers)
	askUI := func(page string) (code int, body string) {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+ui+"/api/"+page, strings.NewReader("{}")))(t)
		r.Header.Set("Content-Type", "application/json")
		code, _, body = roundTrip(t, http.DefaultClient, r)
		return code, body
	}
	wantHTTP := func(path string, want int) {
		t.Helper()
		if code, _, body := httpGet(t, "http://"+metrics+path); code != want {
			t.Errorf("%s: %d %s", path, code, body)
		}
	}

	d := run(t, Inputs{Config: configured(t, args...)})
	d.log.wait(t, "now serving peer/client/metrics", 0)
	brief, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err := pb.NewKVClient(dial(t, "unix://"+socket).ActiveConnection()).Range(brief, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	if code, _ := askUI("access"); status.Code(err) != codes.DeadlineExceeded || code != http.StatusServiceUnavailable {
		t.Errorf("before the first join, a read returns %v, and the web UI %d", err, code)
	}
	wantHTTP("/livez", http.StatusOK)
	wantHTTP("/health", http.StatusServiceUnavailable)

	other := start(t, otherArgs...)
	first := d.dial(t)
	testkit.Eventually(t, "a put succeeds", func() bool { return put(t, first, "k", "v") == nil })
	testkit.Must(t, d.stop(t))
	testkit.Must(t, other.stop(t))

	d = run(t, Inputs{Config: configured(t, args...), Version: "1.2.3"})
	d.log.wait(t, "now serving peer/client/metrics", 0)
	client := dial(t, "unix://"+socket)
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	if got := testkit.Value(client.Get(ctx, "k", clientv3.WithSerializable()))(t); len(got.Kvs) != 1 {
		t.Errorf("a serializable read returns %v", got)
	}
	snapshot := testkit.Value(client.SnapshotWithVersion(ctx))(t).Snapshot
	defer snapshot.Close()
	testkit.Value(io.Copy(io.Discard, snapshot))(t)
	wantHTTP("/livez", http.StatusOK)
	if code, _ := askUI("access"); code != http.StatusOK {
		t.Errorf("after a restart, the web UI returns %d", code)
	}
	_, overview := askUI("cluster")
	testkit.Contains(t, overview, "NO QUORUM", "1.2.3") // The version comes from the member's metrics.
	for _, page := range []string{"put", "preview"} {
		_, body := askUI(page)
		testkit.Contains(t, body, "has not caught up")
	}

	// This is the first member that is back, and it has no leader.
	waiting, events := dial(t, address), make(chan clientv3.WatchResponse, 1)
	go func() { events <- <-waiting.Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithRev(1)) }()
	_, _, samples := httpGet(t, "http://"+metrics+"/metrics")
	testkit.Contains(t, samples, "kvd_starting 1")
	start(t, otherArgs...)
	if r := <-events; r.Err() != nil || len(r.Events) != 1 {
		t.Errorf("the watch delivers %v and %v", r.Events, r.Err())
	}
}

func TestARestoredMemberServesItsDataWithoutQuorum(t *testing.T) {
	t.Parallel()
	h, socket := newThreeHosts(t), filepath.Join(socketDir(t), "kvd.sock")
	h.restore(t, foreignSnapshot(t), 0, 0)
	for range 2 { // A restart changes nothing.
		d := h.run(t, 0, "--local-socket="+socket)
		d.log.wait(t, serving, 0)
		r := &pb.RangeRequest{Key: []byte("restored"), Serializable: true}
		if got := testkit.Value(pb.NewKVClient(dial(t, "unix://"+socket).ActiveConnection()).Range(t.Context(), r))(t); len(got.Kvs) != 1 {
			t.Errorf("a serializable read returns %v", got)
		}
		testkit.Must(t, d.stop(t))
	}
}

// threeHosts holds the URLs and directories for the three members of an initial-cluster.
type threeHosts struct {
	urls, dirs []string
	token      string
}

func newThreeHosts(t *testing.T) *threeHosts {
	h := &threeHosts{token: "token"}
	for range 3 {
		h.urls, h.dirs = append(h.urls, "http://"+testkit.FreeAddress(t)), append(h.dirs, t.TempDir())
	}
	return h
}

func (h *threeHosts) config(t *testing.T, i int, more ...string) *config.Config {
	t.Helper()
	return configured(t, append([]string{
		fmt.Sprintf("--name=m%d", i), "--data-dir=" + h.dirs[i], "--unsafe-no-fsync",
		"--listen-client-urls=http://127.0.0.1:0", fmt.Sprintf("--advertise-client-urls=http://127.0.0.1:%d", i+1),
		"--listen-peer-urls=" + h.urls[i], "--initial-advertise-peer-urls=" + h.urls[i], "--initial-cluster-token=" + h.token,
		fmt.Sprintf("--initial-cluster=m0=%s,m1=%s,m2=%s", h.urls[0], h.urls[1], h.urls[2]),
	}, more...)...)
}

func (h *threeHosts) run(t *testing.T, i int, more ...string) *instance {
	t.Helper()
	return run(t, Inputs{Config: h.config(t, i, more...)})
}

// start runs members and waits until they are ready.
func (h *threeHosts) start(t *testing.T, which ...int) (all []*instance) {
	t.Helper()
	for _, i := range which {
		all = append(all, h.run(t, i))
	}
	for _, d := range all {
		d.ready(t)
	}
	return all
}

func (h *threeHosts) wipe(t *testing.T, i int) {
	t.Helper()
	testkit.Must(t, os.RemoveAll(filepath.Join(h.dirs[i], "member")))
}

func (h *threeHosts) restore(t *testing.T, file string, bump uint64, which ...int) {
	t.Helper()
	for _, i := range which {
		h.wipe(t, i)
		r := offline.Restore{Snapshot: file, Member: identityOptions(h.config(t, i)), Bump: bump}
		testkit.Value(r.Run(t.Context(), offline.Options{}))(t)
	}
}

func writeKey(t *testing.T, d *instance, key string) {
	t.Helper()
	c := d.dial(t)
	// On a busy machine, the leader may change.
	testkit.Eventually(t, "a put succeeds", func() bool { return put(t, c, key, "v") == nil })
}

func saveSnapshot(t *testing.T, d *instance) string {
	t.Helper()
	from := testkit.Value(d.dial(t).Snapshot(t.Context()))(t)
	defer from.Close()
	content := testkit.Value(io.ReadAll(from))(t)
	path := filepath.Join(t.TempDir(), "snapshot.db")
	testkit.Must(t, os.WriteFile(path, content, 0o600))
	return path
}

// foreignSnapshot returns a snapshot of another cluster, so that a restore derives the IDs from the
// token, as etcdutl always does.
func foreignSnapshot(t *testing.T) string {
	t.Helper()
	d := start(t, flags(t.TempDir())...)
	writeKey(t, d, "restored")
	defer d.stop(t)
	return saveSnapshot(t, d)
}

func stopAll(t *testing.T, all []*instance) {
	t.Helper()
	for _, d := range all {
		testkit.Must(t, d.stop(t))
	}
}

func (r *records) has(part string) bool { return strings.Contains(r.String(), part) }

const serving = "now serving peer/client/metrics"

func TestEmptyMembersDoNotServeBesideARestoredOne(t *testing.T) {
	t.Parallel()
	file := foreignSnapshot(t)
	gaveWay := func(t *testing.T, d *instance) {
		t.Helper()
		err := d.wait(t)
		if _, final := errors.AsType[*ConfigError](err); !final || !strings.Contains(err.Error(), "was restored at revision 2") {
			t.Errorf("it ends with %v", err)
		}
	}
	t.Run("that is there first", func(t *testing.T) {
		t.Parallel()
		h := newThreeHosts(t)
		h.restore(t, file, 0, 0)
		h.run(t, 0).log.wait(t, serving, 0)
		gaveWay(t, h.run(t, 1))

		h.restore(t, file, 0, 1) // as the error advises
		if got := get(t, h.start(t, 1)[0].dial(t), "restored"); got != "v" {
			t.Errorf("the key is %q", got)
		}
	})
	t.Run("that comes later", func(t *testing.T) {
		t.Parallel()
		h := newThreeHosts(t)
		empty := h.start(t, 1, 2)
		h.restore(t, file, 0, 0)
		restored := h.run(t, 0)
		gaveWay(t, empty[0])
		gaveWay(t, empty[1])
		if restored.log.has("ready to serve") {
			t.Error("the restored member has taken part")
		}
	})
}

func TestARestoredMemberDoesNotJoinARunningCluster(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	all := h.start(t, 0, 1, 2)
	writeKey(t, all[0], "k")
	testkit.Must(t, all[2].stop(t))

	h.restore(t, foreignSnapshot(t), 1_000_000_000, 2)
	if err := h.run(t, 2).wait(t); !errors.Is(err, maintenance.ErrHistory) || !MustReplace(err) || !strings.Contains(err.Error(), "kvd member rejoin") {
		t.Errorf("with the cluster's IDs: %v", err)
	}

	h.restore(t, saveSnapshot(t, all[0]), 1_000_000_000, 2) // This gives the member different IDs.
	apart := h.run(t, 2)
	testkit.Eventually(t, "it warns", func() bool { return apart.log.has("members have different clusters or diverged data") })
	testkit.Must(t, apart.stop(t))

	h.wipe(t, 2) // Both messages advise this. Afterwards, only the other members know the membership.
	members, err := QueryInitialCluster(t.Context(), h.config(t, 2), 0)
	if err != nil || len(members) != 3 || !members[0].HasRun() {
		t.Errorf("%v, %v", members, err)
	}
	writeKey(t, all[0], "on")
}

func TestHostLeftOutOfARestoreDoesNotReviveOldData(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	old := h.start(t, 0, 1, 2)
	writeKey(t, old[2], "kept")
	own := saveSnapshot(t, old[2])
	writeKey(t, old[2], "mistake")
	stopAll(t, old)
	// If its peers miss the startup check, the member fails later, and leaves its files locked until the
	// process exits. Each start therefore gets its own copy of the data.
	oldData := os.DirFS(h.dirs[2])
	runForgotten := func() *instance {
		h.dirs[2] = t.TempDir()
		testkit.Must(t, os.CopyFS(h.dirs[2], oldData))
		return h.run(t, 2)
	}

	for _, c := range []struct {
		file, key string
		want      error
	}{{own, "kept", maintenance.ErrSuperseded}, {foreignSnapshot(t), "restored", maintenance.ErrHistory}} {
		h.restore(t, c.file, 0, 0, 1)
		restored := h.start(t, 0, 1)
		if err := runForgotten().wait(t); !errors.Is(err, c.want) || !strings.Contains(err.Error(), "bootstrapped empty") || !strings.Contains(err.Error(), "restored at revision") {
			t.Errorf("the forgotten host ends with %v", err)
		}
		if client := restored[0].dial(t); get(t, client, c.key) != "v" || get(t, client, "mistake") != "" {
			t.Error("the restored data has changed")
		}
		stopAll(t, restored)
	}

	// If the forgotten host starts first, so that the startup check finds no peers, the transport
	// keeps the clusters apart.
	forgotten := runForgotten()
	forgotten.log.wait(t, serving, 0)
	restored := h.start(t, 0, 1)
	if err := forgotten.wait(t); !errors.Is(err, maintenance.ErrHistory) {
		t.Errorf("the forgotten host ends with %v", err)
	}
	if get(t, restored[0].dial(t), "mistake") != "" {
		t.Error("the old data is back")
	}
}

func TestAClusterIsReplacedInPlaceMemberByMember(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	all := h.start(t, 0, 1, 2)
	writeKey(t, all[0], "old")
	h.token = "another"
	for i := range all {
		testkit.Must(t, all[i].stop(t))
		h.wipe(t, i)
		all[i] = h.run(t, i)
		all[i].log.wait(t, serving, 0)
	}
	for _, d := range all {
		d.ready(t)
	}
	if writeKey(t, all[2], "new"); get(t, all[2].dial(t), "old") != "" {
		t.Error("the old cluster's key is in the new one")
	}
}

func TestRejoinQueriesTheInitialCluster(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	if _, err := QueryInitialCluster(t.Context(), h.config(t, 2), 0); err == nil || !strings.Contains(err.Error(), h.urls[1]) {
		t.Errorf("no member is running: %v", err)
	}
	h.run(t, 1, "--initial-cluster=m1="+h.urls[1]).ready(t) // as after force-new-cluster
	if members, err := QueryInitialCluster(t.Context(), h.config(t, 2), 0); err != nil || len(members) != 1 {
		t.Errorf("one runs: %v, %v", members, err)
	}
	h.run(t, 0, "--initial-cluster=m0="+h.urls[0]).ready(t)
	if _, err := QueryInitialCluster(t.Context(), h.config(t, 2), 0); err == nil || !strings.Contains(err.Error(), "m0 is in cluster") {
		t.Errorf("two clusters run: %v", err)
	}
}

func TestOptionsOverriddenByTheDataCauseAWarning(t *testing.T) {
	t.Parallel()
	const alone = "initial-cluster is ignored"
	checked := func(c *config.Config) string {
		Validate(c)
		return strings.Join(c.Warnings, "\n")
	}
	h := newThreeHosts(t)
	first := h.run(t, 0, "--initial-cluster=m0="+h.urls[0])
	first.ready(t)
	if said := checked(h.config(t, 0)); first.log.has(alone) || !strings.Contains(said, alone) {
		t.Errorf("beside the member that runs the check says %q", said)
	}
	testkit.Must(t, first.stop(t))
	again := h.start(t, 0)[0]
	if !again.log.has(alone) || !again.log.has("restore the snapshot again") {
		t.Error("the start does not warn")
	}
	testkit.Value(again.dial(t).MemberAdd(t.Context(), h.urls[1:2]))(t)
	if said := checked(h.config(t, 0)); strings.Contains(said, alone) {
		t.Errorf("of a cluster that has grown the check says %q", said)
	}
	testkit.Must(t, again.stop(t))

	// The package was purged, which removes the configuration but not the data and certificates.
	testkit.Must(t, os.Mkdir(filepath.Join(h.dirs[0], "tls"), 0o700))
	testkit.Must(t, os.WriteFile(filepath.Join(h.dirs[0], "tls", "peer.crt"), nil, 0o600))
	purged := run(t, Inputs{Config: configured(t, flags(h.dirs[0])...)})
	purged.log.wait(t, serving, 0)
	const lost = "the configuration has none of its settings"
	if !purged.log.has("the cluster knows this member at "+h.urls[0]) || !purged.log.has(lost) || !strings.Contains(checked(configured(t, flags(h.dirs[0])...)), lost) {
		t.Error("the lost settings are not reported")
	}
	if again.log.has("the cluster knows this member at") {
		t.Error("a member that has not moved is warned")
	}
}

// The test starts a member in the state that "kvd member rejoin" leaves. The member has no auth
// token with which to request its promotion.
func TestRejoinedMemberIsPromotedWithAuthenticationEnabled(t *testing.T) {
	t.Parallel()
	quick := []string{"--heartbeat-interval=20", "--election-timeout=200", "--bcrypt-cost=4"}
	here, there := "http://"+testkit.FreeAddress(t), "http://"+testkit.FreeAddress(t)
	first := start(t, append(append(flags(t.TempDir()), quick...), "--listen-peer-urls="+here, "--initial-advertise-peer-urls="+here, "--initial-cluster=n1="+here)...)
	conn := dialRPC(t, first.client(t))
	usersOf(t, conn)
	root, cluster := logIn(t, conn, "root", "rootpw"), pb.NewClusterClient(conn)
	added := testkit.Value(cluster.MemberAdd(root, &pb.MemberAddRequest{PeerURLs: []string{there}, IsLearner: true}))(t)

	dir := t.TempDir()
	note := bootstrap.Rejoin{
		Member: member.ID(added.Member.ID), Name: "n2", Promote: true,
		Cluster: []bootstrap.Seed{{Name: "n1", PeerURLs: []string{here}}, {Name: "n2", PeerURLs: []string{there}}},
	}
	testkit.Must(t, note.Write(dir))
	run(t, Inputs{Config: configured(t, append(append(flags(dir), quick...), "--name=n2", "--listen-peer-urls="+there, "--initial-advertise-peer-urls="+there)...)})
	testkit.Eventually(t, "both members vote", func() bool {
		all, err := cluster.MemberList(root, &pb.MemberListRequest{})
		return err == nil && len(all.Members) == 2 && !all.Members[0].IsLearner && !all.Members[1].IsLearner
	})
}
