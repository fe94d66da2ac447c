package keys

import (
	"bufio"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"strings"

	"kvd/internal/client/browse"
)

const (
	runBytes      = 8 << 20 // the memory for sorting
	entryOverhead = 64      // the memory of an entry without its key and value
	noLease       = -1      // the TTL of a key that does not expire
)

// entry is one key of a file.
type entry struct {
	key, value string
	ttl        int64 // in seconds; 0 if the lease had expired, or noLease
	lease      int64 // equal for keys that share a lease; 0 if the key gets its own lease
	at         position
	lacksTTL   bool // the key had a lease, but the file has no TTL; only fill sees this field
}

func (e entry) size() int { return len(e.key) + len(e.value) }

// position locates an entry in its file.
type position struct {
	Line  int64
	Entry int64 // the number of the entry in an array, which may be all on one line; otherwise 0
}

func (p position) String() string {
	if p.Entry > 0 {
		return fmt.Sprintf("line %d, entry %d", p.Line, p.Entry)
	}
	return fmt.Sprintf("line %d", p.Line)
}

// File holds the validated entries of an export, and can deliver them in key order any number of
// times, even if they came from a pipe.
//
// The entries are kept in a temporary file, as sorted runs that are merged when they are read. Sorted
// input makes a single run. The file has no name, so no secret remains on disk however the process
// ends.
type File struct {
	Origin
	Keys int64 // without duplicates

	keyWithoutTTL string // the first selected key that had a lease whose TTL the file lacks

	spool   *os.File
	runEnds []int64         // offsets in spool
	lastKey string          // of the last run
	span    browse.Interval // from the first key to the last
}

// Rename selects the keys with the prefix From, and replaces that prefix with To.
type Rename struct{ From, To string }

// Load reads and validates a whole file. The caller must close the result.
func Load(from io.Reader, rename Rename) (*File, error) {
	spool, err := os.CreateTemp("", "kvctl-")
	if err != nil {
		return nil, spoolError(err)
	}
	f := &File{spool: spool}
	err = os.Remove(spool.Name())
	if err == nil {
		err = f.fill(from, rename)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// CheckContent returns an error if the file has no keys, unless it is the export of an empty prefix.
// Any other such file is probably the wrong one. name is for the message.
func (f *File) CheckContent(name string) error {
	if f.Keys > 0 || f.IsListing {
		return nil
	}
	return formatError(fmt.Errorf("%s has no keys, and is not the export of an empty prefix", name))
}

// CheckLeases returns an error if an import would make a key with a lease permanent. A lock or a
// registration would then never be released.
func (f *File) CheckLeases(name string) error {
	if f.keyWithoutTTL == "" {
		return nil
	}
	return fmt.Errorf(`%s has no TTL for the lease of the key %q, which would never expire; use "kvctl export", `+
		`omit such keys with jq '.kvs |= map(select(.lease | not))', or make them permanent with jq 'del(.kvs[].lease)'`,
		name, f.keyWithoutTTL)
}

func spoolError(err error) error {
	return fmt.Errorf("use a temporary file (TMPDIR selects its directory): %w", err)
}

// Close deletes the temporary file.
func (f *File) Close() { _ = f.spool.Close() }

func (f *File) fill(from io.Reader, rename Rename) (err error) {
	var run []entry
	size, others := 0, 0
	f.Origin, err = parse(from, func(e entry) error {
		name, selected := strings.CutPrefix(e.key, rename.From)
		if !selected {
			others++
			return nil
		}
		if e.lacksTTL && f.keyWithoutTTL == "" {
			f.keyWithoutTTL = e.key
		}
		e.key = rename.To + name
		if e.key == "" {
			return fmt.Errorf("the key %q would be empty without its prefix", rename.From)
		}
		run = append(run, e)
		size += e.size() + entryOverhead
		if size < runBytes {
			return nil
		}
		full := run
		run, size = run[:0], 0
		return f.writeRun(full)
	})
	if err != nil {
		return err
	}
	if err := f.writeRun(run); err != nil {
		return err
	}
	var last string
	for e, err := range f.entries() { // This finds duplicates.
		if err != nil {
			return err
		}
		f.span.From = cmp.Or(f.span.From, e.key)
		last = e.key
		f.Keys++
	}
	f.span.To = browse.After(last)
	if f.Keys == 0 && others > 0 {
		return fmt.Errorf("no key has the prefix %q", rename.From)
	}
	return nil
}

// entryHeader is the number of 64-bit fields that precede the key and the value in the spool.
const entryHeader = 6

func (f *File) writeRun(run []entry) error {
	if len(run) == 0 {
		return nil
	}
	slices.SortFunc(run, compareEntries)
	out := bufio.NewWriterSize(f.spool, 64<<10)
	for _, e := range run {
		record := out.AvailableBuffer()
		for _, n := range [entryHeader]int64{int64(len(e.key)), int64(len(e.value)), e.ttl, e.lease, e.at.Line, e.at.Entry} {
			record = binary.LittleEndian.AppendUint64(record, uint64(n))
		}
		if _, err := out.Write(append(append(record, e.key...), e.value...)); err != nil {
			return spoolError(err)
		}
	}
	if err := out.Flush(); err != nil {
		return spoolError(err)
	}
	end, err := f.spool.Seek(0, io.SeekCurrent)
	if err != nil {
		return spoolError(err)
	}
	if len(f.runEnds) > 0 && run[0].key >= f.lastKey { // This continues the previous run.
		f.runEnds = f.runEnds[:len(f.runEnds)-1]
	}
	f.runEnds = append(f.runEnds, end)
	f.lastKey = run[len(run)-1].key
	return nil
}

func compareEntries(a, b entry) int {
	return cmp.Or(strings.Compare(a.key, b.key), cmp.Compare(a.at.Line, b.at.Line), cmp.Compare(a.at.Entry, b.at.Entry))
}

// runReader reads one run of the spool.
type runReader struct {
	from   *bufio.Reader
	buffer []byte
	head   entry
}

// next reads an entry into head. It returns io.EOF at the end of the run.
func (r *runReader) next() error {
	r.buffer = slices.Grow(r.buffer[:0], 8*entryHeader)[:8*entryHeader]
	if _, err := io.ReadFull(r.from, r.buffer); err != nil {
		return err
	}
	var n [entryHeader]int64
	for i := range n {
		n[i] = int64(binary.LittleEndian.Uint64(r.buffer[8*i:]))
	}
	r.buffer = slices.Grow(r.buffer[:0], int(n[0]+n[1]))[:n[0]+n[1]]
	if _, err := io.ReadFull(r.from, r.buffer); err != nil {
		return err
	}
	text := string(r.buffer)
	r.head = entry{key: text[:n[0]], value: text[n[0]:], ttl: n[2], lease: n[3], at: position{n[4], n[5]}}
	return nil
}

// entries iterates in key order. It skips a repetition of an entry, and fails if a key has two
// different values.
func (f *File) entries() iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		var runs []*runReader // in descending order of their heads
		advance := func(r *runReader) bool {
			err := r.next()
			if err == nil {
				at, _ := slices.BinarySearchFunc(runs, r, func(a, b *runReader) int { return compareEntries(b.head, a.head) })
				runs = slices.Insert(runs, at, r)
			} else if !errors.Is(err, io.EOF) {
				yield(entry{}, spoolError(err))
				return false
			}
			return true
		}
		var start int64
		for _, end := range f.runEnds {
			if !advance(&runReader{from: bufio.NewReaderSize(io.NewSectionReader(f.spool, start, end-start), 16<<10)}) {
				return
			}
			start = end
		}
		var previous entry
		for len(runs) > 0 {
			r := runs[len(runs)-1]
			runs = runs[:len(runs)-1]
			e := r.head
			if e.key == previous.key && e.value != previous.value {
				yield(e, fmt.Errorf("%s: the key %q has a different value at %s", e.at, e.key, previous.at))
				return
			}
			if e.key != previous.key && !yield(e, nil) || !advance(r) {
				return
			}
			previous = e
		}
	}
}
