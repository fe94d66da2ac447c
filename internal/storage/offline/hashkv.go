package offline

import (
	"context"
	"errors"
	"fmt"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// HashKV is the hash of the key history. It is the same on all members for a given revision.
type HashKV struct {
	Hash            uint32 `json:"hash"`
	HashRevision    int64  `json:"hashRevision"`
	CompactRevision int64  `json:"compactRevision"`
}

// HashKVOf hashes the keys in the file at path as of revision rev. Revision 0 means the newest.
func HashKVOf(path string, rev int64, o Options) (h HashKV, err error) {
	file, err := o.open(context.Background(), path)
	if err != nil {
		return h, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return h, err
	}
	defer reader.Close()
	if err := checkKnownFormat(file, reader, path); err != nil {
		return h, fmt.Errorf("%s: %w", path, err)
	}
	keys, err := mvcc.Load(mvcc.Options{}, file.Read, reader, func(mvcc.Key, int64) {})
	if err != nil {
		return h, fmt.Errorf("%s: %w", path, err)
	}
	h.Hash, h.CompactRevision, h.HashRevision, err = keys.View().HashKV(rev)
	if err != nil {
		return h, fmt.Errorf("mvcc: %w", err)
	}
	return h, nil
}
