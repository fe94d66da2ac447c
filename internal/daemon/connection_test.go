package daemon

import (
	"testing"
	"time"

	"golang.org/x/net/http2"

	"kvd/internal/testkit"
)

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
