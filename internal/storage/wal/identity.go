package wal

import (
	"errors"
	"fmt"
	"os"

	"kvd/internal/storage/vfs"
)

// IdentityOf reads the identity of the log in dir, even if Open would reject the log. It takes no
// lock and modifies nothing. Every segment begins with the identity, and IdentityOf uses the first
// readable one.
func IdentityOf(dir string) (Identity, error) {
	files := vfs.OS{}
	segments, _, err := listSegments(files, dir)
	if err != nil {
		return Identity{}, err
	}
	errs := []error{fmt.Errorf("%s: no WAL segment contains a readable member ID", dir)}
	for _, s := range segments {
		id, err := identityIn(files, s.path)
		if err == nil {
			return id, nil
		}
		errs = append(errs, err)
	}
	return Identity{}, errors.Join(errs...)
}

func identityIn(files vfs.FS, path string) (id Identity, err error) {
	file, err := files.Open(path, os.O_RDONLY, fileMode)
	if err != nil {
		return Identity{}, fmt.Errorf("open WAL segment: %w", err)
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	in, err := newReader(file, path, nil)
	if err != nil {
		return Identity{}, err
	}
	for {
		rec, err := in.next()
		if err != nil {
			return Identity{}, fmt.Errorf("%s: %w", path, err)
		}
		switch rec.kind {
		case KindMetadata:
			return parseIdentity(rec.data)
		case KindCRC:
		default:
			return Identity{}, corrupt(path, rec.offset, "the segment begins with a record of type %v instead of the member ID", rec.kind)
		}
	}
}
