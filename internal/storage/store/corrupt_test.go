package store

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// validFile returns the bytes of a file with branches, leaves and small buckets.
func validFile(t *testing.T) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	f := open(t, path)
	fill(t, f, 0, 5000)
	fill(t, f, 5000, 10)
	testkit.Must(t, f.Close())
	data := testkit.Value(os.ReadFile(path))(t)
	return data
}

// pagesOf returns the offsets of the pages in use that have the flags.
func pagesOf(t *testing.T, data []byte, flags uint16) (offsets []int) {
	t.Helper()
	w := testkit.Value(newFileChecker(t.Context(), data))(t)
	w.freelistID = noFreelist // so that free pages do not count as seen
	testkit.Must(t, w.checkAll())
	for id := range w.highWater {
		at := int(id) * w.pageSize
		if w.isSeen(id) && byteOrder.Uint64(data[at:]) == id && byteOrder.Uint16(data[at+8:]) == flags {
			offsets = append(offsets, at)
		}
	}
	return offsets
}

func TestOpenRejectsAndDescribesCorruption(t *testing.T) {
	testkit.Slow(t)
	for name, c := range map[string]struct {
		damage func(t *testing.T, data []byte) []byte
		reason string
	}{
		"no bbolt file": {
			func(*testing.T, []byte) []byte { return []byte(strings.Repeat("not a store ", 2000)) },
			"both meta pages",
		},
		"shorter than a page": {
			func(_ *testing.T, data []byte) []byte { return data[:1000] },
			"truncated: it has 1000 of",
		},
		"both heads zeroed": {
			func(_ *testing.T, data []byte) []byte { clear(data[:8192]); return data },
			"both meta pages",
		},
		"cut short": {
			func(_ *testing.T, data []byte) []byte { return data[:40960] },
			"truncated: it has 40960 of",
		},
		"a zeroed leaf": {
			func(t *testing.T, data []byte) []byte {
				clear(data[pagesOf(t, data, leafPage)[3]:][:4096])
				return data
			},
			"has page number 0 in its header",
		},
		"a leaf of another kind": {
			func(t *testing.T, data []byte) []byte {
				byteOrder.PutUint16(data[pagesOf(t, data, leafPage)[3]+8:], 0x40)
				return data
			},
			"neither branch nor leaf",
		},
		"a row beyond its page": {
			func(t *testing.T, data []byte) []byte {
				byteOrder.PutUint32(data[pagesOf(t, data, leafPage)[3]+headerBytes+4:], 1<<30)
				return data
			},
			"lies outside the page",
		},
		"keys out of order": {
			func(t *testing.T, data []byte) []byte {
				page := data[pagesOf(t, data, leafPage)[3]:]
				row := page[headerBytes+rowBytes:]
				binary.BigEndian.PutUint64(row[byteOrder.Uint32(row[4:]):], 1<<60)
				return data
			},
			"out of order",
		},
		"a key that belongs on another page": {
			func(t *testing.T, data []byte) []byte {
				page := data[pagesOf(t, data, leafPage)[3]:]
				row := page[headerBytes+rowBytes*(int(byteOrder.Uint16(page[10:]))-1):]
				binary.BigEndian.PutUint64(row[byteOrder.Uint32(row[4:]):], 1<<60)
				return data
			},
			"out of order",
		},
		"a branch that points nowhere": {
			func(t *testing.T, data []byte) []byte {
				byteOrder.PutUint64(data[pagesOf(t, data, branchPage)[0]+headerBytes+8:], 1<<40)
				return data
			},
			"reference to page 1099511627776 is out of range",
		},
		"a loop": {
			func(t *testing.T, data []byte) []byte {
				at := pagesOf(t, data, branchPage)[0]
				byteOrder.PutUint64(data[at+headerBytes+8:], uint64(at/4096))
				return data
			},
			"twice",
		},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "db")
			testkit.Must(t, os.WriteFile(path, c.damage(t, validFile(t)), 0o600))
			for range 2 { // The first failure must have released the lock.
				_, err := Open(path, Options{})
				corrupt, ok := errors.AsType[*CorruptError](err)
				if !ok || corrupt.File != path || !strings.Contains(corrupt.Reason, c.reason) {
					t.Fatalf("%v, want %q", err, c.reason)
				}
			}
		})
	}
}

func TestOpenWithOneTornMetaPage(t *testing.T) {
	for head := range 2 {
		data := validFile(t)
		clear(data[head*4096:][:4096])
		path := filepath.Join(t.TempDir(), "db")
		testkit.Must(t, os.WriteFile(path, data, 0o600))
		f := open(t, path)
		r := testkit.Value(f.Read())(t)
		defer r.Close()
		// The other meta page belongs to the last commit or to the one before it.
		if n := count(t, r); n != 5010 && n != 5000 {
			t.Errorf("head %d torn: %d rows", head, n)
		}
	}
}

// TestRandomDamageNeverCrashes flips bytes. A file that opens must be readable to its end.
// Otherwise the error must name the file.
func TestRandomDamageNeverCrashes(t *testing.T) {
	testkit.Slow(t)
	seed := testkit.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	good := validFile(t)
	w := testkit.Value(newFileChecker(t.Context(), good))(t)
	used := int(w.highWater) * w.pageSize
	path := filepath.Join(t.TempDir(), "db")
	refused := 0
	for range 300 {
		data := append([]byte{}, good[:used]...)
		for range 1 + random.IntN(4) {
			// Most bytes are values, so also target the page headers.
			at := random.IntN(used)
			if random.IntN(2) == 0 {
				at = at/4096*4096 + random.IntN(64)
			}
			data[at] ^= byte(1 << random.IntN(8))
		}
		testkit.Must(t, os.WriteFile(path, data, 0o600))
		if err := readAll(path); err != nil {
			if e, ok := errors.AsType[*CorruptError](err); !ok || e.File != path {
				t.Fatalf("%v", err)
			}
			refused++
		}
	}
	if refused == 0 || refused == 300 {
		t.Errorf("%d of 300 were rejected", refused)
	}
}

// TestOpenRejectsRowInPlaceOfBucket flips the bit that marks a bucket.
func TestOpenRejectsRowInPlaceOfBucket(t *testing.T) {
	data := validFile(t)
	w, err := newFileChecker(t.Context(), data)
	testkit.Must(t, err)
	data[int(w.root)*w.pageSize+headerBytes] ^= bucketRow
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, os.WriteFile(path, data, 0o600))
	err = readAll(path)
	if e, ok := errors.AsType[*CorruptError](err); !ok || e.File != path {
		t.Errorf("%v", err)
	}
}

func readAll(path string) (err error) {
	f, err := Open(path, Options{NoSync: true})
	if err != nil {
		return err
	}
	defer f.Close()
	defer Catch(&err)
	if _, err := f.HashEach(nil); err != nil {
		return err
	}
	var b Batch
	b.Put(Key, revision(1<<30), []byte("new"))
	return f.Commit(ConsistentIndex{Index: 1 << 30}, &b)
}

func TestCorruptionOfOpenFileIsCaught(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	f := open(t, path)
	fill(t, f, 0, 5000)
	data := testkit.Value(os.ReadFile(path))(t)
	file := testkit.Value(os.OpenFile(path, os.O_RDWR, 0))(t)
	defer file.Close()
	leaf := pagesOf(t, data, leafPage)[5]
	if _, err := file.WriteAt(make([]byte, 16), int64(leaf)); err != nil {
		t.Fatal(err)
	}
	for name, read := range map[string]func() error{
		"Check": func() error { return f.Check(t.Context()) },
		"Hash":  func() error { _, err := f.Hash(); return err },
		"Scan": func() (err error) {
			defer Catch(&err)
			r, err := f.Read()
			if err != nil {
				return err
			}
			defer r.Close()
			r.Scan(Key, nil, nil, func(_, _ []byte) bool { return true })
			return nil
		},
		"Defragment": func() error { return f.Defragment(t.Context()) },
		"Commit": func() error {
			var b Batch
			for i := range 5000 {
				b.Delete(Key, revision(i))
			}
			return f.Commit(ConsistentIndex{Index: 1}, &b)
		},
	} {
		if e, ok := errors.AsType[*CorruptError](read()); !ok || e.File != path {
			t.Errorf("%s: %v", name, e)
		}
	}
}

func TestCatchPropagatesOtherPanics(t *testing.T) {
	defer func() {
		if p := recover(); fmt.Sprint(p) != "mine" {
			t.Errorf("%v", p)
		}
	}()
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, 10)
	var err error
	defer Catch(&err)
	r, _ := f.Read()
	defer r.Close()
	r.Scan(Key, nil, nil, func(_, _ []byte) bool { panic("mine") })
}

// Check reads every page and every row of the current state, as Open does, while the file is
// in use. If there is damage, the error is a *CorruptError.
func (f *File) Check(ctx context.Context) error {
	m, err := f.newReader()
	if err != nil {
		return err
	}
	w := fileChecker{
		ctx:        ctx,
		pageSize:   m.handle.db.Info().PageSize,
		root:       uint64(m.tx.Cursor().Bucket().RootPage()),
		freelistID: noFreelist,
	}
	w.highWater = uint64(m.tx.Size()) / uint64(w.pageSize)
	err = withMapping(m.handle.file, f.path, func(data []byte) error {
		w.data, w.mapped = data, true
		return w.checkAll()
	})
	return errors.Join(err, m.Close())
}
