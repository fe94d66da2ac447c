package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/replica"
	"kvd/internal/testkit"
)

func TestLostPublishIsRetriedQuickly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begun, tries := time.Now(), 0
		err := proposeUntilApplied(t.Context(), slog.New(slog.DiscardHandler), func(ctx context.Context) error {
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
		err := proposeUntilApplied(t.Context(), slog.New(slog.DiscardHandler), func(ctx context.Context) error {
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
		if err := proposeUntilApplied(ctx, slog.New(slog.DiscardHandler), never); !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
		stopped := func(context.Context) error { return replica.ErrStopped }
		if err := proposeUntilApplied(t.Context(), slog.New(slog.DiscardHandler), stopped); !errors.Is(err, replica.ErrStopped) {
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
	args, address := oneOfTwo(t, 0, peers, "--listen-ui-urls=http://"+ui, "--allow-ui-edit")
	otherArgs, _ := oneOfTwo(t, 1, peers)
	askUI := func(page string) (code int, body string) {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+ui+"/api/"+page, strings.NewReader("{}")))(t)
		r.Header.Set("Content-Type", "application/json")
		code, _, body = roundTrip(t, http.DefaultClient, r)
		return code, body
	}
	wantHTTP := func(path string, want int) {
		t.Helper()
		if code, _, body := httpGet(t, "http://"+address+path); code != want {
			t.Errorf("%s: %d %s", path, code, body)
		}
	}

	d := run(t, Inputs{Config: configured(t, args...)})
	d.log.wait(t, "now serving peer/client/metrics", 0)
	_, err := pb.NewKVClient(dialRPC(t, address)).Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	if code, _ := askUI("access"); status.Code(err) != codes.Unavailable || code != http.StatusServiceUnavailable {
		t.Errorf("before the first join, a read returns %v, and the web UI %d", err, code)
	}
	wantHTTP("/livez", http.StatusOK)
	wantHTTP("/health", http.StatusServiceUnavailable)

	other := start(t, otherArgs...)
	first := d.dial(t)
	testkit.Eventually(t, "a put succeeds", func() bool { return put(t, first, "k", "v") == nil })
	testkit.Must(t, d.stop(t))
	testkit.Must(t, other.stop(t))

	d = run(t, Inputs{Config: configured(t, args...)})
	d.log.wait(t, "now serving peer/client/metrics", 0)
	client := dial(t, address)
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	if got := testkit.Value(client.Get(ctx, "k", clientv3.WithSerializable()))(t); len(got.Kvs) != 1 {
		t.Errorf("a serializable read returns %v", got)
	}
	testkit.Value(client.Status(ctx, address))(t)
	snapshot := testkit.Value(client.SnapshotWithVersion(ctx))(t).Snapshot
	defer snapshot.Close()
	testkit.Value(io.Copy(io.Discard, snapshot))(t)
	wantHTTP("/livez", http.StatusOK)
	if code, _ := askUI("access"); code != http.StatusOK {
		t.Errorf("after a restart, the web UI returns %d", code)
	}
	for _, page := range []string{"put", "preview"} {
		_, body := askUI(page)
		testkit.Contains(t, body, "has not caught up")
	}

	// This is the first member that is back, and it has no leader.
	events := make(chan clientv3.WatchResponse, 1)
	go func() { events <- <-client.Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithRev(1)) }()
	testkit.Eventually(t, "the member ends a watch stream", func() bool {
		_, _, metrics := httpGet(t, "http://"+address+"/metrics")
		return refusedWatch.MatchString(metrics)
	})
	start(t, otherArgs...)
	if r := <-events; r.Err() != nil || len(r.Events) != 1 {
		t.Errorf("the watch delivers %v and %v", r.Events, r.Err())
	}
}

var refusedWatch = regexp.MustCompile(`grpc_server_handled_total\{grpc_code="Unavailable",grpc_method="Watch",grpc_service="etcdserverpb.Watch".*\} [1-9]`)

func TestARestoredMemberServesItsDataWithoutQuorum(t *testing.T) {
	t.Parallel()
	h, address := newThreeHosts(t), testkit.FreeAddress(t)
	h.restore(t, foreignSnapshot(t), 0, 0)
	for range 2 { // A restart changes nothing.
		d := h.run(t, 0, "--listen-client-urls=http://"+address)
		d.log.wait(t, serving, 0)
		r := &pb.RangeRequest{Key: []byte("restored"), Serializable: true}
		if got := testkit.Value(pb.NewKVClient(dialRPC(t, address)).Range(t.Context(), r))(t); len(got.Kvs) != 1 {
			t.Errorf("a serializable read returns %v", got)
		}
		testkit.Must(t, d.stop(t))
	}
}
