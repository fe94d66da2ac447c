package compat

import (
	"testing"

	"golang.org/x/net/http2"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// gRPC 1.51 for Python resets a stream that it has not opened if a call is canceled while its header waits to be written.
func TestResetOfAnUnopenedStreamKeepsTheConnection(t *testing.T) {
	t.Parallel()
	oracle.AlsoViaProxy(t)
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		t.Run(bin.Name, func(t *testing.T) {
			t.Parallel()
			conn := http2Conn(t, oracle.Start(t, bin, oracle.Options{}).Address())
			testkit.Must(t, conn.WriteRSTStream(1, http2.ErrCodeCancel))
			testkit.Must(t, conn.WritePing(false, [8]byte{}))
			for {
				switch f := testkit.Value(conn.ReadFrame())(t).(type) {
				case *http2.GoAwayFrame:
					t.Fatalf("the server ends the connection with %v", f.ErrCode)
				case *http2.PingFrame:
					if f.IsAck() {
						return
					}
				}
			}
		})
	}
}
