package peer

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/health"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// image returns a copy of a store that holds the given number of MiB. Only the first two compress,
// so that a large image does not fit into the socket buffers.
func image(t *testing.T, mib int) *store.Copy {
	t.Helper()
	f := testkit.Value(store.Open(filepath.Join(t.TempDir(), "db"), store.Options{}))(t)
	t.Cleanup(func() {
		if err := f.Close(); err != nil {
			t.Errorf("the store does not close: %v", err)
		}
	})
	rows := &store.Batch{}
	for i := range mib {
		value := bytes.Repeat([]byte{byte(i)}, 1<<20)
		if i >= 2 {
			rand.NewChaCha8([32]byte{byte(i)}).Read(value)
		}
		rows.Put(store.Key, fmt.Appendf(nil, "%08d", i), value)
	}
	testkit.Must(t, f.Commit(store.ConsistentIndex{Index: 7, Term: 1}, rows))
	c := testkit.Value(f.Copy())(t)
	return c
}

func snapshotMessage(from, to member.ID) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), From: new(uint64(from)), To: new(uint64(to)), Term: new(uint64(1)),
		Snapshot: &raftpb.Snapshot{Data: []byte("members"), Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(7)), Term: new(uint64(1))}},
	}
}

func TestSnapshotsArriveIntact(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	c := image(t, 5)
	var want, got bytes.Buffer
	if _, err := c.WriteTo(&want); err != nil {
		t.Fatal(err)
	}
	began := make(chan struct{})
	goOn := make(chan struct{})
	b.fake.receive = func(_ context.Context, m *raftpb.Message, image io.Reader) error {
		close(began)
		<-goOn
		_, err := io.Copy(&got, image)
		if string(m.GetSnapshot().GetData()) != "members" {
			err = errors.Join(err, errors.New("another message"))
		}
		return err
	}
	connectAll(t, a, b)
	a.SendSnapshot(snapshotMessage(0xa, 0xb), c)
	<-began
	a.SendSnapshot(snapshotMessage(0xa, 0xb), image(t, 1)) // while the first is in flight
	if snapshotResults := a.fake.snapshotResults(); !slices.Equal(snapshotResults, []bool{false}) {
		t.Errorf("the results of snapshots are %v", snapshotResults)
	}
	if n := a.metric("etcd_network_snapshot_send_inflights_total", "b"); n != 1 {
		t.Errorf("%v are in flight", n)
	}
	close(goOn)
	testkit.Eventually(t, "the failure is reported to raft", func() bool { return slices.Equal(a.fake.snapshotResults(), []bool{false, true}) })
	if !bytes.Equal(got.Bytes(), want.Bytes()) {
		t.Errorf("%d bytes have come, of %d", got.Len(), want.Len())
	}
	for s, names := range map[*testMember][]string{
		a: {"etcd_network_snapshot_send_success", "etcd_network_snapshot_send_total_duration_seconds"},
		b: {"etcd_network_snapshot_receive_success", "etcd_network_snapshot_receive_total_duration_seconds"},
	} {
		other := map[*testMember]string{a: "b", b: "a"}[s]
		for _, name := range names {
			testkit.Eventually(t, name+" is 1", func() bool { return s.metric(name, other) == 1 })
		}
	}
}

func TestFailedSnapshotsAreReported(t *testing.T) {
	for name, c := range map[string]struct {
		receive func(b *testMember) func(context.Context, *raftpb.Message, io.Reader) error
	}{
		"the receiver cannot save it": {func(*testMember) func(context.Context, *raftpb.Message, io.Reader) error {
			return func(context.Context, *raftpb.Message, io.Reader) error { return errors.New("the disk is full") }
		}},
		"the receiver dies": {func(b *testMember) func(context.Context, *raftpb.Message, io.Reader) error {
			return func(_ context.Context, _ *raftpb.Message, image io.Reader) error {
				if _, err := io.CopyN(io.Discard, image, 1<<20); err != nil {
					return err
				}
				b.server.Close()
				_, err := io.Copy(io.Discard, image)
				return err
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			a, b := newMember(t, 0xa), newMember(t, 0xb)
			b.fake.receive = c.receive(b)
			connectAll(t, a, b)
			a.SendSnapshot(snapshotMessage(0xa, 0xb), image(t, 20))
			testkit.Eventually(t, "the failure is reported to raft", func() bool { return slices.Equal(a.fake.snapshotResults(), []bool{false}) })
			if n := a.metric("etcd_network_snapshot_send_failures", "b"); n != 1 {
				t.Errorf("%v failures are counted", n)
			}
		})
	}
}

func TestSnapshotsThatKeepFailingAreASymptom(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	var attempts atomic.Int32
	b.fake.receive = func(_ context.Context, _ *raftpb.Message, image io.Reader) error {
		_, err := io.Copy(io.Discard, image)
		if attempts.Add(1) <= 3 {
			return errors.New("the disk is full")
		}
		return err
	}
	connectAll(t, a, b)
	for i, want := range []bool{false, false, true, false} {
		a.recipients.Load().peers[b.id].postSnapshot(snapshotMessage(0xa, 0xb), image(t, 1))
		if found := a.Problems(); found.Has(health.SnapshotsFail) != want {
			t.Errorf("after %d transfers, the symptoms are %v", i+1, found)
		}
	}
}

func TestAbortEndsATransferThatWaitsForTheReceiver(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	sent := image(t, 1)
	b.fake.receive = func(ctx context.Context, _ *raftpb.Message, image io.Reader) error {
		_, err := io.Copy(io.Discard, image)
		sent.Abort()
		<-ctx.Done()
		return err
	}
	connectAll(t, a, b)
	a.SendSnapshot(snapshotMessage(0xa, 0xb), sent)
	testkit.Eventually(t, "the failure is reported to raft", func() bool { return slices.Equal(a.fake.snapshotResults(), []bool{false}) })
}

func TestSnapshotTransferFailsWhenSenderStops(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	result := make(chan error, 1)
	b.fake.receive = func(_ context.Context, _ *raftpb.Message, image io.Reader) error {
		if _, err := io.CopyN(io.Discard, image, 1<<20); err != nil {
			return err
		}
		a.stop()
		<-a.ended
		_, err := io.Copy(io.Discard, image)
		result <- err
		return err
	}
	connectAll(t, a, b)
	a.SendSnapshot(snapshotMessage(0xa, 0xb), image(t, 20))
	if err := <-result; err == nil {
		t.Error("half of a snapshot was accepted as complete")
	}
	if b.end() != nil {
		t.Error("Run failed")
	}
}

// TestInterruptedSnapshotTransferFails interrupts the request halfway, once by closing it and once by
// stalling it.
func TestInterruptedSnapshotTransferFails(t *testing.T) {
	for _, stall := range []bool{false, true} {
		b := newMember(t, 0xb, withShortTimeout)
		result := make(chan error, 1)
		b.fake.receive = func(_ context.Context, _ *raftpb.Message, image io.Reader) error {
			_, err := io.Copy(io.Discard, image)
			result <- err
			return err
		}
		conn := testkit.Value(net.Dial("tcp", b.address))(t)
		defer conn.Close()
		head := testkit.Value(frameEncoder{}.message(nil, snapshotMessage(0xa, 0xb)))(t)
		var says bytes.Buffer
		fmt.Fprintf(&says, "POST /raft/snapshot HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n")
		peerHeaders(0xa).Write(&says)
		fmt.Fprintf(&says, "\r\n%x\r\n%s\r\n1000\r\nnot as much", len(head), head)
		conn.Write(says.Bytes())
		if !stall {
			conn.Close()
		}
		if err := <-result; err == nil {
			t.Errorf("stall %v: a part was accepted as complete", stall)
		}
	}
}

func TestPostedSnapshotsAreValidated(t *testing.T) {
	b := newMember(t, 0xb)
	b.Follow(viewOf(t, []member.Member{b.member(), {ID: 0xa, PeerURLs: []string{"http://127.0.0.1:1"}}, {ID: 0xd, PeerURLs: []string{"http://127.0.0.1:2"}}}, 0xd))
	b.fake.receive = func(context.Context, *raftpb.Message, io.Reader) error { return errors.New("no room") }
	body := func(m *raftpb.Message) []byte {
		head := testkit.Value(frameEncoder{}.message(nil, m))(t)
		return append(head, "image"...)
	}
	other := peerHeaders(0xa)
	other.Set(headerCluster, "ff")
	for name, c := range map[string]struct {
		verb   string
		header http.Header
		body   []byte
		status int
		text   string
	}{
		"another method":   {http.MethodGet, peerHeaders(0xa), nil, 405, "Method Not Allowed\n"},
		"another cluster":  {http.MethodPost, other, nil, 412, "cluster ID mismatch\n"},
		"no message":       {http.MethodPost, peerHeaders(0xa), []byte("abc"), 400, "failed to decode raft message (unexpected EOF)\n"},
		"half a message":   {http.MethodPost, peerHeaders(0xa), body(snapshotMessage(0xa, 0xb))[:20], 400, "failed to decode raft message (unexpected EOF)\n"},
		"a huge message":   {http.MethodPost, peerHeaders(0xa), binary.BigEndian.AppendUint64(nil, 64<<20+1), 400, "failed to decode raft message (too large: 67108865 bytes, but the limit is 67108864)\n"},
		"another message":  {http.MethodPost, peerHeaders(0xa), body(heartbeat(0xa, 0xb, 1)), 400, "wrong raft message type\n"},
		"a removed sender": {http.MethodPost, peerHeaders(0xd), body(snapshotMessage(0xd, 0xb)), 403, `{"message":"cannot process message from removed member"}`},
		"another receiver": {http.MethodPost, peerHeaders(0xa), body(snapshotMessage(0xa, 0xc)), 412, "to field mismatch\n"},
		"no room":          {http.MethodPost, peerHeaders(0xa), body(snapshotMessage(0xa, 0xb)), 500, "failed to save KV snapshot (no room)\n"},
	} {
		status, header, text := request(t, c.verb, b.url+"/raft/snapshot", c.header, bytes.NewReader(c.body))
		if status != c.status || text != c.text {
			t.Errorf("%s: %d %q, want %d %q", name, status, text, c.status, c.text)
		}
		if want := c.status != 405; (header.Get(headerCluster) == testCluster.String()) != want {
			t.Errorf("%s: the cluster ID is %q", name, header.Get(headerCluster))
		}
		if c.status != 403 && (header.Get("Content-Type") != "text/plain; charset=utf-8" || header.Get("X-Content-Type-Options") != "nosniff") {
			t.Errorf("%s: headers %v", name, header)
		}
	}
	if n := b.metric("etcd_network_snapshot_receive_failures", unknownSender); n != 2 {
		t.Errorf("%v failures of unknown senders are counted", n)
	}
	if len(b.log.Lines("no room")) == 0 || strings.Contains(fmt.Sprint(b.log.Lines()), "panic") {
		t.Error("the log does not say why")
	}
}
