package putback

import (
	"context"

	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
)

// A KeyList stops adding names at either of these limits.
const maxListedKeys, maxListedBytes = 1000, 256 << 10

// Differences lists the keys in which a running cluster differs from a point in time, by what a
// [Plan] does with them. Each key is in at most one list.
type Differences struct {
	Missing           KeyList `json:"missing"`             // put back
	Changed           KeyList `json:"changed"`             // put back only with Overwrite
	MissingLeaseEnded KeyList `json:"missing_lease_ended"` // like Missing, but only with RegrantLeases
	ChangedLeaseEnded KeyList `json:"changed_lease_ended"` // like Changed, but only with RegrantLeases
	Added             KeyList `json:"added"`               // always left alone

	cluster Cluster
	leases  map[int64]bool // whether each lease that has been looked up still exists
}

// KeyList counts keys, and names the first of them.
type KeyList struct {
	Count int          `json:"count"`
	Keys  []browse.Key `json:"keys,omitempty"`

	bytes int // size of all names, including those that are not listed
}

func (l *KeyList) add(key []byte) {
	l.Count++
	l.bytes += len(key)
	if l.Count <= maxListedKeys && l.bytes <= maxListedBytes {
		l.Keys = append(l.Keys, browse.Key(key))
	}
}

func (d *Differences) add(ctx context.Context, pair keys.Pair) (err error) {
	if pair.Old == nil {
		d.Added.add(pair.New.GetKey())
		return nil
	}
	if pair.New != nil && !pair.Changed() {
		return nil
	}
	exists, known := d.leases[pair.Old.GetLease()]
	if !known {
		exists, err = d.cluster.hasLease(ctx, pair.Old)
		if err != nil {
			return err
		}
		d.leases[pair.Old.GetLease()] = exists
	}
	switch key := pair.Old.GetKey(); {
	case pair.New == nil && exists:
		d.Missing.add(key)
	case pair.New == nil:
		d.MissingLeaseEnded.add(key)
	case exists:
		d.Changed.add(key)
	default:
		d.ChangedLeaseEnded.add(key)
	}
	return nil
}
