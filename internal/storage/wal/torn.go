package wal

import (
	"encoding/binary"
	"hash/crc32"
)

// isTornWrite determines why the last segment cannot be read past r.offset. It returns true if a
// crash may have interrupted an unsynced write there, and false if synced records are damaged. A
// nil bad means that a zero length word is followed by other data. DESIGN.md explains the rules.
func (r *reader) isTornWrite(bad *badFrame) (bool, error) {
	rest, err := r.readRest()
	if err != nil {
		return false, err
	}
	entry := bad != nil && bad.kind == KindEntry
	if wasSynced(rest, entry) {
		return false, nil
	}
	if bad == nil {
		// A torn write explains this only if its first sector was lost, so the rest of that sector
		// must be zero.
		return allZero(rest[:min(int64(len(rest)), sectorSize-r.offset%sectorSize)]), nil
	}
	return looksTorn(rest, r.offset), nil
}

// looksTorn reports whether only some sectors of a frame were written. The given bytes begin with
// the frame, and offset is their position in the file.
func looksTorn(rest []byte, offset int64) bool {
	if len(rest) < lengthSize {
		return true // the file ends in the length word
	}
	size, pad, err := unpackLength(binary.LittleEndian.Uint64(rest))
	if err != nil {
		return false // a length word cannot be torn
	}
	past := lengthSize+size+pad > int64(len(rest))
	end := min(lengthSize+size+pad, int64(len(rest)))
	lost := int64(-1) // start of the first missing sector
	for at := int64(lengthSize) + -(offset+lengthSize)&(sectorSize-1); at < end; at += sectorSize {
		if allZero(rest[at:min(at+sectorSize, int64(len(rest)))]) {
			lost = at
			break
		}
	}
	switch {
	case lost >= 0:
		return headerMatchesSize(rest[lengthSize:lost], size)
	case past:
		return headerMatchesSize(rest[lengthSize:], size)
	}
	return false
}

// wasSynced looks for evidence that the damaged data at the start of rest had been synced. The
// evidence is one of two sequences: an entry and then a snapshot record, or an entry, a hard state
// and another entry. No single batch contains either sequence, so a later batch was written, which
// happens only after the earlier batch has been synced. If afterEntry is set, the damaged record
// counts as the first entry. Frames count only if their CRCs chain with an adjacent frame.
func wasSynced(rest []byte, afterEntry bool) bool {
	progress := 0
	if afterEntry {
		progress = 1
	}
	isProof := func(k Kind) bool {
		switch {
		case progress == 0 && k == KindEntry:
			progress = 1
		case progress == 1 && k == KindState:
			progress = 2
		case progress >= 1 && k == KindSnapshot, progress == 2 && k == KindEntry:
			return true
		}
		return false
	}
	for at := alignment; at+lengthSize < len(rest); {
		first, next, ok := frameAt(rest, at)
		if !ok {
			at += alignment
			continue
		}
		chained := false
		for crc := first.crc; ; {
			rec, end, ok := frameAt(rest, next)
			if !ok || crc32.Update(crc, castagnoli, rec.data) != rec.crc {
				break
			}
			if !chained && isProof(first.kind) || isProof(rec.kind) {
				return true
			}
			chained = true
			crc = rec.crc
			next = end
		}
		at += alignment
		if chained {
			at = next
		}
	}
	return false
}

// frameAt decodes the frame at position at, if there is one. It does not check the CRC.
func frameAt(b []byte, at int) (rec record, next int, ok bool) {
	if at+lengthSize > len(b) {
		return record{}, 0, false
	}
	word := binary.LittleEndian.Uint64(b[at:])
	if word == 0 {
		return record{}, 0, false
	}
	size, pad, err := unpackLength(word)
	left := int64(len(b) - at - lengthSize)
	if err != nil || size+pad > left || (size+pad)%alignment != 0 {
		return record{}, 0, false
	}
	body := b[at+lengthSize:][:size]
	if !headerMatchesSize(body, size) {
		return record{}, 0, false
	}
	rec, err = parseRecord(body)
	return rec, at + lengthSize + int(size+pad), err == nil && rec.kind >= KindMetadata && rec.kind <= KindSnapshot
}
