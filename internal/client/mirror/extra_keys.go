package mirror

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
)

// ExtraKeys says what to do with the keys under the destination's prefix that the source lacks. Such a
// key was either deleted while no mirror ran, or belongs to the destination. Only the operator knows.
type ExtraKeys string

// These are the values of ExtraKeys.
const (
	RejectExtraKeys ExtraKeys = "" // fail before writing anything
	DeleteExtraKeys ExtraKeys = "delete"
	KeepExtraKeys   ExtraKeys = "keep"
)

// resolveExtraKeys rejects or deletes the extra keys, and returns the source revision that it compared.
// The copy must use that revision, or a key that is deleted in between would stay at the destination.
func (m *Mirror) resolveExtraKeys(ctx context.Context) (revision int64, err error) {
	source, err := probe(ctx, m.Source, m.Prefix)
	if err != nil {
		return 0, err
	}
	revision = source.Header.GetRevision()
	destination, err := probe(ctx, m.Destination, m.DestinationPrefix)
	if errors.Is(err, rpctypes.ErrPermissionDenied) {
		err = fmt.Errorf("%w; grant read permission on the prefix %q, or use --extra-keys=keep", err, m.DestinationPrefix)
	}
	if err != nil {
		return 0, DestinationError{"read from", err}
	}
	if destination.Count == 0 {
		return revision, nil
	}
	if m.ExtraKeys == DeleteExtraKeys {
		if err := m.checkDeletion(source, destination); err != nil {
			return 0, err
		}
	}
	var ops []clientv3.Op
	bytes := 0
	for key, err := range m.extraKeys(ctx, revision) {
		if err != nil {
			return 0, err
		}
		if m.ExtraKeys != DeleteExtraKeys {
			return 0, fmt.Errorf("the destination has keys that the source lacks, such as %q, so nothing was mirrored; "+
				"use --extra-keys=delete for a standby, or --extra-keys=keep to merge", key)
		}
		if len(ops) >= m.MaxTxnOps || bytes+len(key) > maxTxnBytes {
			if err := m.commit(ctx, ops, noProgress{}); err != nil {
				return 0, err
			}
			ops, bytes = nil, 0
		}
		ops = append(ops, clientv3.OpDelete(key))
		bytes += len(key)
	}
	return revision, m.commit(ctx, ops, noProgress{})
}

// probe counts the keys with a prefix.
func probe(ctx context.Context, c *clientv3.Client, prefix string) (*clientv3.GetResponse, error) {
	return c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
}

// checkDeletion rejects the deletions that would remove the only copy of the keys.
func (m *Mirror) checkDeletion(source, destination *clientv3.GetResponse) error {
	isSameCluster := source.Header.GetClusterId() == destination.Header.GetClusterId()
	coversSource := m.Prefix != m.DestinationPrefix && strings.HasPrefix(m.Prefix, m.DestinationPrefix)
	switch {
	case isSameCluster && coversSource:
		return fmt.Errorf("the destination has the source's cluster ID, and its prefix %q includes %q, so --extra-keys=delete "+
			"would delete the source's keys; use another --dest-prefix", m.DestinationPrefix, m.Prefix)
	case destination.Count > 2*source.Count: // More keys would be deleted than copied.
		return fmt.Errorf("the source has only %d keys with the prefix %q, and the destination has %d, "+
			"so the source may have lost its data; check --endpoints and --prefix, or delete the destination's keys with \"kvctl del\"",
			source.Count, m.Prefix, destination.Count)
	}
	return nil
}

// extraKeys yields the destination's keys that the source lacks at a revision.
func (m *Mirror) extraKeys(ctx context.Context, revision int64) iter.Seq2[string, error] {
	readDestination := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		page, err := readNames(ctx, m.Destination, r)
		if err != nil {
			return nil, DestinationError{"read from", err}
		}
		return page, nil
	}
	readSource := func(r *pb.RangeRequest) (*pb.RangeResponse, error) { return readNames(ctx, m.Source, r) }
	mirrored := func(yield func(*mvccpb.KeyValue, error) bool) {
		for page, err := range keys.Pages(readSource, browse.Query{Interval: browse.Prefix(m.Prefix), Revision: revision}) {
			if err != nil {
				yield(nil, err)
				return
			}
			for _, kv := range page.Kvs {
				if !yield(&mvccpb.KeyValue{Key: []byte(m.destinationKey(kv.GetKey()))}, nil) {
					return
				}
			}
		}
	}
	return func(yield func(string, error) bool) {
		for pair, err := range keys.Pairs(keys.Current(readDestination, m.DestinationPrefix), mirrored) {
			if pair.New == nil && !yield(string(pair.Old.GetKey()), err) {
				return
			}
		}
	}
}

// readNames serves a request of keys.Pages without the values.
func readNames(ctx context.Context, c *clientv3.Client, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	page, err := c.Get(ctx, string(r.Key),
		clientv3.WithRange(string(r.RangeEnd)), clientv3.WithRev(r.Revision), clientv3.WithLimit(r.Limit), clientv3.WithKeysOnly())
	return (*pb.RangeResponse)(page), err
}
