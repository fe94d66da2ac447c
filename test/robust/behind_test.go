package robust

import (
	"context"
	"crypto/rand"
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

// putMany puts so many keys of a kilobyte through a member.
func (c *cluster) putMany(through, entries int) {
	c.t.Helper()
	const callers = 64
	conn := c.Dial(through)
	var all sync.WaitGroup
	for i := range callers {
		all.Go(func() {
			for n := i; n < entries; n += callers {
				key := fmt.Appendf(nil, "bulk/%06d", n)
				value := make([]byte, 1000) // Random values keep a snapshot large despite its compression.
				rand.Read(value)
				err := testkit.RetryFor(recoveryTimeout, func(ctx context.Context) error {
					return errOf(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: key, Value: value}))
				})
				if err != nil {
					c.t.Errorf("put %s: %v", key, err)
					return
				}
			}
		})
	}
	all.Wait()
	if c.t.Failed() {
		c.t.FailNow()
	}
}

// compact compacts up to the revision that the watcher of all members has received. Other watchers may miss
// revisions.
func (c *cluster) compact(l *load, through int) {
	c.t.Helper()
	conn := c.Dial(through)
	r := testkit.Value(pb.NewKVClient(conn).Range(c.t.Context(), &pb.RangeRequest{Key: []byte("k")}))(c.t)
	testkit.Retry(c.t, "the watchers catch up", func(context.Context) error {
		if received := l.observers[0].received.Load(); received < r.Header.Revision {
			return fmt.Errorf("up to %d of %d", received, r.Header.Revision)
		}
		return nil
	})
	l.mayMiss += r.Header.Revision
	testkit.Must(c.t, errOf(pb.NewKVClient(conn).Compact(c.t.Context(), &pb.CompactionRequest{Revision: r.Header.Revision})))
}
