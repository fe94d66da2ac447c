package daemon

import (
	"bytes"
	"context"
	"errors"
	"io"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/prose"
	"kvd/internal/replica/peer"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// imageRecorder is a peer.Raft that only receives snapshots.
type imageRecorder struct {
	peer.Raft
	saved *bytes.Buffer
}

func (k imageRecorder) Receive(_ context.Context, _ *raftpb.Message, image io.Reader) error {
	_, err := k.saved.ReadFrom(image)
	return err
}

func TestSnapshotThatDoesNotFitIsRejectedBeforeItIsSaved(t *testing.T) {
	f := testkit.Value(store.Open(filepath.Join(t.TempDir(), "db"), store.Options{}))(t)
	var rows store.Batch
	rows.Put(store.Key, []byte("k"), make([]byte, 3*spaceCheckBytes))
	testkit.Must(t, f.Commit(store.ConsistentIndex{Index: 7, Term: 1}, &rows))
	var image bytes.Buffer
	c := testkit.Value(f.Copy())(t)
	size := testkit.Value(c.WriteTo(&image))(t)
	testkit.Must(t, errors.Join(c.Close(), f.Close()))

	synctest.Test(t, func(t *testing.T) {
		var saved bytes.Buffer
		receive := func(free, othersTake int64) error {
			saved.Reset()
			return receiver{imageRecorder{saved: &saved}, func(bytes int64) error {
				if bytes > free-int64(saved.Len()) {
					return errNoSpace
				}
				free -= othersTake
				return nil
			}, func(uint64) error { return nil }}.Receive(t.Context(), nil, bytes.NewReader(image.Bytes()))
		}
		if err := receive(size-1, 0); !errors.Is(err, errNoSpace) || !strings.Contains(err.Error(), prose.Bytes(size)) || saved.Len() > 0 {
			t.Errorf("with a byte too few: %v, and %d bytes are saved", err, saved.Len())
		}
		if err := receive(size, 1); !errors.Is(err, errNoSpace) || int64(saved.Len()) >= size {
			t.Errorf("when the disk fills up meanwhile: %v, and %d bytes are saved", err, saved.Len())
		}
		if err := receive(size, 0); err != nil || !bytes.Equal(saved.Bytes(), image.Bytes()) {
			t.Errorf("with enough space: %v, and %d of %d bytes are saved", err, saved.Len(), size)
		}
	})
}
