package wal

import (
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/bounded"
	"kvd/internal/base/wire"
	"kvd/internal/storage/vfs"
)

const (
	snapSuffix   = ".snap"
	snapDBSuffix = ".snap.db"
)

// WriteSnap writes a .snap file to dir. The file contains the membership at a Raft snapshot. The
// file is read by etcd up to 3.6 and by some tools. kvd reads it while the cluster version is below
// 3.6. It must exist before MarkSnapshot is called for the same index.
func WriteSnap(dir string, s *raftpb.Snapshot) error { return writeSnap(vfs.OS{}, dir, s) }

func writeSnap(files vfs.FS, dir string, s *raftpb.Snapshot) error {
	if raft.IsEmptySnap(s) {
		return errors.New("write snapshot file: the snapshot has no index")
	}
	name := snapName(s.GetMetadata().GetTerm(), s.GetMetadata().GetIndex())
	content, err := encodeSnap(s)
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	// If a crash leaves this file behind, the next startup recognizes the prefix and removes it.
	temp := filepath.Join(dir, "tmp-"+name)
	if err := writeSynced(files, temp, content); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	if err := files.Rename(temp, filepath.Join(dir, name)); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return files.SyncDir(dir)
}

func snapName(term, index uint64) string {
	return fmt.Sprintf("%016x-%016x%s", term, index, snapSuffix)
}

// ReadSnap reads the .snap file in dir that belongs to a snapshot record.
func ReadSnap(dir string, record Snapshot) (*raftpb.Snapshot, error) {
	path := filepath.Join(dir, snapName(record.Term, record.Index))
	content, err := bounded.ReadFileUpTo(path, bounded.MessageBytes)
	if err != nil {
		return nil, err
	}
	s := &raftpb.Snapshot{}
	if err := decodeSnap(content, s); err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	return s, nil
}

// CheckSnap returns an error if a .snap file is damaged.
func CheckSnap(path string) error {
	content, err := bounded.ReadFileUpTo(path, bounded.MessageBytes)
	if err != nil {
		return err
	}
	return decodeSnap(content, &raftpb.Snapshot{})
}

// decodeSnap verifies the content of a .snap file and decodes it into s.
func decodeSnap(content []byte, s *raftpb.Snapshot) error {
	if len(content) == 0 {
		return errors.New("the file is empty")
	}
	var crc uint64
	var data []byte
	r := wire.Read(content)
	for r.Next() {
		switch {
		case r.IsVarint(1):
			crc = r.Uint
		case r.IsBytes(2):
			data = r.Bytes
		}
	}
	if r.Err() != nil {
		return errors.New("the file is truncated or is not a snapshot file")
	}
	if sum := crc32.Checksum(data, castagnoli); uint64(sum) != crc {
		return fmt.Errorf("CRC mismatch: stored %08x, computed %08x", crc, sum)
	}
	return proto.Unmarshal(data, s)
}

// encodeSnap returns the content of a .snap file: a message with the CRC and the snapshot.
func encodeSnap(s *raftpb.Snapshot) ([]byte, error) {
	data, err := proto.Marshal(s)
	if err != nil {
		return nil, err
	}
	b := make([]byte, 0, len(data)+16)
	b = wire.AppendVarint(b, 1, uint64(crc32.Checksum(data, castagnoli)))
	return wire.AppendBytes(b, 2, data), nil
}

func writeSynced(files vfs.FS, path string, content []byte) (err error) {
	f, err := files.Open(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o644)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if _, err := f.WriteAt(content, 0); err != nil {
		return err
	}
	return f.Sync()
}

// PurgeSnaps deletes the .snap files in dir, except for the given number of the newest ones. It
// also deletes the .snap.db files up to appliedIndex, the index that the database has reached.
// Newer .snap.db files are kept, because one of them may be about to replace the database.
func PurgeSnaps(dir string, keep int, appliedIndex uint64) error {
	files := vfs.OS{}
	names, err := files.List(dir)
	if err != nil {
		return fmt.Errorf("purge snapshot files: %w", err)
	}
	var obsolete, snaps []string // names sort by age
	for _, name := range names {
		if image, ok := strings.CutSuffix(name, snapDBSuffix); ok {
			if index, err := strconv.ParseUint(image, 16, 64); err == nil && index <= appliedIndex {
				obsolete = append(obsolete, name)
			}
		} else if strings.HasSuffix(name, snapSuffix) {
			snaps = append(snaps, name)
		}
	}
	for _, name := range append(obsolete, snaps[:max(0, len(snaps)-keep)]...) {
		if err := files.Remove(filepath.Join(dir, name)); err != nil {
			return fmt.Errorf("purge snapshot files: %w", err)
		}
	}
	return nil
}
