package backup

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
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

// ParsePointInTime parses an RFC 3339 time, a local time as kvd prints it, a relative time such as
// "2h ago", or GENERATION/INDEX. After an error, it returns the zero value.
func ParsePointInTime(text string) (PointInTime, error) {
	if generation, index, ok := strings.Cut(text, "/"); ok {
		n, err := strconv.ParseUint(index, 10, 64)
		if _, _, known := ParseGeneration(generation + "/"); err == nil && known && n > 0 {
			return PointInTime{Generation: generation, Index: n}, nil
		}
	}
	if at, err := time.ParseInLocation(time.DateTime, text, time.Local); err == nil && !at.IsZero() {
		if err := checkUnambiguous(at); err != nil {
			return PointInTime{}, err
		}
		return PointInTime{Time: at}, nil
	}
	if age, ok := parseAge(text); ok {
		return PointInTime{Time: time.Now().Add(-age).UTC().Truncate(time.Millisecond)}, nil
	}
	at, err := time.Parse(time.RFC3339Nano, text)
	if err != nil || at.IsZero() {
		return PointInTime{}, fmt.Errorf("%q is not a valid time; "+
			"use a form such as 2026-12-18T14:03:00Z or 2026-12-18T15:03:00+01:00, '2026-12-18 15:03:00' for local time, "+
			"or '2h ago' with the units s, m, h, d and w", text)
	}
	return PointInTime{Time: at}, nil
}

// parseAge parses a relative time such as "2h ago", "1h30m ago" or "3 days ago". A day has 24 hours.
func parseAge(text string) (age time.Duration, ok bool) {
	const maxAge = 100 * 365 * 24 * time.Hour // far from an overflow
	units := map[byte]time.Duration{'s': time.Second, 'm': time.Minute, 'h': time.Hour, 'd': 24 * time.Hour, 'w': 7 * 24 * time.Hour}
	term := regexp.MustCompile(`^(\d+(?:\.\d+)?) *(seconds?|secs?|minutes?|mins?|hours?|days?|weeks?|[smhdw]) *`)
	rest, ok := strings.CutSuffix(strings.TrimSpace(text), " ago")
	for ok && rest != "" {
		match := term.FindStringSubmatch(rest)
		if match == nil {
			return 0, false
		}
		number, err := strconv.ParseFloat(match[1], 64)
		part := number * float64(units[match[2][0]])
		if err != nil || part > float64(maxAge-age) {
			return 0, false
		}
		age += time.Duration(part)
		rest = rest[len(match[0]):]
	}
	return age, ok
}

// checkUnambiguous returns an error if the clock shows a time twice, as at the end of daylight saving time.
func checkUnambiguous(at time.Time) error {
	_, before := at.AddDate(0, 0, -1).Zone()
	_, after := at.AddDate(0, 0, 1).Zone()
	shift := time.Duration(before-after) * time.Second
	for _, other := range []time.Time{at.Add(-shift), at.Add(shift)} {
		if shift != 0 && other.Format(time.DateTime) == at.Format(time.DateTime) {
			return fmt.Errorf("%s occurs twice in this time zone; use %s or %s",
				at.Format(time.DateTime), at.Format(time.RFC3339Nano), other.Format(time.RFC3339Nano))
		}
	}
	return nil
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

// precision is the guaranteed accuracy of a restore by time.
const precision = time.Second

// UnknownTimeError reports that the requested time lies between two timestamps, and that keys
// changed between them at unknown times.
type UnknownTimeError struct {
	Generation    string
	At            time.Time
	Before, After Timestamp
}

func (e *UnknownTimeError) Error() string {
	shown := func(m Timestamp) string {
		return fmt.Sprintf("--at %s (revision %d, as of %s)",
			PointInTime{Generation: e.Generation, Index: m.Index}, m.Revision, m.Time.Format(time.RFC3339Nano))
	}
	return fmt.Sprintf("the backup has every change around %s but not the time of each, "+
		"which can happen after a leader change; that time lies between %s and %s; use one of these, or a --revision in between",
		e.At.Format(time.RFC3339Nano), shown(e.Before), shown(e.After))
}

// timestampAt returns the last timestamp, in log order, that is not after the given time. It also
// returns the header that contains the timestamp. The timestamp's index is 0 if there is no such
// timestamp from the first snapshot onward.
func (h *History) timestampAt(ctx context.Context, g *Generation, at time.Time) (found Timestamp, in Header, err error) {
	first := g.Snapshots[0].Last
	if found, in, err = h.lastObjectUntil(ctx, g, at); err != nil {
		return found, in, err
	}
	// The next segment may have started before the requested time. So may a later segment, if the
	// clock was set back.
	var before time.Time
	for _, obj := range g.Segments {
		if obj.Last > max(found.Index, first) && (before.IsZero() || obj.Time.Before(before)) {
			header, err := h.Archive.ReadHeader(ctx, obj)
			if damage := DamageOf(err); damage != nil {
				if h.SkipDamaged(damage, Object{Generation: g.Name, Last: obj.First - 1}, obj.Last, 0) != nil {
					return found, in, err
				}
				continue // the following segments have the same timestamps
			}
			if err != nil {
				return found, in, err
			}
			for _, m := range header.Timestamps {
				if !m.Time.After(at) && m.Index >= found.Index {
					found, in = m, header
				}
			}
		}
		if obj.Last > max(found.Index, first) {
			before = obj.Time
		}
	}
	if found.Index < first {
		return Timestamp{}, Header{}, nil
	}
	return found, in, nil
}

// lastObjectUntil finds the object that reaches furthest in the log among those that end no later
// than the given time. It returns the object's end and header. It skips objects whose header is
// damaged.
func (h *History) lastObjectUntil(ctx context.Context, g *Generation, at time.Time) (Timestamp, Header, error) {
	for _, obj := range slices.DeleteFunc(g.NewestFirst(), func(obj Object) bool { return obj.Time.After(at) }) {
		if header, err := h.Archive.ReadHeader(ctx, obj); DamageOf(err) == nil {
			return Timestamp{Time: obj.Time, Index: obj.Last, Revision: obj.Revision}, header, err
		}
	}
	return Timestamp{}, Header{}, nil
}

// checkKnown returns an UnknownTimeError unless the keys are known to be unchanged between a
// timestamp and the given later time. term comes from the header that contains the timestamp.
func (h *History) checkKnown(ctx context.Context, g *Generation, at time.Time, before Timestamp, term uint64) error {
	object, ok := g.objectAfter(before.Index)
	if !ok || at.Sub(before.Time) <= precision {
		return nil
	}
	header, err := h.Archive.ReadHeader(ctx, object)
	if DamageOf(err) != nil {
		return nil // timestampAt has found other segments with the same timestamps
	}
	if err != nil {
		return err
	}
	after := Timestamp{Time: object.Time, Index: object.Last, Revision: object.Revision}
	if i := slices.IndexFunc(header.Timestamps, func(m Timestamp) bool { return m.Index > before.Index }); i >= 0 {
		after = header.Timestamps[i]
	}
	unknownFrom := after.Since
	if unknownFrom.IsZero() && header.Previous == "" && header.Term != term { // segments from kvd 1.4.0 lack Since
		unknownFrom = before.Time
	}
	if !unknownFrom.IsZero() && at.Sub(unknownFrom) > precision && after.Revision != before.Revision {
		return &UnknownTimeError{g.Name, at, before, after}
	}
	return nil
}

// EntryAt returns the index of the last entry applied at a given time, or 0 if that time precedes
// the first snapshot.
func (h *History) EntryAt(ctx context.Context, g *Generation, at time.Time) (uint64, error) {
	before, header, err := h.timestampAt(ctx, g, at)
	if _, lacksKey := errors.AsType[*KeyError](err); lacksKey && at.Before(g.Snapshots[0].Time) {
		return 0, nil // An earlier generation may have another key, or none.
	}
	if err != nil || before.Index == 0 {
		return 0, err
	}
	if gap := g.gapAfter(before.Index, at); gap != nil {
		return 0, gap
	}
	return before.Index, h.checkKnown(ctx, g, at, before, header.Term)
}
