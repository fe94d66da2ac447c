package compat

import (
	"context"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The tests in client_*_test.go drive a cluster of kvd through what etcd's client
// library builds over the API, and assert what the library promises. They share a
// cluster, in which each has a prefix of its own.

// testContext is a context that outlives no test, but a thousand calls on a busy machine.
func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*oracle.SettleTimeout)
	t.Cleanup(cancel)
	return ctx
}

func mustPut(t *testing.T, kv clientv3.KV, key, value string, opts ...clientv3.OpOption) *clientv3.PutResponse {
	t.Helper()
	r := testkit.Value(kv.Put(testContext(t), key, value, opts...))(t)
	return r
}

// wantValue asserts what a key's value is; "" for a key that is not there.
func wantValue(t *testing.T, kv clientv3.KV, key, value string) {
	t.Helper()
	r := testkit.Value(kv.Get(testContext(t), key))(t)
	got := ""
	if len(r.Kvs) > 0 {
		got = string(r.Kvs[0].Value)
	}
	if got != value {
		t.Errorf("%s is %q, want %q", key, got, value)
	}
}

// concurrently runs n of the same at once, and returns their errors.
func concurrently(n int, do func(i int) error) []error {
	errs := make([]error, n)
	var running sync.WaitGroup
	for i := range n {
		running.Go(func() { errs[i] = do(i) })
	}
	running.Wait()
	return errs
}

// connect returns a client that ends with the test.
func connect(t *testing.T, urls ...string) *clientv3.Client {
	t.Helper()
	return oracle.NewClient(t, clientv3.Config{Endpoints: urls})
}
