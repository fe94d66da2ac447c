package api

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"hash"
	"io"
	"time"

	"google.golang.org/grpc/mem"

	"kvd/internal/base/clock"
	"kvd/internal/base/wire"
	"kvd/internal/state/auth"
	"kvd/internal/storage/store"
	"kvd/internal/transport/rpc"
)

// blobBytes is the number of snapshot bytes per message.
const blobBytes = 32 << 10

// snapshot streams a snapshot of the database in messages of blobBytes, followed by its SHA-256
// checksum.
func (m *maintenance) snapshot(c *streamCall) error {
	if _, err := c.receive(); err != nil {
		return err
	}
	if err := c.authorizeRequest(nil); err != nil {
		return err
	}
	began := time.Now()
	image, err := m.member.Copy(c.ctx)
	if err != nil {
		return err
	}
	defer image.Close()
	if err := m.permitCopy(c.ctx, image); err != nil {
		return err
	}
	defer func() { m.metrics.snapshot.Observe(time.Since(began).Seconds()) }()
	file, err := withoutTokenKeys(c.ctx, image)
	if err != nil {
		return err
	}
	s := &blobWriter{
		call:    c,
		left:    file.Size(),
		version: string(image.Value(store.Meta, []byte("storageVersion"))),
		sum:     sha256.New(),
	}
	if _, err := file.WriteTo(s); err != nil {
		return err
	}
	if err := s.flush(); err != nil {
		return err
	}
	if s.left != 0 {
		return fmt.Errorf("snapshot: the data is %d bytes shorter than its announced size", s.left)
	}
	if err := c.send(s.message(mem.SliceBuffer(s.sum.Sum(nil)))); err != nil {
		return err
	}
	m.logger.Info("sent a snapshot to a client", "bytes", file.Size(), "took", time.Since(began))
	return nil
}

// permitCopy returns an error unless the caller is an administrator in a view that includes the
// whole copy. The database can briefly be ahead of the published view.
func (m *maintenance) permitCopy(ctx context.Context, image *store.Copy) error {
	for m.member.View().Applied < image.ConsistentIndex().Index {
		if clock.Sleep(ctx, applyPoll) != nil {
			return context.Cause(ctx)
		}
	}
	return permitAdmin(ctx, m.member.View())
}

// databaseFile is a complete bbolt file whose size is known in advance.
type databaseFile interface {
	io.WriterTo
	Size() int64
}

// withoutTokenKeys removes the token signing keys from a snapshot, so that its recipient cannot
// forge tokens. If no user has ever logged in, it returns the snapshot unchanged, as etcd sends it.
func withoutTokenKeys(ctx context.Context, image *store.Copy) (databaseFile, error) {
	if !auth.HasTokenKeyRow(image.Value) {
		return image, nil
	}
	defer context.AfterFunc(ctx, image.Abort)()
	packed, err := image.Pack(auth.IsTokenKeyRow, io.Discard)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	return packed, nil
}

// blobWriter splits the data written to it into SnapshotResponse messages.
type blobWriter struct {
	call    *streamCall
	blob    *[]byte // buffered data, shorter than blobBytes; nil if there is none
	left    int64   // snapshot bytes that have not been sent yet
	version string
	sum     hash.Hash
}

func (w *blobWriter) Write(p []byte) (n int, err error) {
	for len(p) > 0 {
		if w.blob == nil {
			w.blob = buffers.Get(blobBytes)
		}
		part := min(len(p), blobBytes-len(*w.blob))
		*w.blob = append(*w.blob, p[:part]...)
		n += part
		p = p[part:]
		if len(*w.blob) == blobBytes {
			if err := w.flush(); err != nil {
				return n, err
			}
		}
	}
	return n, nil
}

func (w *blobWriter) flush() error {
	if w.blob == nil {
		return nil
	}
	blob := w.blob
	w.blob = nil
	w.sum.Write(*blob)
	w.left -= int64(len(*blob))
	return w.call.send(w.message(mem.NewBuffer(blob, buffers)))
}

// message returns a SnapshotResponse that owns this blob.
func (w *blobWriter) message(blob mem.Buffer) *rpc.Message {
	before := wire.AppendLength(wire.AppendInt(nil, 2, uint64(w.left)), 3, blob.Len())
	out := mem.BufferSlice{mem.SliceBuffer(before), blob}
	if w.version != "" {
		after := wire.AppendNonEmpty(nil, 4, w.version)
		out = append(out, mem.SliceBuffer(after))
	}
	return &rpc.Message{Data: out}
}
