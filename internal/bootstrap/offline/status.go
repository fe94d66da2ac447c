package offline

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Status summarizes a snapshot or the database of a stopped member.
type Status struct {
	Hash      uint32 `json:"hash"`     // covers the names, keys and values of all buckets
	Revision  int64  `json:"revision"` // the newest revision
	TotalKey  int    `json:"totalKey"` // number of live keys
	TotalSize int64  `json:"totalSize"`
	Version   string `json:"version"` // storage version; empty before 3.6
	RowBytes  int64  `json:"-"`       // total length of all keys and values
}

// ErrDigest indicates that a snapshot's content does not match the SHA-256 digest at its end.
var ErrDigest = errors.New("the snapshot's content does not match the digest at its end")

// ErrNoDigest indicates that a file does not end in a digest, as is the case for a database copied
// from a data directory.
var ErrNoDigest = errors.New("no digest at the end of the file")

// useSnapshotRemedy rewords *err if it reports that the snapshot at path is corrupt. The remedy in a
// store.CorruptError applies only to a member's own database.
func useSnapshotRemedy(path string, err *error) {
	if damage, ok := errors.AsType[*store.CorruptError](*err); ok && damage.File == path && !damage.Unrecognized {
		*err = fmt.Errorf("%s is corrupt: %s; copy the snapshot again, or use another one", path, damage.Reason)
	}
}

// StatusOf reads the whole file at path, verifies its digest if it has one, and returns a summary.
func StatusOf(path string, o Options) (s Status, err error) {
	defer useSnapshotRemedy(path, &err)
	file, err := o.open(context.Background(), path)
	if err != nil {
		return s, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	if err := VerifyDigest(path, &o); err != nil && !errors.Is(err, ErrNoDigest) {
		return s, err
	}
	defer store.Catch(&err)
	s.TotalSize = file.Size()
	seen := map[string]struct{}{}
	read, last := int64(0), int64(0)
	s.Hash, err = file.HashEach(func(bucket store.Bucket, key, value []byte) error {
		read += int64(len(key) + len(value))
		if read-last >= dropEvery {
			last = read
			o.progress("reading the database", min(read, s.TotalSize), s.TotalSize)
			if err := file.DropCache(); err != nil {
				return err
			}
		}
		switch {
		case bucket == store.Key:
			if err := s.count(seen, key, value); err != nil {
				return fmt.Errorf("%s: %w; run \"kvd check\" to see what else is damaged", path, err)
			}
		case bucket == store.Meta && string(key) == state.StorageVersion:
			if v, err := member.ParseVersion(string(value)); err == nil {
				s.Version = v.String()
			}
		}
		return nil
	})
	s.TotalKey = len(seen)
	s.RowBytes = read
	return s, err
}

// count updates the status with one row of the key bucket.
func (s *Status) count(seen map[string]struct{}, row, value []byte) error {
	rev, deleted, err := mvcc.ParseRowKey(row)
	if err != nil {
		return err
	}
	s.Revision = rev.Main
	kv, err := mvcc.Parse(value)
	switch {
	case err != nil:
		return fmt.Errorf("record %v: %w", rev, err)
	case deleted:
		delete(seen, string(kv.Key))
	default:
		seen[string(kv.Key)] = struct{}{}
	}
	return nil
}

// A database's size is a multiple of sector. A snapshot is longer by the size of its digest.
const sector = 512

// hasDigest reports whether a file of size bytes is a snapshot with a digest.
func hasDigest(size int64) bool { return size%sector == sha256.Size }

// VerifyDigest checks a snapshot against the SHA-256 digest at its end.
func VerifyDigest(path string, o *Options) error {
	if err := checkUncompressed(path); err != nil {
		return err
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	if !hasDigest(info.Size()) {
		return fmt.Errorf("%s: %w", path, ErrNoDigest)
	}
	sum := sha256.New()
	size := info.Size() - sha256.Size
	content := &progressReader{from: io.LimitReader(file, size), total: size, what: "verifying the digest", options: o}
	if _, err := io.Copy(sum, content); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	want := make([]byte, sha256.Size)
	if _, err := io.ReadFull(file, want); err != nil {
		return fmt.Errorf("%s: read the digest: %w", path, err)
	}
	if got := sum.Sum(nil); !bytes.Equal(got, want) {
		return fmt.Errorf("%s: %w (sha256 %x, expected %x): it was damaged or truncated after it was saved; "+
			"use another snapshot", path, ErrDigest, got, want)
	}
	return nil
}

// progressReader reports how much has been read.
type progressReader struct {
	from        io.Reader
	done, total int64
	what        string
	options     *Options
}

func (r *progressReader) Read(p []byte) (int, error) {
	n, err := r.from.Read(p)
	r.done += int64(n)
	r.options.progress(r.what, r.done, r.total)
	return n, err
}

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
