package browse

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Version describes one version of a key. Numbers that can need all 64 bits are encoded as JSON
// strings.
type Version struct {
	Version  int64  `json:"version"`
	Created  int64  `json:"created,string"`
	Revision int64  `json:"revision,string"`
	Size     int    `json:"size"`            // see SizeOf
	Bytes    int    `json:"bytes"`           // of the value
	Lease    string `json:"lease,omitempty"` // hexadecimal, as in kvctl
}

// SizeOf returns the size of a key as kvctl and the web UI show it: the bytes of its name and its value.
func SizeOf(kv *mvccpb.KeyValue) int { return len(kv.Key) + len(kv.Value) }

// VersionOf describes kv.
func VersionOf(kv *mvccpb.KeyValue) Version {
	v := Version{Version: kv.Version, Created: kv.CreateRevision, Revision: kv.ModRevision, Size: SizeOf(kv), Bytes: len(kv.Value)}
	if kv.Lease != 0 {
		v.Lease = fmt.Sprintf("%016x", kv.Lease)
	}
	return v
}

// Get returns a key at a revision, or at the latest revision if that is 0. It returns ErrNoKey if
// the key does not exist there.
func Get(ctx context.Context, source Source, key string, revision int64) (found *mvccpb.KeyValue, err error) {
	_, err = source.Scan(ctx, Query{Interval: Single(key), Revision: revision}, func(kv *mvccpb.KeyValue) bool {
		found = kv
		return false
	})
	if err == nil && found == nil {
		return nil, ErrNoKey
	}
	return found, err
}

// VersionPage lists versions of a key, newest first.
type VersionPage struct {
	Versions  []Version `json:"versions"`
	Next      int64     `json:"next,string,omitempty"` // the revision to request for older versions
	Compacted bool      `json:"compacted,omitempty"`   // older versions have been compacted
}

// Versions returns up to limit versions of a key. It starts with the version at the given revision
// and goes back toward the key's creation. Each version costs one read, regardless of how much else
// the cluster has written.
func Versions(ctx context.Context, source Source, key string, revision int64, limit int) (page VersionPage, err error) {
	for {
		kv, err := Get(ctx, source, key, revision)
		if errors.Is(err, ErrCompacted) && len(page.Versions) > 0 {
			page.Compacted = true
			return page, nil
		}
		if err != nil {
			return page, err
		}
		if len(page.Versions) == limit {
			page.Next = revision
			return page, nil
		}
		page.Versions = append(page.Versions, VersionOf(kv))
		if kv.ModRevision <= kv.CreateRevision {
			return page, nil
		}
		revision = kv.ModRevision - 1
	}
}
