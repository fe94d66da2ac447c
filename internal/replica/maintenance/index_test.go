package maintenance

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
)

// Member 2 receives no requests, and has the smallest quota.
func TestFullIndexRaisesNoSpaceUntilKeysAreCompacted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		defer run(t, c.newManager(1, Options{}, f.of(1)))()
		defer run(t, c.newManager(2, Options{IndexQuotaBytes: 10_000}, f.of(2)))()
		for i := range 100 {
			c.commit(&state.Request{Put: &pb.PutRequest{Key: fmt.Append(nil, "k", i)}})
		}
		time.Sleep(2 * time.Second)
		wantNoSpace(t, c, 2)
		c.commit(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}})
		time.Sleep(time.Minute)
		wantNoSpace(t, c, 2)
		c.compact(c.members[0].View().Keys.Revision())
		time.Sleep(time.Minute)
		wantNoSpace(t, c)
	})
}
