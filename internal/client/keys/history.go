package keys

import (
	"cmp"
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// progressInterval is the time between progress requests. Before 3.4.25 and 3.5.8, etcd responds to
// a progress request even if it has not sent all events yet. etcd sends events to a lagging watcher
// every 100 ms, so this interval is several times as long, to let the events arrive first.
const progressInterval = 500 * time.Millisecond

// History describes the limits of a key's history.
type History struct {
	Compacted int64 // the revision of the last compaction; 0 if there was none
	// Unconfirmed means that the key is deleted and the server did not confirm that it has sent all
	// events. etcd's gRPC proxy, for example, ignores progress requests.
	Unconfirmed bool
}

// History visits the versions and deletions of a key, oldest first, from the last compaction to the
// current revision. It stops at the first error from visit.
//
// visit also receives the first revision at which the event can be read. For the version that a
// compaction has kept, that is the revision of the compaction, not the version's own.
func (c Cluster) History(ctx context.Context, key string, visit func(e *mvccpb.Event, readable int64) error) (History, error) {
	now, err := c.get(ctx, key)
	if err != nil {
		return History{}, err
	}
	r := replay{cluster: c, key: key, visit: visit, until: now.Header.GetRevision()}
	if len(now.Kvs) > 0 {
		r.until = now.Kvs[0].ModRevision
		r.exists = true
	}
	for {
		compacted, err := r.watch(ctx)
		if err != nil || compacted == 0 {
			return r.history, err
		}
		r.history.Compacted = compacted
		// A compaction keeps the version that was current, but a watch does not deliver it.
		kept, err := c.get(ctx, key, clientv3.WithRev(compacted))
		if errors.Is(err, rpctypes.ErrCompacted) {
			continue
		}
		if err != nil {
			return r.history, err
		}
		for _, kv := range kept.Kvs {
			if err := r.deliver(&mvccpb.Event{Kv: kv}); err != nil {
				return r.history, err
			}
		}
		if compacted >= r.until && (r.exists || compacted > r.until) {
			return r.history, nil
		}
	}
}

// replay reads the past events of a key from a watch, which has no end of its own.
type replay struct {
	cluster Cluster
	key     string
	visit   func(e *mvccpb.Event, readable int64) error
	until   int64 // the last revision of interest
	exists  bool  // the key exists, so its last event is at revision r.until
	seen    int64 // the revision of the last event that was visited
	history History
}

func (r *replay) deliver(e *mvccpb.Event) error {
	if e.Kv.ModRevision <= r.seen {
		return nil
	}
	r.seen = e.Kv.ModRevision
	return r.visit(e, max(e.Kv.ModRevision, r.history.Compacted))
}

// watch delivers events until the history is complete, or returns the revision of a compaction that
// is in the way.
func (r *replay) watch(ctx context.Context) (compacted int64, err error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	client := r.cluster.Client
	responses := client.Watch(ctx, r.key, clientv3.WithRev(max(r.seen+1, r.history.Compacted)), clientv3.WithFragment())
	for silence := time.Duration(0); r.seen < r.until; {
		select {
		case response, open := <-responses:
			switch {
			case response.CompactRevision != 0:
				return response.CompactRevision, nil
			case !open || response.Err() != nil:
				return 0, cmp.Or(ctx.Err(), response.Err(), errors.New("the server canceled the watch"))
			case response.IsProgressNotify() && response.Header.GetRevision() >= r.until:
				return 0, nil
			}
			for _, e := range response.Events {
				if err := r.deliver(e); err != nil {
					return 0, err
				}
			}
			silence = 0
		case <-time.After(progressInterval):
			if r.exists {
				continue // The event at revision r.until is certain to arrive.
			}
			silence += progressInterval
			if silence > max(r.cluster.Timeout, 2*progressInterval) {
				r.history.Unconfirmed = true
				return 0, nil
			}
			if err := client.RequestProgress(ctx); err != nil {
				return 0, err
			}
		}
	}
	return 0, nil
}
