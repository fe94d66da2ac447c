package backup

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

// PointInTime selects the state to restore. Zero fields are unset, and the zero value selects the
// newest state.
type PointInTime struct {
	Revision   int64     // the state just after the entry that created this revision
	Time       time.Time // the state at this time
	Generation string    // if unset, the newest generation that covers the point
	Index      uint64    // the state just after this entry; requires Generation
}

// ParsePointInTime parses an RFC 3339 time or GENERATION/INDEX.
func ParsePointInTime(text string) (PointInTime, error) {
	if generation, index, ok := strings.Cut(text, "/"); ok {
		n, err := strconv.ParseUint(index, 10, 64)
		if _, _, known := ParseGeneration(generation + "/"); err == nil && known && n > 0 {
			return PointInTime{Generation: generation, Index: n}, nil
		}
	}
	at, err := time.Parse(time.RFC3339Nano, text)
	if err != nil || at.IsZero() {
		return PointInTime{}, fmt.Errorf("%q is not a valid time; "+
			"use a form such as 2026-12-18T14:03:00Z or 2026-12-18T15:03:00+01:00", text)
	}
	return PointInTime{Time: at}, nil
}

// String returns a form that ParsePointInTime accepts if there is one, and a description otherwise.
func (p PointInTime) String() string {
	switch {
	case p.Index != 0:
		return p.Generation + "/" + strconv.FormatUint(p.Index, 10)
	case p.Revision != 0:
		return fmt.Sprintf("revision %d", p.Revision)
	case !p.Time.IsZero():
		return p.Time.Format(time.RFC3339Nano)
	}
	return "the newest point in time"
}
