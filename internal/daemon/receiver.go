package daemon

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/clock"
	"kvd/internal/base/prose"
	"kvd/internal/replica/peer"
	"kvd/internal/storage/store"
)

// rejectionDelay slows down the rejection of a snapshot, because the leader sends the next one soon
// afterward.
const rejectionDelay = 2 * time.Second

// receiver wraps the replica for the transport. It rejects a snapshot that does not fit on the disk
// before saving any of it. Otherwise the snapshot would fill the disk, and the next WAL write would
// stop the member.
type receiver struct {
	peer.Raft
	checkSpace func(bytes int64) error
	markCopy   func(index uint64) error // see maintenance.Manager.MarkCopy
}

// Receive implements peer.Raft.
func (r receiver) Receive(ctx context.Context, m *raftpb.Message, image io.Reader) error {
	buffered := bufio.NewReader(image)
	head, err := buffered.Peek(store.ImageHeadBytes)
	if err != nil {
		return fmt.Errorf("read the database header: %w", err)
	}
	size, _ := store.ImageSize(head) // The replica rejects an image that is not a database.
	if err := r.checkSpace(size); err != nil {
		_ = clock.Sleep(ctx, rejectionDelay)
		return fmt.Errorf("receive a database of %s: %w", prose.Bytes(size), err)
	}
	if err := r.markCopy(m.GetSnapshot().GetMetadata().GetIndex()); err != nil {
		return fmt.Errorf("record that this member's data is a copy: %w", err)
	}
	return r.Raft.Receive(ctx, m, &spaceCheckReader{Reader: buffered, checkSpace: r.checkSpace, left: size})
}

// spaceCheckReader reads a snapshot image and fails as soon as the remainder no longer fits on the
// disk, which other writers also use.
type spaceCheckReader struct {
	io.Reader
	checkSpace func(bytes int64) error
	left       int64 // bytes of the image not yet read
	unchecked  int   // bytes read since the last check
}

// spaceCheckBytes is how much of an image is read between checks. It must be much smaller than
// walReserve.
const spaceCheckBytes = 4 << 20

func (r *spaceCheckReader) Read(p []byte) (int, error) {
	if r.unchecked >= spaceCheckBytes {
		if err := r.checkSpace(max(r.left, 0)); err != nil {
			return 0, fmt.Errorf("receive the last %s of a database: %w", prose.Bytes(r.left), err)
		}
		r.unchecked = 0
	}
	n, err := r.Reader.Read(p)
	r.left = r.left - int64(n)
	r.unchecked = r.unchecked + n
	return n, err
}
