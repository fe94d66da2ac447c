package ui

import (
	"cmp"
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state/mvcc"
)

// scanKeys is the number of keys that source.Scan reads at a time. It is small because each value
// can be large.
const scanKeys = 64

// source implements browse.Source with the permissions of a user of the web UI.
type source struct{ user api.UIUser }

// Grants implements browse.Source.
func (s source) Grants(context.Context, string) (grants []browse.Interval, _ error) {
	for _, span := range s.user.Readable() {
		grants = append(grants, browse.IntervalOf(span.Key, span.End))
	}
	return grants, nil
}

// Sizes implements browse.Source.
func (s source) Sizes(ctx context.Context, part browse.Interval, visit func(string, int) bool) error {
	keys, err := s.user.Keys(ctx, spanOf(part))
	if err != nil {
		return err
	}
	return keys.DataSizes(spanOf(part), visit)
}

// Scan implements browse.Source.
func (s source) Scan(ctx context.Context, q browse.Query, visit func(*mvccpb.KeyValue) bool) (int64, error) {
	keys, err := s.user.Keys(ctx, spanOf(q.Interval))
	if err != nil {
		return 0, err
	}
	q.Revision = cmp.Or(q.Revision, keys.Revision())
	for more := true; more && ctx.Err() == nil; {
		page, err := keys.Range(mvcc.Query{
			Span:        spanOf(q.Interval),
			Revision:    q.Revision,
			KeysOnly:    q.KeysOnly,
			Limit:       scanKeys,
			StopAtLimit: true,
		})
		if errors.Is(err, mvcc.ErrCompacted) {
			return 0, errors.Join(err, browse.ErrCompacted)
		}
		if err != nil {
			return 0, err
		}
		for _, encoded := range page.KVs {
			kv := &mvccpb.KeyValue{}
			if err := proto.Unmarshal(encoded, kv); err != nil {
				return 0, err
			}
			if !visit(kv) {
				return q.Revision, nil
			}
			q.From = browse.After(string(kv.Key))
		}
		more = len(page.KVs) == scanKeys && !q.Empty()
	}
	return q.Revision, ctx.Err()
}

// TimeToLive implements browse.Source.
func (s source) TimeToLive(ctx context.Context, lease int64) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, leaderWait)
	defer cancel()
	return s.user.TimeToLive(ctx, lease)
}

func spanOf(i browse.Interval) mvcc.Span {
	key, end := i.Range()
	return mvcc.Span{Key: key, End: end}
}

// reads wraps a handler that reads keys. The wrapper waits for the semaphore, and retries if a
// compaction invalidates the handler's view.
func reads[Q, A any](sem semaphore, handle viewFunc[Q, A]) viewFunc[Q, A] {
	return func(ctx context.Context, v api.UIUser, request Q) (resp A, err error) {
		if err := sem.acquire(ctx); err != nil {
			return resp, err
		}
		defer sem.release()
		for {
			if resp, err = handle(ctx, v, request); !errors.Is(err, mvcc.ErrViewTooOld) || ctx.Err() != nil {
				return resp, err
			}
		}
	}
}
