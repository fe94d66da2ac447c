package restore

import (
	"bufio"
	"cmp"
	"crypto/sha256"
	"encoding/gob"
	"io"
	"math"
	"os"
	"slices"

	"kvd/internal/backup/keyhistory"
)

// versionList collects the lines of a key's history in a file, so that a key with millions of
// versions takes no memory. At the end, it tells which of them lead to the last state.
//
// A generation may begin with the state at any earlier point in time, and nothing in the backup
// names that point. The evidence is the key's history in the generation's first snapshot. If that
// has a change that is already listed, the generation continues from there, and the changes that
// were listed after it are discarded. Otherwise nothing confirms the earlier changes.
type versionList struct {
	file     *os.File
	buffer   *bufio.Writer
	encoder  *gob.Encoder
	err      error // the first error from writing
	noValues bool

	count  int              // lines in the file
	gap    *keyhistory.Line // not yet in the file, so that it can absorb the next gap
	exists bool             // the key exists after the last line
	forks  []fork
}

// fork is the start of a generation. Its fields count lines.
type fork struct {
	at     int // those of earlier generations
	shared int // those up to the newest change that the generation has kept; 0 if none is known
}

// identity is equal for the same change in a log and in a snapshot. A revision alone may have been reused.
type identity struct {
	Revision, Created, Version int64
	Value                      [sha256.Size]byte
}

func identityOf(l keyhistory.Line) identity {
	return identity{l.Revision, l.Created, l.Version, sha256.Sum256(l.Value)}
}

// listedLine is a line in the file.
type listedLine struct {
	Line     keyhistory.Line
	Identity identity
}

func newVersionList(file *os.File, noValues bool) *versionList {
	buffer := bufio.NewWriter(file)
	return &versionList{file: file, buffer: buffer, encoder: gob.NewEncoder(buffer), noValues: noValues}
}

// add appends a change.
func (v *versionList) add(line keyhistory.Line) {
	v.writeGap()
	v.write(line)
	v.exists = line.Change != keyhistory.Deleted
}

// addGap appends a gap, or extends the previous gap if no change lies between them.
func (v *versionList) addGap(gap keyhistory.Line) {
	v.exists = v.exists && !gap.Absent
	if v.gap != nil {
		gap.Since = earlierOf(v.gap.Since, gap.Since)
		gap.Absent = gap.Absent || v.gap.Absent
		gap.Reason = cmp.Or(gap.Reason, v.gap.Reason)
	}
	v.gap = &gap
}

func (v *versionList) writeGap() {
	if v.gap != nil {
		v.write(*v.gap)
		v.gap = nil
	}
}

func (v *versionList) write(line keyhistory.Line) {
	listed := listedLine{line, identityOf(line)}
	if v.noValues {
		listed.Line.Value = nil
	}
	v.err = cmp.Or(v.err, v.encoder.Encode(&listed))
	v.count++
}

// beginGeneration takes the key's history in the first snapshot of a generation, and returns the
// part of it that is not listed yet.
func (v *versionList) beginGeneration(kept []keyhistory.Line) ([]keyhistory.Line, error) {
	positions := map[identity]int{}
	for i, line := range kept {
		positions[identityOf(line)] = i + 1
	}
	f, known := fork{at: v.count}, 0
	err := v.scan(func(i int, listed *listedLine) error {
		if position, ok := positions[listed.Identity]; ok && position >= known {
			f.shared, known = i+1, position
		}
		return nil
	})
	v.forks = append(v.forks, f)
	if len(kept) > 0 {
		v.exists = kept[len(kept)-1].Change != keyhistory.Deleted
	}
	return kept[known:], err
}

// scan reads the lines in the file.
func (v *versionList) scan(visit func(i int, listed *listedLine) error) error {
	if err := cmp.Or(v.err, v.buffer.Flush()); err != nil {
		return err
	}
	decoder := gob.NewDecoder(io.NewSectionReader(v.file, 0, math.MaxInt64))
	for i := range v.count {
		var listed listedLine
		if err := decoder.Decode(&listed); err != nil {
			return err
		}
		if err := visit(i, &listed); err != nil {
			return err
		}
	}
	return nil
}

// visit ends the list, and visits its newest limit lines, or all if limit is 0.
func (v *versionList) visit(limit int, visit func(keyhistory.Line) error) error {
	v.writeGap()
	discarded, confirmedFrom := v.ancestry()
	return v.scan(func(i int, listed *listedLine) error {
		switch {
		case limit > 0 && i < v.count-limit:
			return nil
		case listed.Line.Change == keyhistory.Gap:
		case slices.ContainsFunc(discarded, func(f fork) bool { return f.shared <= i && i < f.at }):
			listed.Line.Status = keyhistory.Discarded
		case i < confirmedFrom:
			listed.Line.Status = keyhistory.Unconfirmed
		}
		return visit(listed.Line)
	})
}

// ancestry walks from the last state back through the generations. It returns the forks on that path
// that have a shared change, and the first line from which the path is certain.
func (v *versionList) ancestry() (path []fork, confirmedFrom int) {
	end := math.MaxInt // of the lines that may still be on the path
	for _, f := range slices.Backward(v.forks) {
		switch {
		case f.at >= end: // A later generation went back to before this one.
		case f.shared == 0:
			confirmedFrom = max(confirmedFrom, f.at)
		default:
			path = append(path, f)
			end = f.shared
		}
	}
	return path, confirmedFrom
}
