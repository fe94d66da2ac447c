package compat

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestProxyDoesNotBufferALargeRange streams far more than the proxy may have in memory,
// to a client that does not read for a while.
func TestProxyDoesNotBufferALargeRange(t *testing.T) {
	t.Parallel()
	const values, maxMiB = 160, 64
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	p := proxyBefore(t, m, oracle.Options{Name: "proxy"})
	kv := pb.NewKVClient(m.Dial())
	value := bytes.Repeat([]byte("0123456789abcdef"), 1<<16)
	for i := range values {
		testkit.Value(kv.Put(testContext(t), &pb.PutRequest{Key: fmt.Appendf(nil, "big/%03d", i), Value: value}))(t)
	}
	before := testkit.Value(testkit.Memory(p.Pid(), "VmHWM"))(t)
	s, err := pb.NewKVClient(p.Dial()).RangeStream(testContext(t), &pb.RangeRequest{Key: []byte("big/"), RangeEnd: []byte("big0")})
	testkit.Must(t, err)
	got := 0
	for first := true; ; first = false {
		part, err := s.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		testkit.Must(t, err)
		if first { // what the member would push into the proxy meanwhile is there by then
			testkit.Value(kv.Range(testContext(t), &pb.RangeRequest{Key: []byte("big/"), RangeEnd: []byte("big0"), Limit: 100}))(t)
		}
		got += len(part.RangeResponse.Kvs)
	}
	if got != values {
		t.Errorf("%d of %d values came", got, values)
	}
	if after := testkit.Value(testkit.Memory(p.Pid(), "VmHWM"))(t); after-before > maxMiB<<20 {
		t.Errorf("the proxy grew from %d to %d MiB for a range of %d MiB", before>>20, after>>20, values)
	}
}
