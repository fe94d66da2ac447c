package backup

import (
	"context"
	"errors"

	"kvd/internal/backup/target"
)

// Authentic returns an object's header and reports whether the header proves that this cluster
// wrote the object under its current name. Anyone with write access can forge a name, but not the
// header of an encrypted object.
//
// An object that is missing, archived or encrypted with an unknown key is not authentic. An error
// means that the target failed.
func (a *Archive) Authentic(ctx context.Context, obj Object) (h Header, ok bool, err error) {
	if obj.Size < MinObjectBytes {
		return h, false, nil
	}
	if h, err = a.ReadHeader(ctx, obj); unreadable(err) || errors.Is(err, target.ErrNotFound) {
		return h, false, nil
	}
	return h, err == nil, err
}

// NewestAuthentic returns the last authentic object in the list, and its header. It examines at
// most the last maxHeaderReads objects, and returns false if none of them is authentic.
func (a *Archive) NewestAuthentic(ctx context.Context, objects []Object) (obj Object, h Header, ok bool, err error) {
	for i := len(objects) - 1; i >= max(len(objects)-maxHeaderReads, 0); i-- {
		if h, ok, err = a.Authentic(ctx, objects[i]); ok || err != nil {
			return objects[i], h, ok, err
		}
	}
	return obj, h, false, nil
}

const (
	// MinObjectBytes is a lower bound on an object's size: two digests and the object's name.
	MinObjectBytes = 64 + 32 + 80
	// maxHeaderReads limits NewestAuthentic, because a generation whose key is lost has thousands
	// of unreadable objects.
	maxHeaderReads = 64
)
