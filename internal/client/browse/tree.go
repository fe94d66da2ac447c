package browse

import (
	"cmp"
	"context"
	"strings"
)

// Limits on one page of the key tree.
const (
	pageEntries    = 100
	pageBytes      = 1 << 20   // total size of the names; a page always has at least one entry
	pageCounted    = 1_000_000 // keys counted per page
	minFolderCount = 1000      // keys counted per folder after pageCounted is exhausted
)

// ListRequest requests one page of the keys with a prefix.
type ListRequest struct {
	Prefix    Key
	Separator Key // empty for a flat list
	From      Key // Next from the previous page
	Filter    Key // List returns only the entries whose names contain it, ignoring case
}

// Listing is one page of the key tree. With a filter, it can have a Next but no entries, because the
// work for a page is limited.
type Listing struct {
	Path    []Entry `json:"path"` // the folders that lead to the prefix
	Entries []Entry `json:"entries"`
	Next    Key     `json:"next,omitempty"`    // start of the next page; empty on the last page
	Limited bool    `json:"limited,omitempty"` // the user's roles cover only part of the prefix
}

// Entry is a key or a folder. A folder stands for all keys that share a prefix up to the next
// separator.
type Entry struct {
	Key    Key  `json:"key"`
	Name   Key  `json:"name"` // the key relative to its parent folder, or the whole key if it equals that folder
	Folder bool `json:"folder,omitempty"`
	Keys   int  `json:"keys"`
	Bytes  int  `json:"bytes"`
	More   bool `json:"more,omitempty"` // the folder has more keys than were counted
}

// List returns one page of the keys and folders that are directly below a prefix. It returns
// ErrDenied if the user may read no part of the prefix.
func List(ctx context.Context, source Source, q ListRequest) (Listing, error) {
	parts, err := Readable(ctx, source, string(q.Prefix))
	if err != nil {
		return Listing{}, err
	}
	l := newListing(q, pageCounted)
	l.Limited = !Covers(parts, Prefix(string(q.Prefix)))
	err = l.fill(parts, func(part Interval, visit func(string, int) bool) error { return source.Sizes(ctx, part, visit) })
	return l.Listing, err
}

// listing builds one page from keys that are added in ascending order.
type listing struct {
	Listing
	prefix, separator string
	filter            string // in lower case
	above             int    // number of leading bytes of the prefix that Path already contains
	from              string // skip keys before this one
	done              bool
	toCount, bytes    int
}

func newListing(q ListRequest, toCount int) *listing {
	l := &listing{prefix: string(q.Prefix), separator: string(q.Separator), from: string(q.From), toCount: toCount}
	l.filter = strings.ToLower(string(q.Filter))
	l.Path = []Entry{}
	l.Entries = []Entry{}
	for l.separator != "" && len(l.Path) < pageEntries {
		folder, ok := l.folderOf(l.prefix, l.above)
		if !ok {
			break
		}
		l.Path = append(l.Path, Entry{Key: Key(folder), Name: Key(folder[l.above:]), Folder: true})
		l.above = len(folder)
		if l.above*len(l.Path) > pageBytes {
			break
		}
	}
	return l
}

// folderOf returns key up to and including the first separator at or after the given offset.
func (l *listing) folderOf(key string, from int) (folder string, ok bool) {
	if from == 0 && strings.HasPrefix(key, l.separator) { // otherwise most trees would start with the single folder "/"
		from = len(l.separator)
	}
	at := strings.Index(key[from:], l.separator)
	if at < 0 || l.separator == "" {
		return key, false
	}
	return key[:from+at+len(l.separator)], true
}

// fill reads the parts until the page is full. walk must call visit for each key in a part until
// visit returns false.
func (l *listing) fill(parts []Interval, walk func(part Interval, visit func(key string, bytes int) bool) error) error {
	for len(parts) > 0 && !l.done {
		part, from := parts[0], l.from
		part.From = max(part.From, from)
		if !part.Empty() {
			if err := walk(part, l.add); err != nil {
				return err
			}
		}
		// If l.from has changed, l.count skipped the rest of a folder, so walk this range again from there.
		if l.from == from {
			parts = parts[1:]
		}
	}
	return nil
}

// add adds the next key and reports whether the walk should continue.
func (l *listing) add(key string, bytes int) bool {
	l.toCount--
	if n := len(l.Entries); n > 0 && l.Entries[n-1].Folder && strings.HasPrefix(key, string(l.Entries[n-1].Key)) {
		return l.count(&l.Entries[n-1], bytes)
	}
	name, folder := l.folderOf(key, len(l.prefix))
	shown := cmp.Or(name[l.above:], name)
	matches := l.filter == "" || strings.Contains(strings.ToLower(shown), l.filter)
	if !matches && l.toCount >= 0 {
		return true
	}
	if !matches || len(l.Entries) == pageEntries || l.bytes > pageBytes {
		l.Next = Key(key)
		l.done = true
		return false
	}
	l.Entries = append(l.Entries, Entry{Key: Key(name), Name: Key(shown), Folder: folder, Keys: 1, Bytes: bytes})
	l.bytes += len(name)
	return true
}

func (l *listing) count(folder *Entry, bytes int) bool {
	if l.toCount < 0 && folder.Keys >= minFolderCount {
		folder.More = true
		l.from = Prefix(string(folder.Key)).To
		l.done = l.from == ""
		return false
	}
	folder.Keys++
	folder.Bytes += bytes
	return true
}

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
