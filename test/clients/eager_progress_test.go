package clients

import (
	"context"
	"crypto/rand"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/state/watch/eager"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestNoClientDoesWorseWithEagerProgress requires that each library delivers eager progress notifications in order
// with the events, and that its channel keeps working.
func TestNoClientDoesWorseWithEagerProgress(t *testing.T) {
	libraries := matrixLibraries(t)
	c := startCluster(t, oracle.Kvd(t), libraries, []role{{name: "watcher", waits: true}}, stableLeader)
	kv := c.Client(t, 1)
	for _, client := range c.clients {
		t.Run(client.label, func(t *testing.T) {
			testkit.Eventually(t, "eager notifications", func() bool { return followsEagerProgress(t, client, kv) })
			testkit.Retry(t, "a put", func(context.Context) error { return client.driver.put(client, testkit.Timeout) })
		})
	}
}

// followsEagerProgress reports whether a new watch learns of several revisions after one request. On a busy machine,
// the window can pass before that.
func followsEagerProgress(t *testing.T, c *client, kv clientv3.KV) bool {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	watched := rand.Text()
	updates := c.driver.watch(ctx, c, watched)
	last := testkit.Receive(t, "the response to the progress request", updates)
	testkit.Must(t, last.err)
	var delivered int64
	for range 2 { // All puts must fit into one window, also on a slow disk.
		event := mustPut(t, kv, watched)
		for latest := mustPut(t, kv, key); last.revision < latest; {
			select {
			case u := <-updates:
				testkit.Must(t, u.err)
				if u.isEvent {
					delivered = u.revision
				}
				goesBack := u.revision < last.revision || u.isEvent && u.revision == last.revision
				overtakes := delivered < event && event <= u.revision
				if goesBack || overtakes {
					t.Fatalf("%+v follows %+v, and revision %d has an event", u, last, event)
				}
				last = u
			case <-time.After(eager.Window):
				return false
			}
		}
	}
	return true
}

func mustPut(t *testing.T, kv clientv3.KV, key string) (revision int64) {
	t.Helper()
	testkit.Retry(t, "a put", func(ctx context.Context) error {
		response, err := kv.Put(ctx, key, "")
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision
}
