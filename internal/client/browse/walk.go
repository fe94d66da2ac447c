package browse

import (
	"cmp"
	"context"
	"strings"
)

// Walk is like List, but streams the entries of all pages and counts every key. It stops at the first
// error from visit. parts are the readable parts of the prefix.
func Walk(ctx context.Context, source Source, parts []Interval, q ListRequest, visit func(Entry) error) error {
	l := newListing(q, 0)
	var open Entry // the current entry; a folder accumulates counts until a key lies outside it
	err := eachSize(ctx, source, parts, func(key string, bytes int) (err error) {
		if !open.Folder || !strings.HasPrefix(key, string(open.Key)) {
			if open.Keys > 0 {
				err = visit(open)
			}
			name, folder := l.folderOf(key, len(l.prefix))
			open = Entry{Key: Key(name), Name: Key(cmp.Or(name[l.above:], name)), Folder: folder}
		}
		open.Keys++
		open.Bytes += bytes
		return err
	})
	if err != nil || open.Keys == 0 {
		return err
	}
	return visit(open)
}

// WalkTree is like Walk, but visits all levels, each folder before its contents. Folders have no
// counts, because their contents have not been read yet when they are visited.
func WalkTree(ctx context.Context, source Source, parts []Interval, q ListRequest, visit func(depth int, e Entry) error) error {
	l := newListing(q, 0)
	var path []string // the folders of the previous key
	return eachSize(ctx, source, parts, func(key string, bytes int) error {
		for len(path) > 0 && !strings.HasPrefix(key, path[len(path)-1]) {
			path = path[:len(path)-1]
		}
		for {
			above, from := l.above, len(l.prefix)
			if len(path) > 0 {
				above = len(path[len(path)-1])
				from = above
			}
			name, folder := l.folderOf(key, from)
			e := Entry{Key: Key(name), Name: Key(cmp.Or(name[above:], name)), Folder: folder}
			if !folder {
				e.Keys = 1
				e.Bytes = bytes
				return visit(len(path), e)
			}
			if err := visit(len(path), e); err != nil {
				return err
			}
			path = append(path, name)
		}
	})
}

func eachSize(ctx context.Context, source Source, parts []Interval, visit func(key string, bytes int) error) error {
	for _, part := range parts {
		var failure error
		err := source.Sizes(ctx, part, func(key string, bytes int) bool {
			failure = visit(key, bytes)
			return failure == nil
		})
		if err != nil || failure != nil {
			return cmp.Or(failure, err)
		}
	}
	return nil
}
