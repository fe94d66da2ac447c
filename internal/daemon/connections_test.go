package daemon

import (
	"bytes"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
)

// greetHTTP2 opens an HTTP/2 connection and acknowledges the server's settings.
func greetHTTP2(t *testing.T, network, address string) *http2.Framer {
	t.Helper()
	conn := testkit.Value(net.Dial(network, address))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(2*time.Minute)))
	testkit.Value(io.WriteString(conn, http2.ClientPreface))(t)
	frames := http2.NewFramer(conn, conn)
	testkit.Must(t, frames.WriteSettings())
	testkit.Value(frames.ReadFrame())(t)
	testkit.Must(t, frames.WriteSettingsAck())
	return frames
}

func TestIdleConnectionsDoNotLockOutClients(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	d := start(t, append(flags(t.TempDir()), "--local-socket="+path)...)
	watch := testkit.Value(pb.NewWatchClient(dialRPC(t, "unix:"+path)).Watch(t.Context()))(t)
	testkit.Must(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}}}))
	testkit.Value(watch.Recv())(t)
	oldest := greetHTTP2(t, "unix", path)
	for range localConnections {
		greetHTTP2(t, "unix", path)
	}

	testkit.Value(pb.NewKVClient(dialRPC(t, "unix:"+path)).Put(t.Context(), &pb.PutRequest{Key: []byte("a")}))(t)
	if told, err := watch.Recv(); err != nil || len(told.Events) != 1 {
		t.Errorf("the watch, whose connection is older than all, gets %v, %v", told, err)
	}
	for {
		f := testkit.Value(oldest.ReadFrame())(t)
		if away, ok := f.(*http2.GoAwayFrame); ok {
			if text := string(away.DebugData()); !strings.HasPrefix(text, "too_many_connections") {
				t.Errorf("GOAWAY says %q", text)
			}
			break
		}
	}
	if n := d.metrics(t)[`kvd_connections_evicted_total{option="local-socket"}`]; n < 3 {
		t.Errorf("%v evictions are counted", n)
	}
	testkit.Must(t, d.stop(t))
}

func TestWatchingConnectionsDoNotLockOutClients(t *testing.T) {
	var files syscall.Rlimit
	testkit.Must(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files))
	// enough for 400 clients
	testkit.Must(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: 650, Max: files.Max}))
	restore := sync.OnceFunc(func() { testkit.Must(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &files)) })
	defer restore()
	d := start(t, flags(t.TempDir())...)
	restore()
	var newest *http2.Framer
	for range 400 {
		newest = greetHTTP2(t, "tcp", d.client(t))
		testkit.Must(t, newest.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers("/etcdserverpb.Watch/Watch"), EndHeaders: true}))
		testkit.Must(t, newest.WriteData(1, false, []byte("\x00\x00\x00\x00\x05\x0a\x03\x0a\x01a")))
		nextFrame(t, newest, func(*http2.DataFrame) bool { return true }) // The watcher is created.
	}
	other := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	client := &http.Client{Timeout: testkit.Timeout, Transport: &http.Transport{DialContext: other.DialContext, DisableKeepAlives: true}}
	answer := testkit.Value(client.Get("http://" + d.client(t) + "/health"))(t)
	answer.Body.Close()
	away := nextFrame(t, newest, func(*http2.GoAwayFrame) bool { return true })
	if text := string(away.DebugData()); !strings.Contains(text, "127.0.0.1 has the most connections, and the limit is 400") || !strings.Contains(text, "LimitNOFILE") {
		t.Errorf("GOAWAY says %q", text)
	}
}

// Unread responses to reads exceed the budget, so further ones are dropped. The response to a write
// is never dropped.
func TestTheResponseToAWriteIsNeverDropped(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	start(t, append(flags(t.TempDir()), "--local-socket="+path, "--range-memory-bytes=2MiB")...)
	keys := pb.NewKVClient(dialRPC(t, "unix:"+path))
	for _, key := range []string{"k", "q"} {
		testkit.Value(keys.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: make([]byte, 1<<20)}))(t)
	}
	frames := greetHTTP2(t, "unix", path) // This client never opens its flow-control window.
	frames.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	send := func(stream uint32, method, message string) {
		testkit.Must(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: headers("/etcdserverpb.KV/" + method), EndHeaders: true}))
		testkit.Must(t, frames.WriteData(stream, true, []byte(message)))
	}
	const deletion = 81
	for stream := uint32(1); stream < deletion; stream += 2 {
		send(stream, "Range", "\x00\x00\x00\x00\x03\x0a\x01k")
	}
	nextFrame(t, frames, func(h *http2.MetaHeadersFrame) bool { return h.StreamEnded() })
	send(deletion, "DeleteRange", "\x00\x00\x00\x00\x05\x0a\x01q\x18\x01") // with prev_kv
	if h := nextFrame(t, frames, func(h *http2.MetaHeadersFrame) bool { return h.StreamID == deletion }); h.StreamEnded() {
		t.Errorf("the deletion ends with %v", h.Fields)
	}
}

func TestUnreadResponsesAreBounded(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	d := start(t, append(flags(t.TempDir()), "--local-socket="+path, "--range-memory-bytes=1MiB")...)
	keys := pb.NewKVClient(dialRPC(t, "unix:"+path))
	_, err := keys.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 1<<20)})
	testkit.Must(t, err)

	frames := greetHTTP2(t, "unix", path) // This client never opens its flow-control window.
	frames.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	var header bytes.Buffer
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", "/etcdserverpb.KV/Range"}, {":authority", "x"}, {"content-type", "application/grpc"},
	} {
		testkit.Must(t, hpack.NewEncoder(&header).WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}))
	}
	for stream := uint32(1); stream < 200; stream += 2 {
		testkit.Must(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: header.Bytes(), EndHeaders: true}))
		testkit.Must(t, frames.WriteData(stream, true, []byte("\x00\x00\x00\x00\x03\x0a\x01k")))
	}
	var told strings.Builder
	sendLarge := sync.OnceFunc(func() {
		testkit.Must(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: 201, BlockFragment: header.Bytes(), EndHeaders: true}))
		testkit.Must(t, frames.WriteData(201, true, append([]byte("\x00\x00\x00\x10\x03\x0a\x80\x20"), make([]byte, 4096)...)))
	})
	for f, err := frames.ReadFrame(); err == nil; f, err = frames.ReadFrame() { // until it is closed
		if h, ok := f.(*http2.MetaHeadersFrame); ok {
			for _, field := range h.Fields {
				told.WriteString(field.Value + " ")
			}
			if h.StreamEnded() { // The first response was dropped.
				sendLarge()
			}
		}
	}
	if text := told.String(); !strings.Contains(text, " 14 etcdserver: the response was dropped") || !strings.Contains(text, "range-memory-bytes") ||
		!strings.Contains(text, "is not reading its responses; the request was not executed") {
		t.Errorf("the client is told %q", text)
	}
	if n := d.metrics(t)["kvd_connections_stalled_total"]; n != 1 {
		t.Errorf("%v connections are counted", n)
	}
	_, err = keys.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
	testkit.Must(t, err)
	testkit.Must(t, d.stop(t))
}

// nextFrame reads frames until it finds one of type F that satisfies good.
func nextFrame[F http2.Frame](t *testing.T, f *http2.Framer, good func(F) bool) F {
	t.Helper()
	for {
		frame := testkit.Value(f.ReadFrame())(t)
		if got, ok := frame.(F); ok && good(got) {
			return got
		}
	}
}

func TestMaxConcurrentStreamsIsAdvertised(t *testing.T) {
	d, a := startSecure(t, "--max-concurrent-streams=3")
	conn, f := dialHTTP2(t, a, d.client(t))
	settings := nextFrame(t, f, func(s *http2.SettingsFrame) bool { return !s.IsAck() })
	if most, ok := settings.Value(http2.SettingMaxConcurrentStreams); !ok || most != 3 {
		t.Errorf("%d streams, %v", most, ok)
	}
	testkit.Must(t, f.WriteSettingsAck())
	for id := uint32(1); id <= 9; id += 2 { // watches, which stay open
		testkit.Must(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: headers("/etcdserverpb.Watch/Watch"), EndHeaders: true}))
	}
	refused := map[uint32]bool{}
	for len(refused) < 2 {
		r := nextFrame(t, f, func(r *http2.RSTStreamFrame) bool { return r.ErrCode == http2.ErrCodeRefusedStream })
		refused[r.StreamID] = true
	}
	if !refused[7] || !refused[9] {
		t.Errorf("refused are %v", refused)
	}
	conn.Close()
}

func TestClientThatPingsTooOftenGetsGoAway(t *testing.T) {
	a := testkit.NewCA(t)
	a.Issue("now")
	for _, c := range []struct {
		least string
		also  []string // further protocols that the client offers; a reverse proxy has its own rules for pings
		away  bool
	}{{"1h", nil, true}, {"1ns", nil, false}, {"1h", []string{"http/1.1"}, false}} {
		d := start(t, append(secureFlags(a, t.TempDir()), "--grpc-keepalive-min-time="+c.least)...)
		conn, f := dialHTTP2(t, a, d.client(t), c.also...)
		testkit.Must(t, f.WriteSettingsAck())
		testkit.Must(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers("/etcdserverpb.Watch/Watch"), EndHeaders: true}))
		pings, away := 0, false
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		for pings < 10 && !away {
			testkit.Must(t, f.WritePing(false, [8]byte{byte(pings)}))
			for answered := false; !answered && !away; {
				frame := testkit.Value(f.ReadFrame())(t)
				switch got := frame.(type) {
				case *http2.PingFrame:
					answered = got.IsAck()
				case *http2.GoAwayFrame:
					away = got.ErrCode == http2.ErrCodeEnhanceYourCalm
				}
			}
			pings++
		}
		if away != c.away {
			t.Errorf("at least %s between pings: after %d at once, sent away: %v", c.least, pings, away)
		}
		conn.Close()
		testkit.Must(t, d.stop(t))
	}
}

// putAndNeverRead rewrites an existing key the given number of times, requests its previous value
// each time, and never reads a response.
func putAndNeverRead(t *testing.T, conn net.Conn, key string, puts uint32) {
	t.Helper()
	t.Cleanup(func() { conn.Close() })
	testkit.Value(io.WriteString(conn, http2.ClientPreface))(t)
	f := http2.NewFramer(conn, nil)
	testkit.Must(t, f.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30}))
	testkit.Must(t, f.WriteSettingsAck())
	testkit.Must(t, f.WriteWindowUpdate(0, 1<<30))
	b := testkit.Value(proto.Marshal(&pb.PutRequest{Key: []byte(key), IgnoreValue: true, PrevKv: true}))(t)
	for i := range puts {
		testkit.Must(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: headers("/etcdserverpb.KV/Put"), EndHeaders: true}))
		testkit.Must(t, f.WriteData(2*i+1, true, append([]byte{0, 0, 0, 0, byte(len(b))}, b...)))
	}
}

// This holds even though the goroutine that writes the WAL also sends the responses.
func TestAClientThatNeverReadsDelaysNoOther(t *testing.T) {
	a := testkit.NewCA(t)
	a.Issue("now")
	local := filepath.Join(t.TempDir(), "s")
	d := start(t, append(flags(t.TempDir()), "--local-socket="+local, "--system-users=*=root")...)
	secured := start(t, secureFlags(a, t.TempDir())...)
	dialer := net.Dialer{Timeout: testkit.Timeout}
	plain := func() *clientv3.Client { return d.dial(t) }
	for name, c := range map[string]struct {
		other func() *clientv3.Client
		dial  func() (net.Conn, error)
	}{
		"TCP":           {plain, func() (net.Conn, error) { return dialer.Dial("tcp", d.client(t)) }},
		"a unix socket": {plain, func() (net.Conn, error) { return dialer.Dial("unix", local) }},
		"TLS": {
			func() *clientv3.Client { return secureClient(t, secured.client(t), a.ClientConfig()) },
			func() (net.Conn, error) {
				return tls.DialWithDialer(&dialer, "tcp", secured.client(t), &tls.Config{RootCAs: a.Pool(), NextProtos: []string{"h2"}})
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			other := c.other()
			conn := testkit.Value(c.dial())(t)
			testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
			testkit.Must(t, put(t, other, name, strings.Repeat("x", 16<<10)))
			const puts = 600 // 9 MiB of responses, more than the kernel buffers
			putAndNeverRead(t, conn, name, puts)
			for version := int64(0); version <= puts; {
				testkit.Must(t, put(t, other, "k", "v"))
				r := testkit.Value(other.Get(t.Context(), name))(t)
				version = r.Kvs[0].Version
			}
		})
	}
}
