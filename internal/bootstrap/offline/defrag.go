package offline

import (
	"context"
	"errors"

	"kvd/internal/bootstrap"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
)

// Defragmented holds the database's size before and after a defragmentation.
type Defragmented struct {
	Before int64 `json:"bytes_before"`
	After  int64 `json:"bytes_after"`
}

// Defrag rewrites the database of a stopped member without its free pages. It writes a new file and
// renames it into place once it is on disk, so a failure leaves the old database intact.
func Defrag(ctx context.Context, at bootstrap.Options, o Options) (d Defragmented, err error) {
	defer func() { err = datadir.Explain(err) }()
	file, release, err := o.openForWriting(ctx, at, store.Options{Trim: true, OnCopyProgress: func(done, total int64) {
		o.progress("rewriting the database", done, total)
	}})
	if err != nil {
		return d, err
	}
	defer func() { err = errors.Join(err, release()) }()
	d.Before = file.Size()
	if err := file.Defragment(ctx); err != nil {
		return d, err
	}
	d.After = file.Size()
	return d, nil
}
