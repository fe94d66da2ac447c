package backup

import (
	"context"
	"errors"

	"kvd/internal/backup/target"
)

// authentic returns the head of a part, and whether it shows that this cluster has written the
// part under that name. Anybody who may add files can make a name; the head of an encrypted part
// takes the key. A part that is gone, archived or of an unknown key shows nothing. An error says
// that the target did not tell.
func (a *archive) authentic(ctx context.Context, p Part) (h header, ok bool, err error) {
	if p.Size < minPartBytes {
		return h, false, nil
	}
	if h, err = a.readHeader(ctx, p); unreadable(err) || errors.Is(err, target.ErrNotFound) {
		return h, false, nil
	}
	return h, err == nil, err
}

// newestAuthentic returns the last of some parts that is authentic, and its head; false if none of the
// last mostHeads is.
func (a *archive) newestAuthentic(ctx context.Context, parts []Part) (p Part, h header, ok bool, err error) {
	for i := len(parts) - 1; i >= max(len(parts)-maxHeaderReads, 0); i-- {
		if h, ok, err = a.authentic(ctx, parts[i]); ok || err != nil {
			return parts[i], h, ok, err
		}
	}
	return p, h, false, nil
}

const (
	// minPartBytes is less than any part has: two digests and its own name.
	minPartBytes = 64 + 32 + 80
	// maxHeaderReads is how many heads are read in search of one that is authentic: a generation whose key
	// is gone has thousands that are not.
	maxHeaderReads = 64
)
