package peer

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/klauspost/compress/zstd"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// noise returns data that does not compress.
func noise(n int) []byte {
	b := make([]byte, n)
	rand.NewChaCha8([32]byte{}).Read(b)
	return b
}

// TestEachSnapshotIsEncodedForItsReceiver replaces the program behind one URL between snapshots. The
// receiver never opens a stream, like a member that has just started.
func TestEachSnapshotIsEncodedForItsReceiver(t *testing.T) {
	a, b := newMember(t, 0xa), newMember(t, 0xb)
	var want bytes.Buffer
	want.Write(testkit.Value(frameEncoder{}.message(nil, snapshotMessage(0xa, 0xb)))(t))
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

func TestCorruptCompressedSnapshotIsDetected(t *testing.T) {
	pieces := [][]byte{noise(50), bytes.Repeat([]byte("/registry/pods/"), 5000), noise(20)}
	var sent bytes.Buffer
	var ends []int
	c := testkit.Value(newCompressor(&sent))(t)
	for _, chunk := range pieces {
		testkit.Value(c.Write(chunk))(t)
		ends = append(ends, sent.Len())
	}
	testkit.Must(t, c.finish())
	whole, want := sent.Bytes(), slices.Concat(pieces...)
	decode := func(parts ...[]byte) ([]byte, error) {
		return io.ReadAll(newDecompressor(bytes.NewReader(slices.Concat(parts...))))
	}
	if got, err := decode(whole); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("the whole yields %d of %d bytes: %v", len(got), len(want), err)
	}
	if _, err := decode(whole[:ends[1]], whole[ends[2]:]); err == nil {
		t.Error("a missing block was not noticed")
	}
	if _, err := decode(whole, []byte{0}); err == nil {
		t.Error("data after the end was not noticed")
	}
	for at := range whole {
		if at > ends[0]+100 && at < ends[1]-5 {
			continue // padding
		}
		if _, err := decode(whole[:at]); err == nil {
			t.Errorf("%d of %d bytes were accepted as complete", at, len(whole))
		}
		got, err := decode(whole[:at], []byte{whole[at] ^ 1<<(at%8)}, whole[at+1:])
		if !bytes.HasPrefix(want, got) || err == nil && len(got) < len(want) {
			t.Errorf("a flipped bit in byte %d changed the data: %v", at, err)
		}
	}
}

func TestCompressedBlockCannotExceedItsLimit(t *testing.T) {
	encoder := testkit.Value(zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1)))(t)
	full := encoder.EncodeAll(make([]byte, maxBlockBytes), nil)
	for name, frame := range map[string][]byte{
		"a declared size":    encoder.EncodeAll(make([]byte, maxBlockBytes+1), nil),
		"an undeclared size": []byte("\x28\xb5\x2f\xfd\x00\x38" + strings.Repeat("\x02\x00\x10x", 8) + "\x03\x00\x10x"), // 9 runs of 128 KiB
		"two frames":         slices.Concat(full, full),
		"a window of 16 MiB": []byte("\x28\xb5\x2f\xfd\x00\x70\x09\x00\x00x"),
	} {
		block := make([]byte, blockHeaderBytes+minZstdBytes)
		block[0] = blockZstd
		binary.BigEndian.PutUint32(block[1:], uint32(len(frame)))
		copy(block[blockHeaderBytes:], frame)
		_, err := io.ReadAll(newDecompressor(bytes.NewReader(block)))
		if !errors.Is(err, zstd.ErrWindowSizeExceeded) && !errors.Is(err, zstd.ErrDecoderSizeExceeded) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestCompressorSendsEveryWriteImmediately checks what the timeouts rely on: data is sent immediately, and its
// size is in proportion to the work that it causes.
func TestCompressorSendsEveryWriteImmediately(t *testing.T) {
	var sent bytes.Buffer
	c, d := testkit.Value(newCompressor(&sent))(t), newDecompressor(&sent)
	for i, chunk := range [][]byte{noise(maxBlockBytes), make([]byte, 3*maxBlockBytes+1), make([]byte, 5000)} {
		testkit.Value(c.Write(chunk))(t)
		if n := sent.Len(); n < len(chunk)/16 || n > len(chunk)+blockHeaderBytes {
			t.Errorf("write %d: %d bytes were sent for %d", i, n, len(chunk))
		}
		got := make([]byte, len(chunk))
		if _, err := io.ReadFull(d, got); err != nil || !bytes.Equal(got, chunk) {
			t.Fatalf("write %d has not arrived: %v", i, err)
		}
	}
}

func TestCompressionPausesWhileItGainsLittle(t *testing.T) {
	var sent bytes.Buffer
	c := testkit.Value(newCompressor(&sent))(t)
	compressed := func(data []byte, blocks int) (n int) {
		for range blocks {
			sent.Reset()
			testkit.Value(c.Write(data))(t)
			if sent.Bytes()[0] == blockZstd {
				n++
			}
		}
		return n
	}
	poor, good := noise(maxBlockBytes), make([]byte, maxBlockBytes)
	clear(poor[:maxBlockBytes/4])
	if n := compressed(poor, 128); n > 10 {
		t.Errorf("%d of 128 blocks were compressed to save a quarter", n)
	}
	if compressed(good, maxSkippedBlocks+1) == 0 {
		t.Error("compression does not resume")
	}
	if compressed(poor, 1)+compressed(good, 4) != 5 {
		t.Error("a single poor block pauses compression")
	}
}
