// Package browse presents a keyspace to people: as a tree, by search, as the versions of a key and as
// locks, with keys escaped and values decoded. It reads through a [Source], which kvctl implements
// with etcd's API and the web UI with the member's own data.
//
// kvctl links this package, so it must not import the server's packages.
package browse

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	// ErrDenied means that the user may read no part of a prefix.
	ErrDenied = errors.New("permission denied: none of your roles can read these keys")
	// ErrNoKey means that a key does not exist at the requested revision.
	ErrNoKey = errors.New("the key does not exist")
	// ErrCompacted means that the requested revision is no longer available.
	ErrCompacted = errors.New("the revision has been compacted")
)

// Source reads a keyspace with one user's permissions.
type Source interface {
	// Grants returns the intervals that the user may read, sorted by From. They may overlap. It
	// may omit those outside of the prefix.
	Grants(ctx context.Context, prefix string) ([]Interval, error)
	// Scan visits keys in ascending order, at one revision, until visit returns false. It returns
	// that revision. If the revision has been compacted, the error matches ErrCompacted.
	Scan(ctx context.Context, q Query, visit func(*mvccpb.KeyValue) bool) (revision int64, err error)
	// Sizes visits the current keys in ascending order, with their sizes as SizeOf defines them,
	// until visit returns false.
	Sizes(ctx context.Context, part Interval, visit func(key string, bytes int) bool) error
	// TimeToLive returns the remaining seconds of a lease, or -1 if the lease does not exist.
	TimeToLive(ctx context.Context, lease int64) (int64, error)
}

// Query selects the keys that a Source scans.
type Query struct {
	Interval
	Revision int64 // 0 for the latest
	KeysOnly bool  // the caller needs neither values nor leases
}

// lowest is the smallest possible key. As the end of an etcd range, it means that there is no end.
const lowest = "\x00"

// Interval is the set of keys with From <= key < To. An empty To means no upper bound.
type Interval struct{ From, To string }

// After returns the smallest key that is greater than key.
func After(key string) string { return key + lowest }

// Single returns the interval that contains only key.
func Single(key string) Interval { return Interval{key, After(key)} }

// Prefix returns the interval of the keys with a prefix.
func Prefix(prefix string) Interval {
	return IntervalOf([]byte(max(prefix, lowest)), []byte(clientv3.GetPrefixRangeEnd(prefix)))
}

// IntervalOf converts the key and the range end of an etcd request or permission.
func IntervalOf(key, end []byte) Interval {
	switch string(end) {
	case "":
		return Single(string(key))
	case lowest:
		return Interval{From: string(key)}
	}
	return Interval{string(key), string(end)}
}

// Range reverses IntervalOf.
func (i Interval) Range() (key, end []byte) {
	if i == Single(i.From) {
		return []byte(i.From), nil
	}
	return []byte(max(i.From, lowest)), []byte(max(i.To, lowest))
}

// Empty reports whether the interval can contain no key.
func (i Interval) Empty() bool { return i.To != "" && i.From >= i.To }

// Contains reports whether key is in the interval.
func (i Interval) Contains(key string) bool { return key >= i.From && (i.To == "" || key < i.To) }

// Within returns the intersection of the interval with the grants, as ordered parts that do not
// overlap. The grants must be sorted by From.
func (i Interval) Within(grants []Interval) (parts []Interval) {
	for _, part := range grants {
		part.From = max(part.From, i.From)
		if part.To == "" || i.To != "" && i.To < part.To {
			part.To = i.To
		}
		if part.Empty() {
			continue
		}
		parts = append(parts, part)
		if part.To == "" {
			break
		}
		i.From = part.To
	}
	return parts
}

// Covers reports whether the ordered parts cover the whole interval.
func Covers(parts []Interval, whole Interval) bool {
	at := whole.From
	for _, part := range parts {
		if part.From != at {
			return false
		}
		at = part.To
	}
	return at == whole.To
}

// Readable returns the parts of a prefix that the user may read. It returns ErrDenied if there are
// none.
func Readable(ctx context.Context, source Source, prefix string) ([]Interval, error) {
	grants, err := source.Grants(ctx, prefix)
	if err != nil {
		return nil, err
	}
	parts := Prefix(prefix).Within(grants)
	if len(parts) == 0 {
		return nil, ErrDenied
	}
	return parts, nil
}

// ScanParts scans the keys of the parts that are at or after q.From, all at one revision, and
// returns that revision. It ignores q.To.
func ScanParts(
	ctx context.Context, source Source, parts []Interval, q Query, visit func(*mvccpb.KeyValue) bool,
) (revision int64, err error) {
	more := true
	for _, part := range (Interval{From: q.From}).Within(parts) {
		q.Interval = part
		q.Revision, err = source.Scan(ctx, q, func(kv *mvccpb.KeyValue) bool {
			more = visit(kv)
			return more
		})
		if err != nil || !more {
			break
		}
	}
	return q.Revision, err
}
