package compat

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/textproto"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// etcd merges revisions once 128 responses wait for a stream. Each load has fewer revisions than that, so
// the boundaries of its responses do not depend on how fast the test reads them.
func TestWatchResponsesHaveEtcdsBoundaries(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	for _, load := range []struct {
		name               string
		writers, revisions int
		write              func(t *testing.T, c *clientv3.Client, key string) error
	}{
		{"concurrent writers", 20, 120, func(t *testing.T, c *clientv3.Client, key string) (err error) {
			for i := 0; i < 6 && err == nil; i++ {
				err = putPair(t, c, key, "v")
			}
			return err
		}},
		// Together, these exceed what kvd buffers for a stream.
		{"large values", 40, 40, func(t *testing.T, c *clientv3.Client, key string) error {
			return putPair(t, c, key, strings.Repeat("v", 100_000))
		}},
		{"mass expiry", 60, 120, putPairThatExpires},
	} {
		t.Run(load.name, func(t *testing.T) {
			t.Parallel()
			reference, underTest := pair(t)
			for _, m := range []*oracle.Member{reference, underTest} {
				watches := map[string]nextResponse{
					"gRPC": watchOverGRPC(t, m), "JSON": watchOverJSON(t, m), "WebSocket": watchOverWebSocket(t, m),
				}
				var start int64
				for _, next := range watches {
					start = next().Header.Revision
				}
				c := m.Client()
				errs := make([]error, load.writers)
				var writers sync.WaitGroup
				for i := range errs {
					writers.Go(func() { errs[i] = load.write(t, c, fmt.Sprint("k", i)) })
				}
				writers.Wait()
				testkit.Must(t, errors.Join(errs...))
				for protocol, next := range watches {
					if err := checkOnePairPerResponse(next, start, load.revisions); err != nil {
						t.Errorf("%s over %s: %v", m.Binary.Name, protocol, err)
					}
				}
			}
		})
	}
}

// putPair puts two keys in one revision.
func putPair(t *testing.T, c *clientv3.Client, key, value string, opts ...clientv3.OpOption) error {
	_, err := c.Txn(t.Context()).Then(clientv3.OpPut(key+"/a", value, opts...), clientv3.OpPut(key+"/b", value, opts...)).Commit()
	return err
}

func putPairThatExpires(t *testing.T, c *clientv3.Client, key string) error {
	for {
		lease, err := c.Grant(t.Context(), 2)
		if err != nil {
			return err
		}
		// On a busy machine, the lease can expire first. That creates no revision.
		if err := putPair(t, c, key, "v", clientv3.WithLease(lease.ID)); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return err
		}
	}
}

// checkOnePairPerResponse requires a response with two events for each of the revisions after start.
func checkOnePairPerResponse(next nextResponse, start int64, revisions int) error {
	for rev := start + 1; rev <= start+int64(revisions); rev++ {
		r := next()
		var got []int64
		for _, e := range r.Events {
			got = append(got, e.Kv.ModRevision)
		}
		if r.Header.Revision != rev || !slices.Equal(got, []int64{rev, rev}) {
			return fmt.Errorf("the response for revision %d has %d in its header, and events of the revisions %v", rev, r.Header.Revision, got)
		}
	}
	return nil
}

// nextResponse returns the next response of a watch on the prefix "k".
type nextResponse func() *pb.WatchResponse

const createWatchJSON = `{"create_request":{"key":"aw==","range_end":"bA=="}}`

func watchOverGRPC(t *testing.T, m *oracle.Member) nextResponse {
	t.Helper()
	conn := m.Dial(grpc.WithInitialWindowSize(64 << 10)) // so that unread responses stay on the server
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	testkit.Must(t, stream.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")})))
	return func() *pb.WatchResponse {
		defer time.AfterFunc(testkit.Timeout, func() { conn.Close() }).Stop()
		return testkit.Value(stream.Recv())(t)
	}
}

// watchOverJSON also requires that an HTTP chunk holds exactly one response, because etcd3gw decodes each
// chunk as one JSON value. Package http would hide the chunks.
func watchOverJSON(t *testing.T, m *oracle.Member) nextResponse {
	t.Helper()
	body := strings.NewReader(createWatchJSON)
	request := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, m.ClientURL+"/v3/watch", body))(t)
	conn := testkit.Value(new(net.Dialer).DialContext(t.Context(), "tcp", request.URL.Host))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	testkit.Must(t, request.Write(conn))
	in := textproto.NewReader(bufio.NewReader(conn))
	testkit.Value(in.ReadLine())(t)
	testkit.Value(in.ReadMIMEHeader())(t)
	return func() *pb.WatchResponse {
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		var chunk []byte
		for len(bytes.TrimSpace(chunk)) == 0 { // The line break after a large response has its own chunk.
			size := testkit.Value(strconv.ParseUint(testkit.Value(in.ReadLine())(t), 16, 31))(t)
			chunk = make([]byte, size+2) // It ends with CRLF.
			testkit.Value(io.ReadFull(in.R, chunk))(t)
		}
		return decodeWatchResult(t, chunk)
	}
}

func watchOverWebSocket(t *testing.T, m *oracle.Member) nextResponse {
	t.Helper()
	conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(m.ClientURL, "http")+"/v3/watch", nil)
	testkit.Must(t, err)
	r.Body.Close()
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(createWatchJSON)))
	return func() *pb.WatchResponse {
		testkit.Must(t, conn.SetReadDeadline(time.Now().Add(testkit.Timeout)))
		_, frame, err := conn.ReadMessage()
		testkit.Must(t, err)
		return decodeWatchResult(t, frame)
	}
}

// decodeWatchResult decodes text, which must be exactly one JSON value.
func decodeWatchResult(t *testing.T, text []byte) *pb.WatchResponse {
	t.Helper()
	var envelope struct {
		Result json.RawMessage `json:"result"`
	}
	testkit.Must(t, json.Unmarshal(text, &envelope))
	r := &pb.WatchResponse{}
	testkit.Must(t, protojson.Unmarshal(envelope.Result, r))
	return r
}
