package compat

import (
	"bytes"
	"errors"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
	"kvd/test/oracle"
)

const stillConnected = "still connected"

// awaitPingOrGoAway returns stillConnected once the server acknowledges a ping, or else why it has ended the connection.
func awaitPingOrGoAway(conn *http2.Framer) string {
	for {
		frame, err := conn.ReadFrame()
		if err != nil {
			return err.Error()
		}
		switch f := frame.(type) {
		case *http2.GoAwayFrame:
			return f.ErrCode.String()
		case *http2.PingFrame:
			if f.IsAck() {
				return stillConnected
			}
		}
	}
}

// gRPC 1.51 for Python resets a stream that it has not opened if a call is canceled while its header waits to be written.
func TestResetOfAnUnopenedStreamKeepsTheConnection(t *testing.T) {
	t.Parallel()
	oracle.AlsoViaProxy(t)
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		t.Run(bin.Name, func(t *testing.T) {
			t.Parallel()
			conn := http2Conn(t, oracle.Start(t, bin, oracle.Options{}).Address())
			testkit.Must(t, errors.Join(conn.WriteRSTStream(1, http2.ErrCodeCancel), conn.WritePing(false, [8]byte{})))
			if got := awaitPingOrGoAway(conn); got != stillConnected {
				t.Errorf("the connection has ended: %s", got)
			}
		})
	}
}

func TestTheLimitOnCancellationsDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	var header bytes.Buffer
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", rpc.Put}, {":authority", "m"}, {"content-type", "application/grpc"},
	} {
		testkit.Must(t, hpack.NewEncoder(&header).WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}))
	}
	cancel := func(calls uint32) func(*testing.T, *served) string {
		return func(t *testing.T, s *served) string {
			conn := http2Conn(t, s.Address())
			result := inBackground(func() string { return awaitPingOrGoAway(conn) })
			var err error // A write may fail once the server has ended the connection, which the result shows.
			for stream := uint32(1); stream < 2*calls && err == nil; stream += 2 {
				err = errors.Join(
					conn.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: header.Bytes(), EndHeaders: true}),
					conn.WriteRSTStream(stream, http2.ErrCodeCancel))
			}
			_ = conn.WritePing(false, [8]byte{})
			return <-result
		}
	}
	checkDocumented(t, servedWith(oracle.Options{}), []documented[*served]{
		{"10,000 cancellations", stillConnected, stillConnected, cancel(10_000)},
		{"50,000 cancellations", stillConnected, "ENHANCE_YOUR_CALM", cancel(50_000)},
	})
}
