package offline

import (
	"context"
	"errors"

	"kvd/internal/bootstrap"
	"kvd/internal/datadir"
	"kvd/internal/store"
)

// Defragmented is what a defragmentation has gained.
type Defragmented struct {
	Before, After int64 // size in bytes
}

// Defrag rewrites the database of a member that does not run, without its free
// pages. The new file is written beside and takes the name when it is on disk;
// whatever fails before leaves the old one.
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
