package daemon

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"kvd/internal/pki"
	"kvd/internal/testkit"
)

// dialUnauthenticated connects to a port over TLS. If h2 is true, it negotiates HTTP/2.
func dialUnauthenticated(t *testing.T, a *testkit.CA, address string, h2 bool, also ...string) *tls.Conn {
	t.Helper()
	config := a.ClientConfig()
	if h2 {
		config.NextProtos = append(also, "h2")
	}
	conn := testkit.Value(tls.DialWithDialer(&net.Dialer{Timeout: testkit.Timeout}, "tcp", address, config))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	return conn
}

// readUntilClosed reads until a connection is closed, and returns what it read.
func readUntilClosed(t *testing.T, conn net.Conn, subject string) string {
	t.Helper()
	b, err := io.ReadAll(io.LimitReader(conn, 1<<20))
	if failed, ok := err.(net.Error); ok && failed.Timeout() { //nolint:errorlint // the connection returns the error unwrapped
		t.Errorf("%s: the connection stays open", subject)
	}
	return string(b)
}

// dialHTTP2 returns a connection that has sent the HTTP/2 preface and settings.
func dialHTTP2(t *testing.T, a *testkit.CA, address string, also ...string) (*tls.Conn, *http2.Framer) {
	t.Helper()
	conn := dialUnauthenticated(t, a, address, true, also...)
	testkit.Value(io.WriteString(conn, http2.ClientPreface))(t)
	f := http2.NewFramer(conn, conn)
	testkit.Must(t, f.WriteSettings())
	return conn, f
}

// headers returns the encoded header block of a gRPC request.
func headers(path string) []byte {
	var b bytes.Buffer
	e := hpack.NewEncoder(&b)
	for _, f := range []hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: "https"},
		{Name: ":path", Value: path},
		{Name: ":authority", Value: "x"},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "te", Value: "trailers"},
	} {
		e.WriteField(f) // Writing to a buffer cannot fail.
	}
	return b.Bytes()
}

// memory returns the bytes in use after a garbage collection.
func memory() int64 {
	s := testkit.LiveMemory()
	return int64(s.HeapAlloc + s.StackInuse)
}

func TestMalformedFramesCloseOnlyTheirConnection(t *testing.T) {
	t.Parallel()
	d, a := startSecure(t)
	address := d.client(t)
	good := secureClient(t, address, a.ClientConfig())
	testkit.Must(t, put(t, good, "k", "before"))
	const path = "/etcdserverpb.KV/Put"
	for name, say := range map[string]func(*tls.Conn, *http2.Framer) error{
		"a frame that is larger than allowed": func(c *tls.Conn, _ *http2.Framer) error {
			_, err := c.Write([]byte{0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1}) // announces 16 MiB of data
			return err
		},
		"headers of stream 0": func(c *tls.Conn, _ *http2.Framer) error {
			_, err := c.Write([]byte{0, 0, 0, 1, 4, 0, 0, 0, 0})
			return err
		},
		"headers that are none": func(_ *tls.Conn, f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameHeaders, 4, 1, bytes.Repeat([]byte{0xff}, 64))
		},
		"settings of no length": func(_ *tls.Conn, f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameSettings, 0, 0, []byte("x"))
		},
		"a window beyond all bounds": func(_ *tls.Conn, f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameWindowUpdate, 0, 0, []byte{0, 0, 0, 0})
		},
		"a stream with the number of a server": func(_ *tls.Conn, f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 2, BlockFragment: headers(path), EndHeaders: true})
		},
		"noise": func(c *tls.Conn, _ *http2.Framer) error {
			noise, random := make([]byte, 4096), rand.NewChaCha8([32]byte{1})
			random.Read(noise) // It never fails.
			noise[0] = 0xff    // an invalid frame length, whatever follows
			_, err := c.Write(noise)
			return err
		},
	} {
		conn, f := dialHTTP2(t, a, address)
		if err := say(conn, f); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		readUntilClosed(t, conn, name)
	}
	testkit.Must(t, put(t, good, "k", "after"))
}

// TestOversizedLengthPrefixesAreRejected sends messages with oversized length prefixes. The server must
// reject them without waiting for their contents.
func TestOversizedLengthPrefixesAreRejected(t *testing.T) {
	d, a := startSecure(t)
	before := memory()
	for _, claimed := range []uint32{1 << 30, 1<<32 - 1} {
		conn, f := dialHTTP2(t, a, d.client(t))
		testkit.Must(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers("/etcdserverpb.KV/Put"), EndHeaders: true}))
		testkit.Must(t, f.WriteData(1, false, binary.BigEndian.AppendUint32([]byte{0}, claimed)))
		decoder := http2.NewFramer(io.Discard, conn)
		decoder.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
		status := ""
		for status == "" {
			frame := testkit.Value(decoder.ReadFrame())(t)
			if head, ok := frame.(*http2.MetaHeadersFrame); ok {
				for _, field := range head.Fields {
					if field.Name == "grpc-status" {
						status = field.Value
					}
				}
			}
		}
		if status != "8" { // ResourceExhausted
			t.Errorf("%d bytes: status %s", claimed, status)
		}
		conn.Close()
	}
	if grown := memory() - before; grown > 64<<20 {
		t.Errorf("memory has grown by %d MiB", grown>>20)
	}
}

func TestUnboundedHeadersAreRejected(t *testing.T) {
	d, a := startSecure(t)
	address := d.client(t)
	const most = 64 << 20
	t.Run("HTTP/1", func(t *testing.T) {
		conn := dialUnauthenticated(t, a, address, false)
		_, err := io.WriteString(conn, "GET /health HTTP/1.1\r\n")
		testkit.Must(t, err)
		line := []byte("X-Header: " + strings.Repeat("x", 4096) + "\r\n")
		said := make(chan string, 1)
		go func() {
			b, _ := io.ReadAll(io.LimitReader(conn, 4096)) // until it is closed
			said <- string(b)
		}()
		sent := 0
		for ; sent < most && err == nil; sent += len(line) {
			_, err = conn.Write(line)
		}
		if err == nil {
			t.Errorf("%d bytes were taken", sent)
		}
		if answer := <-said; answer != "" && !strings.Contains(answer, " 431 ") {
			t.Errorf("answered %q", answer)
		}
	})
	t.Run("HTTP/2", func(t *testing.T) {
		conn, f := dialHTTP2(t, a, address)
		go io.Copy(io.Discard, conn) // until it is closed
		testkit.Must(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers("/etcdserverpb.KV/Put")}))
		var b bytes.Buffer
		// Writing to a buffer cannot fail.
		hpack.NewEncoder(&b).WriteField(hpack.HeaderField{Name: "x-header", Value: strings.Repeat("~", 8192), Sensitive: true})
		var err error
		sent := 0
		for ; sent < most && err == nil; sent += b.Len() {
			err = f.WriteContinuation(1, false, b.Bytes())
		}
		if err == nil {
			t.Errorf("%d bytes were taken", sent)
		}
	})
	testkit.Must(t, put(t, secureClient(t, address, a.ClientConfig()), "k", "v"))
}

// TestThousandsOfIdleConnectionsDoNotAffectClients opens connections that send no request. Most do not
// even start a TLS handshake, and the rest only complete one. TestSilentConnectionIsEvictedBeforeItTimesOut in
// internal/transport/listen shows that new clients do not wait for the handshake timeout.
func TestThousandsOfIdleConnectionsDoNotAffectClients(t *testing.T) {
	d, a := startSecure(t)
	address := d.client(t)
	good := secureClient(t, address, a.ClientConfig())
	testkit.Must(t, put(t, good, "k", "before"))
	before := memory()
	const silent, shaken = 2000, 500
	var all sync.WaitGroup
	var mu sync.Mutex
	var conns []net.Conn
	defer func() {
		for _, c := range conns {
			c.Close()
		}
	}()
	open := func(n int, dial func() (net.Conn, error)) {
		for range 8 {
			all.Go(func() {
				for range n / 8 {
					conn, err := dial()
					if err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					conns = append(conns, conn)
					mu.Unlock()
				}
			})
		}
		all.Wait()
	}
	config := &tls.Config{RootCAs: a.Pool(), NextProtos: []string{"h2"}}
	open(shaken, func() (net.Conn, error) {
		return tls.DialWithDialer(&net.Dialer{Timeout: testkit.Timeout}, "tcp", address, config)
	})
	open(silent, func() (net.Conn, error) { return net.DialTimeout("tcp", address, testkit.Timeout) })
	testkit.Must(t, put(t, good, "k", "on a connection that was there"))
	for range 3 {
		testkit.Must(t, put(t, secureClient(t, address, a.ClientConfig()), "k", "on a new one"))
	}
	each := (memory() - before) / (silent + shaken)
	t.Log(fmt.Sprint(each, " bytes of memory a connection, both of its ends"))
	if each > 100<<10 {
		t.Errorf("%d KiB of memory a connection", each>>10)
	}
}

// wantShortLines fails if a log line is longer than a warning with three values of the maximum
// length.
func wantShortLines(t *testing.T, log *records) {
	t.Helper()
	for line := range strings.Lines(log.String()) {
		if len(line) > 4<<10 {
			t.Errorf("a line has %d bytes: %.200s", len(line), line)
		}
	}
}

func TestRejectedRequestsLogShortLines(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--host-whitelist=127.0.0.1", "--cors=http://good.example:8080")...)
	long := strings.Repeat("a", 100_000)
	for message, spoil := range map[string]func(*http.Request){
		"rejected a request because its host is not in host-whitelist": func(r *http.Request) { r.Host = long },
		"rejected a request because its origin is not in cors":         func(r *http.Request) { r.Header.Set("Origin", "http://"+long) },
	} {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+d.client(t)+"/v3/"+long, nil))(t)
		spoil(r)
		if _, _, answer := roundTrip(t, http.DefaultClient, r); len(answer) > 1<<10 {
			t.Errorf("an answer has %d bytes", len(answer))
		}
		d.log.wait(t, message, 0)
	}
	wantShortLines(t, d.log)
}

func TestUnknownPeersCauseFewAndShortLogLines(t *testing.T) {
	t.Parallel()
	m := startSecured(t, 1)[0]
	say := func(conn net.Conn, text string) {
		defer conn.Close()
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		fmt.Fprint(conn, text)
		io.Copy(io.Discard, conn)
	}
	joiner := testkit.Value(tls.Dial("tcp", m.peer, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{pki.Protocol}}))(t)
	say(joiner, fmt.Sprintf(`{"name":%q}`, strings.Repeat("a", 60_000)))
	if name := field(m.log.wait(t, "rejected a join request", 0), "name"); !strings.Contains(name, "(60000 bytes)") {
		t.Errorf("its name is logged as %.100s", name)
	}
	wantShortLines(t, m.log)

	rejected := func() int { return strings.Count(m.log.String(), "WARN  rejected connection") }
	began, before := time.Now(), rejected()
	for range 300 {
		conn := testkit.Value(net.Dial("tcp", m.peer))(t)
		say(conn, "this is no TLS")
	}
	if lines, most := rejected()-before, 101+int(time.Since(began).Seconds()); lines == 0 || lines > most {
		t.Errorf("%d lines, want up to %d", lines, most)
	}
}
