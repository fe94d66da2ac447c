package compat

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// snapshotMeter is a reverse proxy for a peer port that measures the snapshots that pass it.
type snapshotMeter struct {
	stale                    bool // probes announce compression until the first snapshot, whatever the member says
	plain, compressed, bytes atomic.Int64
}

// meteredBody adds the bytes that are read to a counter.
type meteredBody struct {
	io.ReadCloser
	bytes *atomic.Int64
}

func (b meteredBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.bytes.Add(int64(n))
	return n, err
}

// start returns the URL at which it forwards to target.
func (m *snapshotMeter) start(t *testing.T, target string) string {
	to := testkit.Value(url.Parse(target))(t)
	server := httptest.NewServer(&httputil.ReverseProxy{
		FlushInterval: -1,
		ErrorLog:      log.New(io.Discard, "", 0),
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(to)
			if r.In.URL.Path != "/raft/snapshot" {
				return
			}
			if r.In.Header.Get("Content-Encoding") == "" {
				m.plain.Add(1)
			} else {
				m.compressed.Add(1)
			}
			m.bytes.Store(0)
			r.Out.Body = meteredBody{r.Out.Body, &m.bytes}
		},
		ModifyResponse: func(r *http.Response) error {
			if m.stale && m.compressed.Load() == 0 && r.Request.URL.Path == "/raft/probing" {
				r.Header.Set("Accept-Encoding", "kvd-zstd")
			}
			return nil
		},
	})
	t.Cleanup(server.Close)
	return server.URL
}

// TestOnlyKvdGetsACompressedSnapshot adds a member to a cluster with the data of Kubernetes.
func TestOnlyKvdGetsACompressedSnapshot(t *testing.T) {
	t.Parallel()
	previous := func(t testing.TB) oracle.Binary {
		testkit.Long(t)
		return oracle.Previous(t)
	}
	for name, c := range map[string]struct {
		from, to          func(testing.TB) oracle.Binary
		stale, compressed bool
	}{
		"kvd to kvd":                     {from: oracle.Kvd, to: oracle.Kvd, compressed: true},
		"kvd to etcd":                    {from: oracle.Kvd, to: oracle.Etcd},
		"kvd to etcd, which replaced it": {from: oracle.Kvd, to: oracle.Etcd, stale: true},
		"etcd to kvd":                    {from: oracle.Etcd, to: oracle.Kvd},
		"kvd to the previous release":    {from: oracle.Kvd, to: previous, compressed: true},
		"the previous release to kvd":    {from: previous, to: oracle.Kvd, compressed: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			from, to := c.from(t), c.to(t)
			meter, listen := &snapshotMeter{stale: c.stale}, "http://"+testkit.FreeAddress(t)
			metered := meter.start(t, listen)
			o := kubernetesOptions(t)
			o.Args = []string{"--snapshot-count=5", "--snapshot-catchup-entries=1"}
			leader := oracle.Start(t, from, o)
			client := leader.Client()
			for range 20 { // Entries that change no key, so that the log is compacted.
				testkit.Value(client.Delete(t.Context(), "absent"))(t)
			}
			// The recorded member has another peer URL.
			self := testkit.Value(client.MemberList(t.Context()))(t).Members[0].ID
			testkit.Value(client.MemberUpdate(t.Context(), self, []string{leader.PeerURL}))(t)
			testkit.Retry(t, "the addition of a member", func(ctx context.Context) error {
				_, err := client.MemberAdd(ctx, []string{metered})
				return err
			})
			added := oracle.Start(t, to, oracle.Options{
				Name: "new", PeerURL: metered, Existing: true, Args: []string{"--listen-peer-urls=" + listen},
				Cluster: fmt.Sprintf("%s=%s,new=%s", o.Name, leader.PeerURL, metered),
			})
			checkRecorded(t, added, readRecorded(t))

			sent, size := meter.bytes.Load(), testkit.Value(client.Status(t.Context(), leader.ClientURL))(t).DbSize
			t.Logf("the last snapshot took %d bytes for a database of %d", sent, size)
			if (meter.compressed.Load() > 0) != (c.compressed || c.stale) || (meter.plain.Load() > 0) == c.compressed {
				t.Errorf("%d snapshots were compressed, and %d were not", meter.compressed.Load(), meter.plain.Load())
			}
			if c.compressed && sent > size/3 {
				t.Error("more than a third of the database was sent")
			}
		})
	}
}
