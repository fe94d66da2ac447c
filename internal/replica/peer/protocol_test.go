package peer

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// newUnconnectedMember returns a testMember that knows member 0xa, and knows that 0xd was removed.
func newUnconnectedMember(t *testing.T, tune ...func(*Options, *receivers)) *testMember {
	b := newMember(t, 0xb, tune...)
	b.Follow(viewOf(t, []member.Member{
		b.member(), {ID: 0xa, PeerURLs: []string{"http://127.0.0.1:1"}}, {ID: 0xd, PeerURLs: []string{"http://127.0.0.1:2"}},
	}, 0xd))
	return b
}

func with(h http.Header, pairs ...string) http.Header {
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] == "" {
			h.Del(pairs[i])
		} else {
			h.Set(pairs[i], pairs[i+1])
		}
	}
	return h
}

// TestStreamRequestChecksRunInEtcdsOrder requests streams with one more error each time. The response must be
// for the error that etcd checks first.
func TestStreamRequestChecksRunInEtcdsOrder(t *testing.T) {
	b := newUnconnectedMember(t)
	good := func(from member.ID, pairs ...string) http.Header {
		return with(peerHeaders(from), append([]string{headerTo, "b"}, pairs...)...)
	}
	for name, c := range map[string]struct {
		verb, path string
		header     http.Header
		status     int
		text       string
	}{
		"another method":            {"POST", "/raft/stream/message/a", good(0xa), 405, "Method Not Allowed\n"},
		"too old":                   {"GET", "/raft/stream/x/zz", good(0xa, headerVersion, "2.3.8"), 412, "incompatible version\n"},
		"etcd 3.4":                  {"GET", "/raft/stream/message/a", good(0xa, headerVersion, "3.4.45"), 412, "incompatible version\n"},
		"no version":                {"GET", "/raft/stream/message/a", good(0xa, headerVersion, ""), 412, "incompatible version\n"},
		"two numbers":               {"GET", "/raft/stream/message/a", good(0xa, headerVersion, "3.7"), 412, "incompatible version\n"},
		"no number":                 {"GET", "/raft/stream/message/a", good(0xa, headerVersion, "3.x.1"), 412, "incompatible version\n"},
		"minimum is no version":     {"GET", "/raft/stream/message/a", good(0xa, headerMinVersion, "....."), 412, "incompatible version\n"},
		"asks for newer ones":       {"GET", "/raft/stream/message/a", good(0xa, headerMinVersion, "3.8.0"), 412, "incompatible version\n"},
		"another cluster":           {"GET", "/raft/stream/x/zz", good(0xa, headerCluster, "ff"), 412, "cluster ID mismatch\n"},
		"no cluster":                {"GET", "/raft/stream/x/zz", good(0xa, headerCluster, ""), 412, "cluster ID mismatch\n"},
		"unknown stream":            {"GET", "/raft/stream/x/zz", good(0xa), 404, "invalid path\n"},
		"no stream":                 {"GET", "/raft/stream/a", good(0xa), 404, "invalid path\n"},
		"no ID":                     {"GET", "/raft/stream/message/zz", good(0xa), 404, "invalid from\n"},
		"removed, for somebody":     {"GET", "/raft/stream/message/d", good(0xd, headerTo, "1"), 410, "removed member\n"},
		"not known, for somebody":   {"GET", "/raft/stream/message/e", good(0xe, headerTo, "1"), 404, "error sender not found\n"},
		"known, for somebody":       {"GET", "/raft/stream/msgapp/a", good(0xa, headerTo, "1"), 412, "to field mismatch\n"},
		"known, for nobody":         {"GET", "/raft/stream/msgapp/a", good(0xa, headerTo, ""), 412, "to field mismatch\n"},
		"not known, at URLs":        {"GET", "/raft/stream/msgapp/c", good(0, headerURLs, "http://127.0.0.1:3,http://127.0.0.1:4"), 404, "error sender not found\n"},
		"not known, at no such URL": {"GET", "/raft/stream/msgapp/f", good(0, headerURLs, "nowhere,:"), 404, "error sender not found\n"},
	} {
		status, header, text := request(t, c.verb, b.url+c.path, c.header, nil)
		if status != c.status || text != c.text {
			t.Errorf("%s: %d %q, want %d %q", name, status, text, c.status, c.text)
		}
		if c.verb == "POST" {
			if header.Get("Allow") != "GET" || header.Get(headerCluster) != "" {
				t.Errorf("%s: headers %v", name, header)
			}
		} else if header.Get(headerCluster) != "c1" || header.Get(headerVersion) != "3.7.5" ||
			header.Get("Content-Type") != "text/plain; charset=utf-8" || header.Get("X-Content-Type-Options") != "nosniff" {
			t.Errorf("%s: headers %v", name, header)
		}
	}
	remotes := b.recipients.Load().remotes
	if len(remotes) != 1 || remotes[0xc] == nil || len(remotes[0xc].urls.all()) != 2 {
		t.Errorf("remotes are %v", remotes)
	}
}

func TestNewerPeerVersionsAreAccepted(t *testing.T) {
	b := newUnconnectedMember(t)
	for _, version := range []string{"3.8.1", "4.0.0-alpha.1+build", "3.5.0"} {
		header := with(peerHeaders(0xa), headerVersion, version)
		if status, _, text := request(t, "POST", b.url+"/raft", header, nil); status != 412 || text != "to field mismatch\n" {
			t.Errorf("%s: %d %q, so the empty message was not looked at", version, status, text)
		}
	}
}

func TestPostedMessagesAreValidated(t *testing.T) {
	b := newUnconnectedMember(t, func(o *Options, _ *receivers) { o.MaxMessageBytes = 1000 })
	wire := func(m *raftpb.Message) []byte {
		body := testkit.Value(appendMessage(nil, m))(t)
		return body
	}
	for name, c := range map[string]struct {
		verb   string
		header http.Header
		body   []byte
		status int
		text   string
	}{
		"another method":    {"GET", peerHeaders(0xa), nil, 405, "Method Not Allowed\n"},
		"too old":           {"POST", with(peerHeaders(0xa), headerVersion, ""), nil, 412, "incompatible version\n"},
		"another cluster":   {"POST", with(peerHeaders(0xa), headerCluster, "1"), nil, 412, "cluster ID mismatch\n"},
		"no message":        {"POST", peerHeaders(0xa), []byte{0xff}, 400, "error unmarshalling raft message\n"},
		"too large":         {"POST", peerHeaders(0xa), make([]byte, 1001), 400, "error reading raft message\n"},
		"a removed sender":  {"POST", peerHeaders(0xd), wire(heartbeat(0xd, 0xb, 1)), 403, `{"message":"cannot process message from removed member"}`},
		"another receiver":  {"POST", peerHeaders(0xa), wire(heartbeat(0xa, 0xc, 2)), 412, "to field mismatch\n"},
		"well":              {"POST", peerHeaders(0xa), wire(heartbeat(0xa, 0xb, 3)), 204, ""},
		"well, not known":   {"POST", with(peerHeaders(0xc), headerURLs, "http://127.0.0.1:3"), wire(heartbeat(0xc, 0xb, 4)), 204, ""},
		"well, from nobody": {"POST", with(peerHeaders(0xc), headerFrom, ""), wire(heartbeat(0xe, 0xb, 5)), 204, ""},
	} {
		status, header, text := request(t, c.verb, b.url+"/raft", c.header, bytes.NewReader(c.body))
		if status != c.status || text != c.text {
			t.Errorf("%s: %d %q, want %d %q", name, status, text, c.status, c.text)
		}
		if want := c.status != 405; (header.Get(headerCluster) == "c1") != want || header.Get(headerVersion) != "" {
			t.Errorf("%s: headers %v", name, header)
		}
	}
	for from, index := range map[member.ID]uint64{0xa: 3, 0xc: 4, 0xe: 5} {
		if !b.fake.received(from, index) {
			t.Errorf("the message of %s was not delivered", from)
		}
	}
	if len(b.fake.deliveries()) != 3 {
		t.Errorf("%d messages were delivered", len(b.fake.deliveries()))
	}
	if r := b.recipients.Load().remotes; len(r) != 1 || r[0xc] == nil {
		t.Errorf("remotes are %v", r)
	}
}

func TestUnknownPathsReturn404(t *testing.T) {
	b := newUnconnectedMember(t)
	for _, path := range []string{"/", "/raft/other", "/raft/probing/", "/members/", "/members", "/health", "/metrics", "/v3/kv/range", "/leases/x", "/version"} {
		if status, _, text := request(t, "GET", b.url+path, nil, nil); status != 404 || text != "404 page not found\n" {
			t.Errorf("%s: %d %q", path, status, text)
		}
	}
	status, header, _ := request(t, "GET", b.url+"/raft/stream", nil, nil)
	if status != http.StatusTemporaryRedirect && status != http.StatusMovedPermanently || header.Get("Location") != "/raft/stream/" {
		t.Errorf("/raft/stream: %d to %q", status, header.Get("Location"))
	}
}

// openStream opens a stream from the member, as 0xa would.
func (m *testMember) openStream(t *testing.T, k streamKind) (*http.Response, net.Conn) {
	t.Helper()
	conn := testkit.Value(net.Dial("tcp", m.address))(t)
	t.Cleanup(func() { conn.Close() })
	var asks bytes.Buffer // It is sent in one write, because the timeout may be short.
	fmt.Fprintf(&asks, "GET /raft/stream/%s/a HTTP/1.1\r\nHost: x\r\n", k)
	with(peerHeaders(0xa), headerTo, m.id.String()).Write(&asks)
	asks.WriteString("\r\n")
	conn.Write(asks.Bytes())
	response := testkit.Value(http.ReadResponse(bufio.NewReader(conn), nil))(t)
	if response.StatusCode != 200 || response.Header.Get(headerVersion) != "3.7.5" || response.Header.Get(headerCluster) != "c1" ||
		response.Header.Get("Content-Type") != "" || len(response.TransferEncoding) != 1 {
		t.Fatalf("the stream request got %d, %v, %v", response.StatusCode, response.Header, response.TransferEncoding)
	}
	return response, conn
}

func TestIdleStreamsSendKeepalives(t *testing.T) {
	b := newUnconnectedMember(t, withShortTimeout)
	for k, want := range map[streamKind]string{
		generalStream: "\x00\x00\x00\x00\x00\x00\x00\x02\x08\x08",
		appendStream:  "\x00",
	} {
		response, _ := b.openStream(t, k)
		for range 2 {
			got := make([]byte, len(want))
			if _, err := io.ReadFull(response.Body, got); err != nil || string(got) != want {
				t.Errorf("%s: %q, %v", k, got, err)
			}
		}
	}
}

// nextMessage returns the next message on a stream that is not a keepalive.
func nextMessage(t *testing.T, from decoder) *raftpb.Message {
	t.Helper()
	for {
		if m := testkit.Value(from.next())(t); m != nil {
			return m
		}
	}
}

func TestNewStreamReplacesOldOne(t *testing.T) {
	b := newUnconnectedMember(t, withShortTimeout)
	first, _ := b.openStream(t, appendStream)
	second, _ := b.openStream(t, appendStream)
	if _, err := io.Copy(io.Discard, first.Body); err != nil {
		t.Errorf("the first one did not end in order: %v", err)
	}
	b.Send([]*raftpb.Message{appendTo(0xb, 0xa, 7)})
	if m := nextMessage(t, appendStream.decoder(newStreamSource(second.Body, 1<<20), 0xb, 0xa)); m.GetIndex() != 7 || len(m.Entries) != 1 {
		t.Errorf("read %v", m)
	}
	if n := b.fake.count(b.fake.lost, 0xa); n != 0 {
		t.Errorf("%d messages were lost", n)
	}
}

// A member that was paused finds such requests in its backlog.
func TestAbandonedRequestsDoNotEndAStream(t *testing.T) {
	b := newUnconnectedMember(t)
	first, _ := b.openStream(t, appendStream)
	stream := &b.recipients.Load().peers[0xa].outStreams[appendStream]
	writer := func() *streamWriter {
		stream.mu.Lock()
		defer stream.mu.Unlock()
		return stream.writer
	}
	original := writer()
	second, _ := b.openStream(t, appendStream)
	_, third := b.openStream(t, appendStream)
	if _, err := io.Copy(io.Discard, second.Body); err != nil {
		t.Errorf("the second request did not make way for the third: %v", err)
	}
	third.Close()
	testkit.Eventually(t, "the first request has the stream again", func() bool { return writer() == original })
	b.Send([]*raftpb.Message{appendTo(0xb, 0xa, 7)})
	if m := nextMessage(t, appendStream.decoder(newStreamSource(first.Body, 1<<20), 0xb, 0xa)); m.GetIndex() != 7 {
		t.Errorf("read %v", m)
	}
}

// The test sends appends before their dedicated stream is open.
func TestAppendsFallBackToGeneralStream(t *testing.T) {
	b := newUnconnectedMember(t)
	response, _ := b.openStream(t, generalStream)
	testkit.Eventually(t, "the stream is open", func() bool { return b.recipients.Load().peers[0xa].open(generalStream) })
	b.Send([]*raftpb.Message{appendTo(0xb, 0xa, 7)})
	read := generalStream.decoder(newStreamSource(response.Body, 1<<20), 0xb, 0xa)
	for {
		m := testkit.Value(read.next())(t)
		if m != nil {
			if m.GetIndex() != 7 {
				t.Errorf("read %v", m)
			}
			return
		}
	}
}

// The receiving member does not read its stream.
func TestFullStreamQueueDropsAndReportsMessages(t *testing.T) {
	b := newUnconnectedMember(t)
	_, conn := b.openStream(t, appendStream)
	conn.(*net.TCPConn).SetReadBuffer(4 << 10)
	m := appendTo(0xb, 0xa, 7)
	m.Entries[0].Data = make([]byte, 100<<10)
	p := b.recipients.Load().peers[0xa]
	n := 0
	for ; b.fake.count(b.fake.lost, 0xa) == 0; n++ {
		next := appendTo(0xb, 0xa, uint64(n)) // The writer would merge equal messages, and empty the queue.
		next.Entries[0].Data = m.Entries[0].Data
		b.Send([]*raftpb.Message{next})
		if n > 100*outStreamMessages {
			t.Fatal("the queue is unbounded")
		}
	}
	if !p.open(appendStream) {
		t.Error("sending has waited until the stream was given up")
	}
	if n < outStreamMessages {
		t.Errorf("dropped after %d messages", n)
	}
	if len(b.log.Lines("level=WARN", "queue is full", "queue=msgapp")) != 1 {
		t.Error("the log does not say so once")
	}
	conn.Close()
	testkit.Eventually(t, "the stream is closed", func() bool { return !p.open(appendStream) })
	testkit.Eventually(t, "and the peer is inactive", func() bool { return !b.active(0xa) })
	b.Send([]*raftpb.Message{m, m}) // These go through the pipeline, and the peer is unreachable.
	if b.metric("etcd_network_peer_sent_failures_total", "a") < outStreamMessages {
		t.Error("what waited is not counted as lost")
	}
}

// stallAppends opens the append stream and sends to it, without reading, until a write has timed out.
func (m *testMember) stallAppends(t *testing.T) *http.Response {
	t.Helper()
	response, _ := m.openStream(t, appendStream)
	msg := appendTo(m.id, 0xa, 7)
	msg.Entries[0].Data = make([]byte, 32<<20) // more than the socket buffers hold
	m.Send([]*raftpb.Message{msg})
	testkit.Eventually(t, "the stream is stalled", func() bool { return !m.recipients.Load().peers[0xa].open(appendStream) })
	return response
}

func withShortWriteTimeout(o *Options, _ *receivers) { o.WriteTimeout = shortTimeout }

func TestStalledStreamIsBypassedUntilItRecovers(t *testing.T) {
	b := newUnconnectedMember(t, withShortWriteTimeout)
	general, _ := b.openStream(t, generalStream)
	stalled := b.stallAppends(t)
	b.Send([]*raftpb.Message{appendTo(0xb, 0xa, 8)})
	if m := nextMessage(t, generalStream.decoder(newStreamSource(general.Body, 1<<20), 0xb, 0xa)); m.GetIndex() != 8 {
		t.Errorf("the general stream has %v", m)
	}
	nextMessage(t, appendStream.decoder(newStreamSource(stalled.Body, 64<<20), 0xb, 0xa))
	testkit.Eventually(t, "the stream is used again", func() bool { return b.recipients.Load().peers[0xa].open(appendStream) })
}

func TestStalledStreamCanBeClosed(t *testing.T) {
	t.Run("with the transport", func(t *testing.T) {
		t.Parallel()
		b := newUnconnectedMember(t, withShortWriteTimeout)
		b.stallAppends(t)
		testkit.Must(t, b.end())
	})
	t.Run("with the server", func(t *testing.T) {
		t.Parallel()
		b := newUnconnectedMember(t, withShortWriteTimeout)
		b.stallAppends(t)
		ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
		defer cancel()
		testkit.Must(t, b.server.Shutdown(ctx))
	})
	t.Run("when it is replaced", func(t *testing.T) {
		t.Parallel()
		b := newUnconnectedMember(t, withShortWriteTimeout, withShortTimeout)
		b.stallAppends(t)
		b.openStream(t, appendStream)
		testkit.Eventually(t, "the blocked write has failed", func() bool { return b.fake.count(b.fake.lost, 0xa) > 0 })
	})
}

func TestFullPipelineDropsAndReportsMessages(t *testing.T) {
	silent := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t) // accepts connections but never responds
	defer silent.Close()
	b := newMember(t, 0xb)
	b.AddRemote(0xa, []string{"http://" + silent.Addr().String()})
	for range pipelinePosts + pipelineMessages + 1 {
		b.Send([]*raftpb.Message{heartbeat(0xb, 0xa, 1)})
	}
	testkit.Eventually(t, "one was dropped", func() bool { return b.fake.count(b.fake.lost, 0xa) > 0 })
}

func TestRepeatedProbeWaitsInThePipelineOnlyOnce(t *testing.T) {
	var requests, probes, heartbeats atomic.Int64
	released := make(chan struct{})
	slow := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		requests.Add(1)
		select {
		case <-released:
		case <-t.Context().Done():
		}
		if m, _ := parseMessage(body); m.GetType() == raftpb.MsgApp {
			probes.Add(1)
		} else {
			heartbeats.Add(1)
		}
		w.WriteHeader(http.StatusNoContent)
	}))
	t.Cleanup(slow.Close)
	b := newMember(t, 0xb)
	b.AddRemote(0xa, []string{slow.URL})
	for range pipelinePosts {
		b.Send([]*raftpb.Message{heartbeat(0xb, 0xa, 1)})
	}
	testkit.Eventually(t, "all posters are busy", func() bool { return requests.Load() == pipelinePosts })

	const repetitions = 20
	for range repetitions {
		b.Send([]*raftpb.Message{appendTo(0xb, 0xa, 1), heartbeat(0xb, 0xa, 1)})
	}
	close(released)
	testkit.Eventually(t, "the queue has been posted", func() bool {
		return heartbeats.Load() == pipelinePosts+repetitions && probes.Load() > 0
	})
	if n := probes.Load(); n != 1 {
		t.Errorf("the probe was posted %d times", n)
	}
}

func TestSlowRequestHeadersCloseConnection(t *testing.T) {
	b := newUnconnectedMember(t, withShortTimeout)
	conn := testkit.Value(net.Dial("tcp", b.address))(t)
	defer conn.Close()
	fmt.Fprintf(conn, "GET /raft/stream/message/a HTTP/1.1\r\nHost: x\r\nX-More: ")
	ended := make(chan error, 1)
	go func() {
		_, err := io.Copy(io.Discard, conn)
		ended <- err
	}()
	late := time.After(time.Minute)
	for {
		select {
		case <-ended:
			return
		case <-late:
			t.Fatal("the connection stays open")
		case <-time.After(shortTimeout / 10):
			conn.Write([]byte("x"))
		}
	}
}

func TestSlowRequestBodyClosesConnection(t *testing.T) {
	b := newUnconnectedMember(t, withShortTimeout)
	conn := testkit.Value(net.Dial("tcp", b.address))(t)
	defer conn.Close()
	var says bytes.Buffer
	fmt.Fprintf(&says, "POST /raft HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n")
	peerHeaders(0xa).Write(&says)
	says.WriteString("\r\nhalf")
	conn.Write(says.Bytes())
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil || response.StatusCode != 400 {
		t.Fatalf("the response is %v, %v", response, err)
	}
}

// The peers violate the protocol in various ways. That has no effect except that the connection is
// closed and retried.
func TestProtocolViolationsCloseConnection(t *testing.T) {
	const ok = "HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.5\r\nTransfer-Encoding: chunked\r\n\r\n"
	for name, c := range map[string]struct {
		says   string
		active bool // whether the peer is briefly active
	}{
		"garbage":                {"\x00\x01\x02garbage\r\n\r\n", false},
		"nothing":                {"", false},
		"endless headers":        {"HTTP/1.1 200 OK\r\nX-Long: " + strings.Repeat("x", 100<<10), false},
		"no version":             {strings.Replace(ok, "X-Server-Version: 3.7.5\r\n", "", 1), false},
		"a version of nonsense":  {strings.Replace(ok, "3.7.5", "..", 1), false},
		"silence on the stream":  {ok, true},
		"garbage on the stream":  {ok + "20\r\n" + strings.Repeat("\xff", 32) + "\r\n", true},
		"a huge message":         {ok + "8\r\n\x00\x00\x00\xff\x00\x00\x00\x00\r\n", true},
		"a message that is none": {ok + "a\r\n\x00\x00\x00\x00\x00\x00\x00\x02\x3a\x10\r\n", true},
		"chunks of nonsense":     {ok + "zz\r\n", true},
		"another status":         {"HTTP/1.1 500 Oh\r\nX-Server-Version: 3.7.5\r\nContent-Length: 0\r\n\r\n", false},
		"a redirect":             {"HTTP/1.1 302 Found\r\nX-Server-Version: 3.7.5\r\nLocation: /members\r\nContent-Length: 0\r\n\r\n", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
			defer l.Close()
			accepted := make(chan struct{}, 1000)
			go func() {
				for {
					conn, err := l.Accept()
					if err != nil {
						return
					}
					accepted <- struct{}{}
					go func() {
						defer conn.Close()
						http.ReadRequest(bufio.NewReader(conn))
						io.WriteString(conn, c.says)
						io.Copy(io.Discard, conn) // until the other side disconnects
					}()
				}
			}()
			b := newMember(t, 0xb, withShortTimeout)
			b.Follow(viewOf(t, []member.Member{b.member(), {ID: 0xa, PeerURLs: []string{"http://" + l.Addr().String()}}}))
			for range 5 {
				select {
				case <-accepted:
				case <-time.After(time.Minute):
					t.Fatal("it is not tried again")
				}
			}
			wasActive := func() bool { return len(b.log.Lines("peer became active")) > 0 }
			if c.active {
				testkit.Eventually(t, "it was active", wasActive)
			}
			testkit.Eventually(t, "it is inactive", func() bool { return !b.active(0xa) })
			if !c.active && wasActive() {
				t.Error("it was active")
			}
			if err := b.end(); err != nil || len(b.fake.deliveries()) > 0 {
				t.Errorf("Run returned %v, and %d messages were delivered", err, len(b.fake.deliveries()))
			}
		})
	}
}

func TestAMemberHasAFullIntervalToStartBeforeItIsProbed(t *testing.T) {
	t.Parallel()
	var firstProbe atomic.Int64
	began := time.Now()
	other := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/raft/probing" {
			firstProbe.CompareAndSwap(0, int64(time.Since(began)))
		}
	}))
	t.Cleanup(other.Close)
	b := newMember(t, 0xb)
	b.Follow(viewOf(t, []member.Member{b.member(), {ID: 0xa, PeerURLs: []string{other.URL}}}))
	testkit.Eventually(t, "the member is probed", func() bool { return firstProbe.Load() != 0 })
	if after := time.Duration(firstProbe.Load()); after < probeInterval {
		t.Errorf("the first probe came after %v", after)
	}
}

func TestProbesMeasureRoundTripAndClockDrift(t *testing.T) {
	b := newUnconnectedMember(t)
	status, header, text := request(t, "GET", b.url+"/raft/probing", nil, nil)
	if status != 200 || header.Get("Content-Type") != "text/plain; charset=utf-8" || header.Get(headerCluster) != "" ||
		!strings.HasPrefix(text, `{"OK":true,"Now":"`) || !strings.HasSuffix(text, "\"}\n") {
		t.Errorf("%d %v %q", status, header, text)
	}
	p := b.recipients.Load().peers[0xa]
	p.urls.replace([]string{b.url})
	h := &probeResult{}
	p.probeOnce(h, b.posts)
	if !h.ok || h.roundTrip <= 0 || h.drift.Abs() > time.Minute {
		t.Errorf("the probe's result is %+v", h)
	}
	h.succeeded(time.Now().Add(-time.Second), time.Now(), probeResponse{OK: true, Now: time.Now().Add(-time.Hour)})
	p.reportProbes(probePosts, h)
	if len(b.log.Lines("clock", "behind", "round-tripper-name=ROUND_TRIPPER_SNAPSHOT")) != 1 {
		t.Error("the log does not tell of the clock")
	}
	p.urls.replace([]string{"http://127.0.0.1:1"})
	if p.probeOnce(h, b.posts); h.ok || h.err == nil {
		t.Errorf("the probe's result is %+v", h)
	}
	if b.metric("etcd_network_peer_round_trip_time_seconds", "a") < 1 {
		t.Error("the round trip is not measured")
	}
	if _, ok := errors.AsType[*net.OpError](h.err); !ok {
		t.Errorf("the error is %v", h.err)
	}
}

func TestHashRequestIsCanceledOnlyWhenMemberStopsResponding(t *testing.T) {
	t.Parallel()
	var probes atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		if r.URL.Path != "/version" || probes.Add(1) > 1 {
			<-r.Context().Done()
		}
	}))
	defer server.Close()
	c := NewClient(ClientOptions{Election: time.Millisecond})
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	if _, err := c.HashKV(ctx, []string{server.URL}, 1, 0); err == nil || ctx.Err() != nil || probes.Load() != 2 {
		t.Errorf("after %d probes, the error is %v", probes.Load(), err)
	}
}
