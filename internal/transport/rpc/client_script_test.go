package rpc

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// scriptedServer is the server's end of a connection, on which a test writes raw frames. It is for use
// with synctest.
type scriptedServer struct {
	*http2.Framer // writes to out
	conn          net.Conn
	out           bytes.Buffer
	frames        chan receivedFrame
	reading       chan struct{} // The server reads only while this is empty.
}

type receivedFrame struct {
	http2.FrameHeader
	more uint32 // the increment of a WINDOW_UPDATE frame
}

// fixture is a Client whose connections lead to scripted servers.
type fixture struct {
	*Client
	t       *testing.T
	servers chan *scriptedServer
	writes  atomic.Int64
}

type countedConn struct {
	net.Conn
	writes *atomic.Int64
}

func (c countedConn) Write(b []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(b)
}

// withFixture runs a test with a client that is connected to a server.
func withFixture(t *testing.T, o ClientOptions, settings []http2.Setting, test func(*fixture, *scriptedServer)) {
	synctest.Test(t, func(t *testing.T) {
		st := &fixture{t: t, servers: make(chan *scriptedServer, 16)}
		o.Dial = func(context.Context) (net.Conn, error) {
			ours, theirs := net.Pipe()
			s := &scriptedServer{conn: theirs, frames: make(chan receivedFrame, 1024), reading: make(chan struct{}, 1)}
			s.Framer = http2.NewFramer(&s.out, nil)
			s.AllowIllegalWrites = true
			go s.read(settings)
			st.servers <- s
			return countedConn{ours, &st.writes}, nil
		}
		st.Client = NewClient(o)
		defer st.Close()
		testkit.Value(st.Connect(t.Context()))(t)
		s := <-st.servers
		s.exchange()
		test(st, s)
	})
}

func (s *scriptedServer) read(settings []http2.Setting) {
	io.ReadFull(s.conn, make([]byte, len(http2.ClientPreface)))
	in := http2.NewFramer(s.conn, s.conn)
	in.WriteSettings(settings...)
	for {
		s.reading <- struct{}{}
		<-s.reading
		f, err := in.ReadFrame()
		if err != nil {
			close(s.frames)
			return
		}
		received := receivedFrame{FrameHeader: f.Header()}
		if update, ok := f.(*http2.WindowUpdateFrame); ok {
			received.more = update.Increment
		}
		s.frames <- received
	}
}

// exchange sends the buffered frames in one write, and returns the frames that the client sends before
// it becomes idle.
func (s *scriptedServer) exchange() (all []receivedFrame) {
	if s.out.Len() > 0 {
		s.out.WriteTo(s.conn)
		s.out.Reset()
	}
	for synctest.Wait(); len(s.frames) > 0; synctest.Wait() {
		all = append(all, <-s.frames)
	}
	return all
}

// sum calls exchange, and returns the number and total size of the frames of one type.
func (s *scriptedServer) sum(kind http2.FrameType) (frames, bytes int) {
	for _, f := range s.exchange() {
		if f.Type == kind {
			frames, bytes = frames+1, bytes+int(f.Length)
		}
	}
	return frames, bytes
}

func (s *scriptedServer) closed() bool {
	s.exchange()
	select {
	case _, open := <-s.frames:
		return !open
	default:
		return false
	}
}

func (s *scriptedServer) fields(stream uint32, last bool, pairs ...string) {
	var block bytes.Buffer
	for e := hpack.NewEncoder(&block); len(pairs) > 0; pairs = pairs[2:] {
		e.WriteField(hpack.HeaderField{Name: pairs[0], Value: pairs[1], Sensitive: true})
	}
	s.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: last})
}

func (s *scriptedServer) begin(stream uint32) {
	s.fields(stream, false, ":status", "200", "content-type", contentType)
}

func (s *scriptedServer) respond(stream uint32, body []byte) {
	s.begin(stream)
	s.WriteData(stream, false, body)
	s.fields(stream, true, "grpc-status", "0")
}

// outcome records the result of a request.
type outcome struct {
	Call
	responses, flushes atomic.Int64
	err                error
	flushed            func()
}

func (o *outcome) HandleResponse(_ mem.BufferSlice, err error) { o.err = err; o.responses.Add(1) }

func (o *outcome) Flush() {
	if o.flushes.Add(1); o.flushed != nil {
		o.flushed()
	}
}

func (f *fixture) start(request []byte) *outcome {
	o := &outcome{}
	if !f.Start(f.t.Context(), &o.Call, HealthCheck, request, o) {
		f.t.Fatal("the call was not started")
	}
	return o
}

func (f *fixture) invoke(ctx context.Context) <-chan error {
	ended := make(chan error, 1)
	go func() { ended <- f.Invoke(ctx, HealthCheck, check(""), &Message{}) }()
	synctest.Wait()
	return ended
}

func TestCallCompletesOnceWhateverTheServerDoes(t *testing.T) {
	one := grpcMessage(0, "one")
	for what, c := range map[string]struct {
		do          func(*scriptedServer)
		code        codes.Code
		unprocessed bool
	}{
		"responds": {func(s *scriptedServer) { s.respond(1, one) }, codes.OK, false},
		"responds after 103, padded and in pieces": {func(s *scriptedServer) {
			s.fields(1, false, ":status", "103")
			s.begin(1)
			s.WriteDataPadded(1, false, one[:2], make([]byte, 9))
			s.WriteData(1, false, one[2:])
			s.fields(1, true, "grpc-status", "0")
		}, codes.OK, false},
		"responds and closes":                 {func(s *scriptedServer) { s.respond(1, one); s.exchange(); s.conn.Close() }, codes.OK, false},
		"responds after GOAWAY":               {func(s *scriptedServer) { s.WriteGoAway(1, 0, nil); s.exchange(); s.respond(1, one) }, codes.OK, false},
		"rejects with GOAWAY":                 {func(s *scriptedServer) { s.WriteGoAway(1<<31-1, 0, nil); s.WriteGoAway(0, 0, nil) }, codes.Unavailable, true},
		"refuses the stream":                  {func(s *scriptedServer) { s.WriteRSTStream(1, http2.ErrCodeRefusedStream) }, codes.Unavailable, true},
		"refuses the stream after responding": {func(s *scriptedServer) { s.begin(1); s.WriteGoAway(0, 0, nil) }, codes.Unavailable, false},
		"accepts and closes":                  {func(s *scriptedServer) { s.WriteGoAway(1, 0, nil); s.exchange(); s.conn.Close() }, codes.Unavailable, false},
		"closes":                              {func(s *scriptedServer) { s.conn.Close() }, codes.Unavailable, false},
		"cancels":                             {func(s *scriptedServer) { s.WriteRSTStream(1, http2.ErrCodeCancel) }, codes.Canceled, false},
		"resets without an error":             {func(s *scriptedServer) { s.WriteRSTStream(1, http2.ErrCodeNo) }, codes.Internal, false},
		"sends trailers only": {func(s *scriptedServer) {
			s.fields(1, true, ":status", "200", "content-type", contentType, "grpc-status", "7")
		}, codes.PermissionDenied, false},
		"is a load balancer":         {func(s *scriptedServer) { s.fields(1, false, ":status", "503") }, codes.Unavailable, false},
		"sends no message":           {func(s *scriptedServer) { s.respond(1, nil) }, codes.Internal, false},
		"sends two":                  {func(s *scriptedServer) { s.respond(1, bytes.Repeat(one, 2)) }, codes.Internal, false},
		"sends a part":               {func(s *scriptedServer) { s.respond(1, one[:6]) }, codes.Internal, false},
		"compresses":                 {func(s *scriptedServer) { s.respond(1, grpcMessage(1, "one")) }, codes.Internal, false},
		"announces 4 GiB":            {func(s *scriptedServer) { s.respond(1, []byte{0, 255, 255, 255, 255}) }, codes.ResourceExhausted, false},
		"sends no trailers":          {func(s *scriptedServer) { s.begin(1); s.WriteData(1, true, one) }, codes.Internal, false},
		"sends no status":            {func(s *scriptedServer) { s.begin(1); s.WriteData(1, false, one); s.fields(1, true, "a", "b") }, codes.Unknown, false},
		"sends no header":            {func(s *scriptedServer) { s.WriteData(1, false, one) }, codes.Internal, false},
		"responds on another stream": {func(s *scriptedServer) { s.respond(3, one) }, codes.Unavailable, false},
		"makes a window too large":   {func(s *scriptedServer) { s.WriteWindowUpdate(0, 1<<31-1) }, codes.Unavailable, false},
		"pushes":                     {func(s *scriptedServer) { s.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2}) }, codes.Unavailable, false},
		"pings and does not read": {func(s *scriptedServer) {
			s.reading <- struct{}{}
			for range 40000 {
				s.WritePing(false, [8]byte{})
			}
			s.exchange()
			<-s.reading
		}, codes.Unavailable, false},
	} {
		t.Run(what, func(t *testing.T) {
			withFixture(t, ClientOptions{}, nil, func(st *fixture, s *scriptedServer) {
				o := st.start(nil)
				s.exchange()
				c.do(s)
				s.exchange()
				o.Cancel(context.Canceled)
				if o.responses.Load() != 1 || o.flushes.Load() != 1 || status.Code(o.err) != c.code || errors.Is(o.err, context.Canceled) || Unprocessed(o.err) != c.unprocessed {
					st.t.Errorf("%d responses, %d flushes: %v; unprocessed: %t", o.responses.Load(), o.flushes.Load(), o.err, Unprocessed(o.err))
				}
			})
		})
	}
}

func TestCorruptResponseCompletesItsCallOnce(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	for range 500 {
		withFixture(t, ClientOptions{}, nil, func(st *fixture, s *scriptedServer) {
			o := st.start(nil)
			s.exchange()
			s.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 9})
			s.WriteWindowUpdate(1, 1)
			s.WritePing(false, [8]byte{})
			s.respond(1, grpcMessage(0, "one"))
			s.WriteRSTStream(1, 0)
			s.WriteGoAway(1, 0, nil)
			for range 1 + r.IntN(3) {
				s.out.Bytes()[r.IntN(s.out.Len())] ^= 1 << r.IntN(8)
			}
			s.exchange()
			if st.Close(); o.responses.Load() != 1 || o.flushes.Load() != 1 {
				st.t.Fatalf("%d responses, %d flushes", o.responses.Load(), o.flushes.Load())
			}
		})
	}
}

func TestOnlyUnprocessedCallsAreRetried(t *testing.T) {
	withFixture(t, ClientOptions{}, nil, func(st *fixture, s *scriptedServer) {
		accepted, crossed := st.invoke(st.t.Context()), st.invoke(st.t.Context())
		s.WriteGoAway(1, http2.ErrCodeNo, nil)
		s.exchange()
		s.conn.Close()
		next := <-st.servers
		if n, _ := next.sum(http2.FrameHeaders); n != 1 {
			st.t.Errorf("%d calls were sent again", n)
		}
		next.respond(1, grpcMessage(0, ""))
		next.exchange()
		if lost, err := <-accepted, <-crossed; status.Code(lost) != codes.Unavailable || Unprocessed(lost) || err != nil {
			st.t.Errorf("the one that was accepted: %v; the other: %v", lost, err)
		}
	})
}

func TestConcurrentCallsShareAWriteAndAFlush(t *testing.T) {
	withFixture(t, ClientOptions{}, nil, func(st *fixture, s *scriptedServer) {
		s.reading <- struct{}{}
		all := []*outcome{st.start(nil)} // Its write blocks until the server resumes reading.
		synctest.Wait()
		before := st.writes.Load()
		for range 9 {
			all = append(all, st.start(nil))
		}
		<-s.reading
		if s.exchange(); st.writes.Load() != before+1 {
			st.t.Errorf("nine calls took %d writes", st.writes.Load()-before)
		}
		all[0].flushed = func() {
			if all[9].responses.Load() == 0 {
				st.t.Error("the first response was flushed before the last arrived")
			}
		}
		s.WritePing(false, [8]byte{2, 4, 16, 16, 9, 14, 7, 7}) // as grpc-go's server does after data
		for i := range all {
			s.respond(uint32(2*i+1), grpcMessage(0, ""))
		}
		if frames := s.exchange(); len(frames) > 0 || all[0].flushes.Load() != 1 {
			st.t.Errorf("the responses caused %v, and %d flushes of the first", frames, all[0].flushes.Load())
		}
		st.start(nil)
		if frames := s.exchange(); frames[0].Type != http2.FramePing {
			st.t.Errorf("the ping was not acknowledged before the next call: %v", frames)
		}
	})
}

func TestRequestsRespectTheServersWindows(t *testing.T) {
	window := func(n uint32) http2.Setting { return http2.Setting{ID: http2.SettingInitialWindowSize, Val: n} }
	withFixture(t, ClientOptions{}, []http2.Setting{window(100)}, func(st *fixture, s *scriptedServer) {
		st.start(make([]byte, 100000-messageHeaderLen))
		for i, step := range []struct {
			do   func()
			sent int
		}{
			{func() {}, 100},
			{func() { s.WriteSettings(window(40)); s.WriteWindowUpdate(1, 60) }, 0},
			{func() { s.WriteSettings(window(50)) }, 10},
			{func() { s.WriteWindowUpdate(1, 1<<20) }, 65535 - 110},
			{func() { s.WriteWindowUpdate(0, 1<<20) }, 100000 - 65535},
		} {
			step.do()
			if _, sent := s.sum(http2.FrameData); sent != step.sent {
				st.t.Errorf("step %d: %d bytes, want %d", i, sent, step.sent)
			}
		}
	})
}

func TestUnreadStreamBuffersOneWindowAndBlocksNoOther(t *testing.T) {
	withFixture(t, ClientOptions{}, nil, func(st *fixture, s *scriptedServer) {
		stream := testkit.Value(st.NewStream(st.t.Context(), bothWays, Watch))(st.t)
		const frame = 16 << 10
		s.begin(1)
		for range responseWindow / frame {
			s.WriteData(1, false, grpcMessage(0, strings.Repeat("x", frame-messageHeaderLen)))
		}
		var windows [2]uint32
		for _, f := range s.exchange() {
			windows[f.StreamID] += f.more
		}
		if windows != [2]uint32{responseWindow, 0} {
			st.t.Errorf("the connection and the stream get %v", windows)
		}
		s.WriteData(1, false, []byte{0})
		s.exchange()
		var err error
		messages := -1
		for ; err == nil; messages++ {
			err = stream.RecvMsg(&Message{})
		}
		if messages != responseWindow/frame || status.Code(err) != codes.ResourceExhausted {
			st.t.Errorf("%d messages, then %v", messages, err)
		}
	})
}

func TestCallsAboveTheStreamLimitWaitOrOpenAConnection(t *testing.T) {
	single := []http2.Setting{{ID: http2.SettingMaxConcurrentStreams, Val: 1}}
	withFixture(t, ClientOptions{}, single, func(st *fixture, s *scriptedServer) {
		soon, cancel := context.WithTimeout(st.t.Context(), time.Second)
		defer cancel()
		first, impatient, last := st.start(nil), st.invoke(soon), st.invoke(st.t.Context())
		if err := <-impatient; status.Code(err) != codes.DeadlineExceeded {
			st.t.Errorf("a caller that cannot wait got %v", err)
		}
		if n, _ := s.sum(http2.FrameHeaders); n != 1 || len(st.servers) > 0 {
			st.t.Errorf("%d calls are open, and %d more connections", n, len(st.servers))
		}
		first.Cancel(context.Canceled)
		s.exchange()
		s.respond(3, grpcMessage(0, ""))
		s.exchange()
		testkit.Must(st.t, <-last)
	})
	withFixture(t, ClientOptions{Grow: true}, single, func(st *fixture, s *scriptedServer) {
		st.start(nil)
		second, further := st.invoke(st.t.Context()), <-st.servers
		further.respond(1, grpcMessage(0, ""))
		further.exchange()
		testkit.Must(st.t, <-second)
		if time.Sleep(2 * monitorInterval); !further.closed() || s.closed() {
			st.t.Error("the connection that is not needed stays, or the other goes")
		}
	})
	withFixture(t, ClientOptions{Grow: true}, []http2.Setting{{ID: http2.SettingMaxConcurrentStreams}}, func(st *fixture, _ *scriptedServer) {
		if err := <-st.invoke(st.t.Context()); !Unprocessed(err) || len(st.servers) != 1 {
			st.t.Errorf("where no call is taken: %v, after %d connections", err, len(st.servers))
		}
	})
}

func TestSilentServerIsPingedAndDisconnected(t *testing.T) {
	withFixture(t, ClientOptions{}, nil, func(st *fixture, s *scriptedServer) {
		pings := func(s *scriptedServer, within time.Duration) int {
			time.Sleep(within)
			n, _ := s.sum(http2.FramePing)
			return n
		}
		if n := pings(s, time.Hour); n != 0 {
			st.t.Errorf("%d pings without a call", n)
		}
		o := st.start(nil)
		for range 3 {
			if n := pings(s, 2*monitorInterval); n != 1 {
				st.t.Errorf("%d pings", n)
			}
			s.WritePing(true, [8]byte{})
			s.exchange()
			time.Sleep(pingAfter)
		}
		s.WriteGoAway(1, http2.ErrCodeEnhanceYourCalm, []byte("too_many_pings"))
		s.exchange()
		s.conn.Close()
		if synctest.Wait(); status.Code(o.err) != codes.Unavailable {
			st.t.Errorf("the call ends with %v", o.err)
		}
		began := time.Now()
		err := <-st.invoke(st.t.Context())
		if took, want := time.Since(began), 2*pingAfter+pingTimeout+monitorInterval; status.Code(err) != codes.Unavailable || Unprocessed(err) || took != want {
			st.t.Errorf("after %v, want %v: %v", took, want, err)
		}
	})
}

func TestCallsShareAConnectionAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		st := &fixture{t: t, Client: NewClient(ClientOptions{Dial: func(context.Context) (net.Conn, error) {
			ours, _ := net.Pipe() // No server is at the other end.
			return ours, nil
		}})}
		defer st.Close()
		began := time.Now()
		for _, ended := range []<-chan error{st.invoke(t.Context()), st.invoke(t.Context()), st.invoke(t.Context())} {
			if err := <-ended; !Unprocessed(err) || time.Since(began) != connectTimeout {
				t.Errorf("after %v: %v", time.Since(began), err)
			}
		}
	})
}

func TestConnectionThatFailsReviewDrainsAndClosesAfterTheGracePeriod(t *testing.T) {
	const grace = 5 * time.Second
	var refuse atomic.Bool
	review := func(net.Conn) (time.Duration, error) {
		if refuse.Swap(false) {
			return grace, errors.New("not this one")
		}
		return 0, nil
	}
	withFixture(t, ClientOptions{Review: review}, nil, func(st *fixture, s *scriptedServer) {
		quick, slow := st.invoke(st.t.Context()), st.invoke(st.t.Context())
		began := time.Now()
		refuse.Store(true)
		time.Sleep(2 * monitorInterval)
		s.exchange()
		st.invoke(st.t.Context())
		s.respond(1, grpcMessage(0, ""))
		if n, _ := s.sum(http2.FrameHeaders); n != 0 || len(st.servers) != 1 || <-quick != nil {
			st.t.Errorf("%d more calls come by it, or the open one fails", n)
		}
		if err := <-slow; status.Convert(err).Message() != "not this one" || time.Since(began) != monitorInterval+grace || !s.closed() {
			st.t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}
