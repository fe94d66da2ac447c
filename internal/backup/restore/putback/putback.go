// Package putback compares the keys at a past point in time with those of a running cluster, and
// writes back the missing ones. It uses only the client API, so it works with kvd and etcd while
// they keep serving.
//
// It never deletes a key, and never overwrites a key that was written after the comparison. An
// interrupted run can therefore be completed by running it again.
package putback

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/client/keys"
)

// Source provides the keys at a past point in time. They must not change.
type Source interface {
	Range(*pb.RangeRequest) (*pb.RangeResponse, error)
	// LeaseTTL returns the granted TTL of a lease in seconds, or false if the lease is unknown.
	LeaseTTL(id int64) (ttl int64, ok bool)
}

// Options select the keys to put back.
type Options struct {
	Prefix    string // key prefix; empty selects all keys
	Overwrite bool   // also put back keys whose value has changed
	// RegrantLeases grants expired and revoked leases again, and puts their keys back. By default
	// those keys are skipped, because they are usually locks and registrations of clients that no
	// longer exist.
	RegrantLeases bool
}

// maxExamples is the number of keys that a Group lists.
const maxExamples = 5

// Group counts the keys in one category.
type Group struct {
	Count    int      `json:"count"`
	Examples []string `json:"examples,omitempty"` // the first few keys
}

func (g *Group) add(key []byte) {
	g.Count++
	if len(g.Examples) < maxExamples {
		g.Examples = append(g.Examples, string(key))
	}
}

// Plan describes how the cluster differs from the source, and which keys to write. Each key is in
// exactly one group.
type Plan struct {
	Missing    Group `json:"missing"`
	Changed    Group `json:"changed"`     // written only with Overwrite
	LeaseEnded Group `json:"lease_ended"` // skipped because their lease has expired or was revoked
	Unchanged  Group `json:"unchanged"`
	Added      Group `json:"added"`

	Writes   int   `json:"writes"`
	Bytes    int64 `json:"bytes"`    // size of the keys and values to write
	Regrants int   `json:"regrants"` // number of leases to grant again

	source  Source
	prefix  string
	cluster Cluster
	writes  []planned // in key order
	leases  map[int64]lease
}

// planned refers to a key to put back. A plan can have millions of them, so it holds neither names
// nor values, and Apply reads the source again.
type planned struct {
	position int   // among the source's keys with the prefix
	revision int64 // the key's mod revision in the cluster; 0 if it does not exist
}

// write is a planned key with its name and value.
type write struct {
	key      []byte
	revision int64
	kv       *mvccpb.KeyValue
}

// requestBytes counts the key twice, because the comparison repeats it.
func (w write) requestBytes() int { return 2*len(w.key) + len(w.kv.GetValue()) }

// lease is the status in the cluster of a lease from the source.
type lease struct {
	usable  bool  // the lease exists or will be granted again
	regrant int64 // TTL with which to grant it; 0 if no grant is needed
}

// Compare compares the source with the cluster and returns a plan. It writes nothing.
func Compare(ctx context.Context, source Source, cluster Cluster, o Options) (*Plan, error) {
	p := &Plan{source: source, prefix: o.Prefix, cluster: cluster, leases: map[int64]lease{0: {usable: true}}}
	position := 0
	for pair, err := range keys.Pairs(keys.Current(source.Range, o.Prefix), keys.Current(cluster.Reader(ctx), o.Prefix)) {
		switch {
		case err != nil:
			return nil, fmt.Errorf("compare the keys: %w", rpctypes.Error(err))
		case pair.Old == nil:
			p.Added.add(pair.New.GetKey())
			continue
		case pair.New == nil:
			err = p.addWrite(ctx, &p.Missing, pair.Old, planned{position, 0}, o)
		case !pair.Changed():
			p.Unchanged.add(pair.Old.GetKey())
		case o.Overwrite:
			err = p.addWrite(ctx, &p.Changed, pair.Old, planned{position, pair.New.GetModRevision()}, o)
		default:
			p.Changed.add(pair.Old.GetKey())
		}
		if err != nil {
			return nil, err
		}
		position++
	}
	return p, nil
}

// addWrite adds a key to the plan and to group, unless its lease is unusable.
func (p *Plan) addWrite(ctx context.Context, group *Group, kv *mvccpb.KeyValue, w planned, o Options) error {
	l, known := p.leases[kv.GetLease()]
	if !known {
		exists, err := p.cluster.hasLease(ctx, kv)
		if err != nil {
			return err
		}
		l.usable = exists
		if ttl, ok := p.source.LeaseTTL(kv.GetLease()); !l.usable && ok && o.RegrantLeases {
			l = lease{usable: true, regrant: ttl}
			p.Regrants++
		}
		p.leases[kv.GetLease()] = l
	}
	if !l.usable {
		p.LeaseEnded.add(kv.GetKey())
		return nil
	}
	group.add(kv.GetKey())
	p.writes = append(p.writes, w)
	p.Writes++
	p.Bytes += int64(len(kv.GetKey()) + len(kv.GetValue()))
	return nil
}
