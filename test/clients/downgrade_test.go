package clients

import (
	"context"
	"crypto/sha256"
	"io/fs"
	"maps"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// releaseWithoutEagerProgress returns the previous release, as long as that predates the gate WatchEagerProgress.
func releaseWithoutEagerProgress(t *testing.T) oracle.Binary {
	needMatrix(t)
	previous := oracle.Previous(t)
	if !strings.Contains(previous.MustRun(t, "--version"), "kvd Version: 1.14.") {
		testkit.SkipExpected(t, "the previous release is not 1.14")
	}
	return previous
}

// A server that does not know the gate rejects it before it changes any data, and starts once the gate is removed.
func TestNoClientDoesWorseAfterADowngradeWithTheEagerProgressGate(t *testing.T) {
	for name, older := range map[string]func(*testing.T) oracle.Binary{
		"etcd":     func(t *testing.T) oracle.Binary { return oracle.Etcd(t) },
		"previous": releaseWithoutEagerProgress,
	} {
		t.Run(name, func(t *testing.T) {
			bin := older(t)
			m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--feature-gates=WatchEagerProgress=false"}})
			written := mustPut(t, m.Client(), key)
			m.Stop()
			before := checksums(t, m.DataDir)
			oracle.Launch(t, bin, m.Options).WantFailure(t, oracle.AnyStatus, "unrecognized feature gate: WatchEagerProgress")
			if after := checksums(t, m.DataDir); len(before) == 0 || !maps.Equal(before, after) {
				t.Errorf("the files were %x, and are now %x", before, after)
			}
			m.Args = nil
			response := testkit.Value(oracle.Start(t, bin, m.Options).Client().Get(t.Context(), key))(t)
			if len(response.Kvs) != 1 || response.Kvs[0].ModRevision < written {
				t.Errorf("found %v, want revision %d", response.Kvs, written)
			}
		})
	}
}

func checksums(t *testing.T, dir string) map[string][sha256.Size]byte {
	sums := map[string][sha256.Size]byte{}
	testkit.Must(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			sums[path] = sha256.Sum256([]byte(testkit.Read(t, path)))
		}
		return err
	}))
	return sums
}

// A proxy of 1.14 would take an eager notification for the response to its request, and could then report a stale
// revision. It hides any other notification from its clients, so the test also counts what the member has sent.
func TestNoClientDoesWorseBehindAProxyWithoutEagerProgress(t *testing.T) {
	previous := releaseWithoutEagerProgress(t)
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	proxy := oracle.Start(t, previous, oracle.Options{Name: "proxy", Proxy: "on", Args: []string{"--proxy-endpoints", m.ClientURL}})
	kv := m.Client()
	put := func(key string) int64 { return testkit.Value(kv.Put(t.Context(), key, ""))(t).Header.Revision }
	ctx, cancel := context.WithTimeout(t.Context(), 5*testkit.Timeout)
	defer cancel()
	stream := testkit.Value(pb.NewWatchClient(proxy.Dial()).Watch(ctx))(t)
	received := 0
	expect := func(id, revision int64, events int) {
		t.Helper()
		received++
		if r := testkit.Value(stream.Recv())(t); r.WatchId != id || r.Header.Revision != revision || len(r.Events) != events {
			t.Fatalf("got {%v}, want watch ID %d, revision %d and %d events", r, id, revision, events)
		}
	}
	testkit.Must(t, stream.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte(key), ProgressNotify: true})))
	expect(0, 1, 0)
	for range 10 {
		revision := put("unwatched")
		testkit.Must(t, stream.Send(oracle.ProgressRequest()))
		expect(-1, revision, 0)
		put("unwatched")
		expect(0, put(key), 1)
	}
	const series = `grpc_server_msg_sent_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`
	testkit.Eventually(t, "the member has counted its messages", func() bool { return int(m.Metric(t, series)) >= received })
	if sent := int(m.Metric(t, series)); sent != received {
		t.Errorf("the member has sent %d messages, and the client has received %d", sent, received)
	}
}
