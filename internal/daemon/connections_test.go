package daemon

import (
	"io"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
)

// greetHTTP2 makes a connection that has spoken HTTP/2, and waits for the server's settings.
func greetHTTP2(t *testing.T, network, address string) *http2.Framer {
	t.Helper()
	conn, err := net.Dial(network, address)
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	must(t, conn.SetDeadline(time.Now().Add(2*time.Minute)))
	_, err = io.WriteString(conn, http2.ClientPreface)
	must(t, err)
	frames := http2.NewFramer(conn, conn)
	must(t, frames.WriteSettings())
	_, err = frames.ReadFrame()
	must(t, err)
	return frames
}

func TestIdleConnectionsKeepNobodyOut(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	d := start(t, append(flags(t.TempDir()), "--local-socket="+path)...)
	watch, err := pb.NewWatchClient(dialRPC(t, "unix:"+path)).Watch(t.Context())
	must(t, err)
	must(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}}}))
	_, err = watch.Recv()
	must(t, err)
	oldest := greetHTTP2(t, "unix", path)
	for range localConnections {
		greetHTTP2(t, "unix", path)
	}

	_, err = pb.NewKVClient(dialRPC(t, "unix:"+path)).Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
	must(t, err)
	if told, err := watch.Recv(); err != nil || len(told.Events) != 1 {
		t.Errorf("the watch, whose connection is older than all, gets %v, %v", told, err)
	}
	for {
		f, err := oldest.ReadFrame()
		must(t, err)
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
	must(t, d.stop(t))
}
