package proxy

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
)

// A member may limit the streams per connection. Further watches would wait, and block all other
// requests.
func TestWatchesDoNotBlockCallsAtTheStreamLimit(t *testing.T) {
	t.Parallel()
	h := newHistory()
	member := startFake(t, h, grpc.MaxConcurrentStreams(3))
	_, conn := startProxy(t, Options{}, member)
	var all []*testWatch
	for i := range 8 {
		// Different tokens do not share a watch.
		ctx := metadata.AppendToOutgoingContext(t.Context(), "token", fmt.Sprint(i))
		s := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
		testkit.Must(t, s.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1})))
		all = append(all, &testWatch{t: t, stream: s})
	}
	testkit.Eventually(t, "all are there", func() bool { return counted(member, func() int { return member.watches }) == len(all) })
	soon, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := pb.NewKVClient(conn).Put(soon, &pb.PutRequest{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	for _, w := range all {
		w.until(2)
	}
}
