package peer

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/klauspost/compress/zstd"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/member"
	"kvd/internal/testkit"
)

func zstdHeader() http.Header { return http.Header{headerEncoding: {encodingZstd}} }

// TestEachSnapshotIsEncodedForItsReceiver replaces the program behind one URL between snapshots. The
// receiver never opens a stream, like a member that has just started.
func TestEachSnapshotIsEncodedForItsReceiver(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	var want bytes.Buffer
	want.Write(testkit.Value(frames{}.message(nil, snapshotMessage(0xa, 0xb)))(t))
	head := want.Len()
	bodies := make(chan []byte, 1)
	b.fake.receive = func(_ context.Context, _ *raftpb.Message, image io.Reader) error {
		got, err := io.ReadAll(image)
		bodies <- got
		return err
	}
	var announces, decodes atomic.Bool
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !decodes.Load() {
			r.Header.Del(headerEncoding)
		}
		if r.URL.Path == "/raft/probing" && !announces.Load() {
			writeJSON(w, http.StatusOK, probeResponse{OK: true})
			return
		}
		b.server.Handler.ServeHTTP(w, r)
	}))
	defer front.Close()
	defer a.end()
	a.Follow(viewOf(t, []member.Member{a.member(), {ID: 0xb, PeerURLs: []string{front.URL}}}))
	var results []bool
	var images, heads, compressed int
	for _, step := range []struct {
		name               string
		announces, decodes bool
	}{
		{"a new member", true, true},
		{"downgraded", false, false},
		{"downgraded after the probe", true, false},
		{"the next attempt", false, false},
		{"upgraded", true, true},
	} {
		announces.Store(step.announces)
		decodes.Store(step.decodes)
		c := image(t, 2)
		want.Truncate(head)
		testkit.Value(c.WriteTo(&want))(t)
		a.SendSnapshot(snapshotMessage(0xa, 0xb), c)
		ok := step.announces == step.decodes
		results = append(results, ok)
		testkit.Eventually(t, step.name+": the transfer ended", func() bool { return !a.recipients.Load().peers[0xb].snapshot.Load() })
		if got := a.fake.snapshotResults(); !slices.Equal(got, results) {
			t.Fatalf("%s: the results are %v, want %v", step.name, got, results)
		}
		if ok {
			if !bytes.Equal(<-bodies, want.Bytes()[head:]) {
				t.Errorf("%s: the image differs", step.name)
			}
			images, heads = images+want.Len()-head, heads+head
		}
		if step.decodes {
			compressed++
		}
		if n := len(a.log.Lines("compressed=true")); n != compressed || len(bodies) != 0 {
			t.Fatalf("%s: %d snapshots were compressed, want %d; %d unexpected images", step.name, n, compressed, len(bodies))
		}
	}
	sent, received := a.metric("etcd_network_peer_sent_bytes_total", "b"), b.metric("etcd_network_peer_received_bytes_total", "a")
	if int(sent) != images || int(received) != images+heads {
		t.Errorf("the metrics count %v bytes sent and %v received, want %d and %d", sent, received, images, images+heads)
	}
}

func TestDamageToACompressedSnapshotIsDetected(t *testing.T) {
	noise := make([]byte, 200)
	rand.NewChaCha8([32]byte{}).Read(noise)
	pieces := [][]byte{noise, make([]byte, 1000), bytes.Repeat([]byte("/registry/pods/"), 20)}
	var frame bytes.Buffer
	c := newCompressor(&frame)
	for _, piece := range pieces {
		testkit.Value(c.Write(piece))(t)
	}
	testkit.Must(t, c.finish())
	want := slices.Concat(pieces...)
	// Like readHead, decode takes an empty body for a truncated one.
	decode := func(b []byte) ([]byte, error) {
		got, err := io.ReadAll(decodeBody(zstdHeader(), bytes.NewReader(b)))
		if err == nil && len(got) == 0 {
			err = io.ErrUnexpectedEOF
		}
		return got, err
	}
	if got, err := decode(frame.Bytes()); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("the whole frame yields %d of %d bytes: %v", len(got), len(want), err)
	}
	for at := range frame.Len() {
		if _, err := decode(frame.Bytes()[:at]); err == nil {
			t.Errorf("%d of %d bytes were taken for the whole", at, frame.Len())
		}
		damaged := bytes.Clone(frame.Bytes())
		damaged[at] ^= 1 << (at % 8)
		if got, err := decode(damaged); err == nil && !bytes.Equal(got, want) {
			t.Errorf("a flipped bit in byte %d changed the data without an error", at)
		}
	}
}

func TestAFrameWithALargeWindowIsRejected(t *testing.T) {
	for name, header := range map[string]string{
		"a window of 16 MiB":         "\x00\x70",
		"a single segment of 16 MiB": "\xa0\x00\x00\x00\x01",
	} {
		frame := bytes.NewBufferString("\x28\xb5\x2f\xfd" + header + "\x09\x00\x00x")
		_, err := io.ReadAll(decodeBody(zstdHeader(), frame))
		if !errors.Is(err, zstd.ErrWindowSizeExceeded) && !errors.Is(err, zstd.ErrDecoderSizeExceeded) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestEveryPieceShowsProgress checks what the timeouts rely on: each piece is sent immediately, and
// its size is in proportion to the work that it causes.
func TestEveryPieceShowsProgress(t *testing.T) {
	noise, zeros := make([]byte, imagePieceBytes), make([]byte, imagePieceBytes)
	rand.NewChaCha8([32]byte{}).Read(noise)
	var sent bytes.Buffer
	c, body := newCompressor(&sent), decodeBody(zstdHeader(), struct{ io.Reader }{&sent})
	for i, piece := range [][]byte{noise, zeros, zeros, zeros[:5000]} {
		before := sent.Len()
		testkit.Value(c.Write(piece))(t)
		if n := sent.Len() - before; n < len(piece)/maxRatio || n > len(piece)+100 {
			t.Errorf("piece %d: %d bytes were sent for %d", i, n, len(piece))
		}
		got := make([]byte, len(piece))
		if _, err := io.ReadFull(body, got); err != nil || !bytes.Equal(got, piece) {
			t.Fatalf("piece %d has not arrived: %v", i, err)
		}
	}
}
