package http2

import (
	"bufio"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
)

// These constants limit what a server may use while a client attacks it on one connection. The
// attacks below last just long enough to be detected. A vulnerable server would use gigabytes of
// memory or minutes of CPU time.
const (
	maxCPU    = 20 * time.Second // 2 s were measured with the race detector.
	maxMemory = 500 << 20        // 250 MiB were measured with the race detector.
)

// weakness is a published attack on HTTP/2 servers.
type weakness struct {
	what string
	// do sends the i-th step of the attack. It is called until it fails or the server closes the
	// connection.
	do func(c *client, i uint32) error
	// times is the maximum number of steps.
	times uint32
	// survives is true if the connection may stay open, because the attack costs the client as much
	// as the server.
	survives bool
}

// open sends the header of a request that has been prepared by plain.
func (c *client) open(i uint32, end bool) error {
	return c.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: c.block.Bytes(), EndHeaders: true, EndStream: end})
}

// awaitClose waits until the server closes the connection, and returns the error code. A client that
// keeps sending, as this one does, may miss the GOAWAY frame. That counts as the expected code.
func (c *client) awaitClose() http2.ErrCode {
	for {
		f, err := c.ReadFrame()
		if errors.Is(err, os.ErrDeadlineExceeded) {
			c.Fatal("the client may go on")
		}
		if err != nil {
			return http2.ErrCodeEnhanceYourCalm
		}
		if f, ok := f.(*http2.GoAwayFrame); ok {
			return f.ErrCode
		}
	}
}

func weaknesses() []weakness {
	return []weakness{
		{what: "CVE-2019-9511, data dribble: a byte of the window at a time", times: 10_000, survives: true, do: func(c *client, i uint32) error {
			if i == 0 {
				c.ok(c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0}))
				c.request(1, "/", false)
				for range 8 {
					c.ok(c.WriteData(1, false, make([]byte, maxFrame)))
				}
				return c.WriteData(1, true, nil)
			}
			return c.WriteWindowUpdate(1, 1)
		}},
		{what: "CVE-2019-9512, ping flood", do: func(c *client, _ uint32) error { return c.WritePing(false, [8]byte{}) }},
		{what: "CVE-2019-9513, resource loop: priorities that change", do: func(c *client, i uint32) error {
			return c.WritePriority(2*i+1, http2.PriorityParam{StreamDep: 2*i + 3, Weight: byte(i)})
		}},
		{what: "CVE-2019-9514, reset flood: requests that have to be refused", do: func(c *client, i uint32) error {
			if i == 0 {
				c.block.Reset()
				c.ok(c.encoder.WriteField(hpack.HeaderField{Name: ":method", Value: "GET"})) // The path is missing.
			}
			return c.open(i, true)
		}},
		{what: "CVE-2019-9515, settings flood", do: func(c *client, _ uint32) error { return c.WriteSettings() }},
		{what: "CVE-2019-9516, headers without name and value", do: func(c *client, i uint32) error {
			if i == 0 {
				for range 50 {
					c.block.Write([]byte{0, 0, 0})
				}
			}
			return c.open(i, false)
		}},
		{what: "CVE-2019-9517, internal data buffering: a wide window, and nothing is read", times: 5000, survives: true, do: func(c *client, i uint32) error {
			if i == 0 {
				c.ok(c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: maxWindow}))
				c.ok(c.WriteWindowUpdate(0, 1<<30))
				c.conn.SetWriteDeadline(time.Now().Add(5 * time.Second))
				c.plain("/")
			}
			if err := c.open(i, false); err != nil {
				return err
			}
			for range 8 {
				if err := c.WriteData(2*i+1, false, make([]byte, maxFrame)); err != nil {
					return err
				}
			}
			return c.WriteData(2*i+1, true, nil)
		}},
		{what: "CVE-2019-9518, empty frames", do: func(c *client, i uint32) error {
			if i == 0 {
				c.request(1, "/", false)
			}
			return c.WriteData(1, false, nil)
		}},
		{what: "CVE-2020-11080, large settings: each changes the windows of many requests", do: func(c *client, i uint32) error {
			if i < 5000 {
				return c.open(i, false)
			}
			settings := make([]http2.Setting, 2000)
			for n := range settings {
				settings[n] = http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(n)}
			}
			return c.WriteSettings(settings...)
		}},
		{what: "CVE-2023-44487, rapid reset", do: func(c *client, i uint32) error {
			if err := c.open(i, false); err != nil {
				return err
			}
			return c.WriteRSTStream(2*i+1, http2.ErrCodeCancel)
		}},
		{what: "CVE-2025-8671, made you reset: by a window that is too large", do: func(c *client, i uint32) error {
			if err := c.open(i, false); err != nil {
				return err
			}
			return c.WriteWindowUpdate(2*i+1, maxWindow)
		}},
		{what: "CVE-2025-8671, made you reset: by data after the end", do: func(c *client, i uint32) error {
			if err := c.open(i, true); err != nil {
				return err
			}
			return c.WriteData(2*i+1, true, nil)
		}},
		{what: "CVE-2024-27316 and CVE-2023-45288, continuation flood", do: func(c *client, i uint32) error {
			if i == 0 {
				return c.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x82}})
			}
			return c.WriteContinuation(1, false, make([]byte, 1<<10))
		}},
		{what: "CVE-2024-27316 and its kin, empty continuations", do: func(c *client, i uint32) error {
			if i == 0 {
				return c.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x82}})
			}
			return c.WriteContinuation(1, false, nil)
		}},
		{what: "CVE-2016-6581 and CVE-2026-49975, bomb: small headers that unpack to large ones, of requests that stay", times: 200, survives: true, do: func(c *client, i uint32) error {
			if i == 0 {
				// Add one table entry, and then refer to it many times with one byte each.
				c.block.WriteString("\x40\x01a\x00" + strings.Repeat(string([]byte{0x80 | 62}), 5000))
			}
			return c.open(i, false)
		}},
		{what: "half-open requests, as many as one likes", times: 400_000, do: func(c *client, i uint32) error {
			return c.open(i, false)
		}},
		{what: "resets of requests that have ended", do: func(c *client, i uint32) error {
			if i == 0 {
				c.request(1, "/", true)
			}
			return c.WriteRSTStream(1, http2.ErrCodeCancel)
		}},
		{what: "resets of streams that were never opened", do: func(c *client, i uint32) error {
			return c.WriteRSTStream(2*i+1, http2.ErrCodeCancel)
		}},
	}
}

// For each published attack, the server must disconnect a client that causes more work than it does
// itself, use few resources, and keep serving other clients.
func TestPublishedAttacksAreContained(t *testing.T) {
	for _, w := range weaknesses() {
		t.Run(w.what, func(t *testing.T) {
			t.Parallel()
			v := newVictim(t)
			client, other := dial(t, v.address), dial(t, v.address)
			client.AllowIllegalWrites = true
			client.plain("/never") // unless do prepares another request
			before := v.cpu(t)
			sent := make(chan struct{})
			go func() {
				defer close(sent)
				for i := range cmp.Or(w.times, 10*emptyFramesBurst) {
					if w.do(client, i) != nil {
						return
					}
				}
			}()
			if !w.survives {
				if code := client.awaitClose(); code != http2.ErrCodeEnhanceYourCalm {
					t.Errorf("the client got %v", code)
				}
				client.conn.Close()
			}
			<-sent
			other.request(1, "/", true)
			if got := other.response(1); got != "this is a page" {
				t.Errorf("another client got %q", got)
			}
			cpu, memory := v.cpu(t)-before, v.memory(t, "VmHWM")
			t.Logf("%v of CPU time, %d MiB", cpu, memory>>20)
			if cpu > maxCPU || memory > maxMemory {
				t.Errorf("it costs the server %v of CPU time, and it takes %d MiB", cpu, memory>>20)
			}
		})
	}
}

// An overflow of a stream's window resets the stream, and an overflow of the connection's window
// closes the connection.
func TestWindowOverflowIsAFlowControlError(t *testing.T) {
	_, address := serveTCP(t, echoOptions())
	c := dial(t, address)
	c.request(1, "/never", false)
	c.ok(c.WriteWindowUpdate(1, maxWindow))
	if f := await[*http2.RSTStreamFrame](c); f.ErrCode != http2.ErrCodeFlowControl {
		t.Errorf("the stream ends by %v", f.ErrCode)
	}
	c.ok(c.WriteRawFrame(http2.FrameWindowUpdate, 0, 0, binary.BigEndian.AppendUint32(nil, maxWindow)))
	if code, _ := c.goAway(); code != http2.ErrCodeFlowControl {
		t.Errorf("the connection ends by %v", code)
	}
}

// victimEnv makes the test binary serve echoExchanges until its standard input is closed.
const victimEnv = "KVD_HTTP2_VICTIM"

func TestMain(m *testing.M) {
	if os.Getenv(victimEnv) == "" {
		os.Exit(m.Run())
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	fmt.Println(l.Addr())
	o := echoOptions()
	o.MaxStreams, o.MaxHeaderBytes = 0, 1<<20 // the values that kvd uses
	go New(o).Serve(l)
	bufio.NewReader(os.Stdin).ReadByte()
}

// victim is a server in a separate process, so that its CPU time and memory can be measured.
type victim struct {
	address string
	pid     int
}

func newVictim(t *testing.T) victim {
	t.Helper()
	server := exec.CommandContext(t.Context(), os.Args[0])
	server.Env = append(os.Environ(), victimEnv+"=1")
	in := testkit.Value(server.StdinPipe())(t)
	out := testkit.Value(server.StdoutPipe())(t)
	testkit.Must(t, server.Start())
	t.Cleanup(func() { in.Close(); server.Wait() })
	address := testkit.Value(bufio.NewReader(out).ReadString('\n'))(t)
	return victim{address: strings.TrimSpace(address), pid: server.Process.Pid}
}

// cpu returns the CPU time that the server has used, with a resolution of 10 ms.
func (v victim) cpu(t *testing.T) time.Duration {
	t.Helper()
	stat := testkit.Value(os.ReadFile(fmt.Sprintf("/proc/%d/stat", v.pid)))(t)
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	var ticks time.Duration
	for _, f := range fields[11:13] {
		n := testkit.Value(strconv.Atoi(f))(t)
		ticks += time.Duration(n)
	}
	return ticks * 10 * time.Millisecond
}

// memory returns a field of /proc/PID/status in bytes. VmRSS is the current resident size, and
// VmHWM its peak.
func (v victim) memory(t *testing.T, line string) int {
	t.Helper()
	text := testkit.Value(os.ReadFile(fmt.Sprintf("/proc/%d/status", v.pid)))(t)
	_, rest, _ := strings.Cut(string(text), "\n"+line+":")
	n := testkit.Value(strconv.Atoi(strings.Fields(rest)[0]))(t)
	return n << 10
}
