package config

import (
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/base/bytesize"
	"kvd/internal/base/textfile"
)

// value parses and formats one field of a Config. It accepts a superset of the syntax of etcd's
// flags.
type value interface {
	set(text string) error
	text() string // formats the value so that set can parse it
	want() string // describes the accepted syntax to users
	// toml converts a decoded TOML value to the text that set accepts. It returns false if the type
	// is wrong.
	toml(v any) (string, bool)
}

// These errors have the same text as those of etcd's flags.
var (
	errParse = errors.New("parse error")
	errRange = errors.New("value out of range")
)

// numberError converts a strconv error to the one that Go's flag package reports.
func numberError(err error) error {
	if errors.Is(err, strconv.ErrRange) {
		return errRange
	}
	return errParse
}

// tomlString accepts only strings.
func tomlString(v any) (string, bool) {
	s, ok := v.(string)
	return s, ok
}

// tomlNumber accepts only integers.
func tomlNumber(v any) (string, bool) {
	n, ok := v.(int64)
	return strconv.FormatInt(n, 10), ok
}

type boolean struct{ to *bool }

func (b boolean) set(s string) (err error) {
	v, err := strconv.ParseBool(s)
	if err != nil {
		return errParse
	}
	*b.to = v
	return nil
}
func (b boolean) text() string { return strconv.FormatBool(*b.to) }
func (boolean) want() string   { return "true or false" }
func (boolean) toml(v any) (string, bool) {
	is, ok := v.(bool)
	return strconv.FormatBool(is), ok
}

// number is an integer that fits in T. Go's base prefixes, such as 0x, are accepted.
type number[T int | uint | uint32 | uint64] struct{ to *T }

func (n number[T]) set(s string) error {
	var zero T
	if zero-1 < 0 {
		v, err := strconv.ParseInt(s, 0, reflect.TypeFor[T]().Bits())
		if err != nil {
			return numberError(err)
		}
		*n.to = T(v)
		return nil
	}
	v, err := strconv.ParseUint(s, 0, reflect.TypeFor[T]().Bits())
	if err != nil {
		return numberError(err)
	}
	*n.to = T(v)
	return nil
}
func (n number[T]) text() string            { return fmt.Sprint(*n.to) }
func (number[T]) want() string              { return "integer" }
func (number[T]) toml(v any) (string, bool) { return tomlNumber(v) }

// size is a number of bytes, with or without a unit.
type size struct {
	to     *int64
	signed bool
}

func (z size) set(s string) error {
	n, err := strconv.ParseInt(s, 0, 64) // etcd's flags accept Go's base prefixes.
	if errors.Is(err, strconv.ErrSyntax) {
		n, err = bytesize.Parse(s)
	}
	if err != nil {
		return numberError(err)
	}
	if n < 0 && !z.signed {
		return errParse
	}
	*z.to = n
	return nil
}
func (z size) text() string { return strconv.FormatInt(*z.to, 10) }
func (size) want() string   { return `bytes, or a size such as "2GiB"` }
func (size) toml(v any) (string, bool) {
	if s, ok := v.(string); ok {
		return s, true
	}
	return tomlNumber(v)
}

type duration struct{ to *time.Duration }

func (d duration) set(s string) error {
	v, err := time.ParseDuration(s)
	if err != nil {
		return errParse
	}
	*d.to = v
	return nil
}
func (d duration) text() string { return durationText(*d.to) }
func (duration) want() string   { return `duration such as "100ms"` }
func (duration) toml(v any) (string, bool) {
	if n, ok := v.(int64); ok && n == 0 { // only zero needs no unit
		return "0", true
	}
	return tomlString(v)
}

// durationText formats a duration without trailing zero units: "1h" instead of "1h0m0s".
func durationText(d time.Duration) string {
	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}

// wholeUnits is a duration that etcd writes as a bare number of milliseconds or seconds.
type wholeUnits struct {
	to   *time.Duration
	unit time.Duration
}

func (w wholeUnits) set(s string) error {
	if n, err := strconv.ParseUint(s, 0, 64); err == nil {
		if n > math.MaxInt64/uint64(w.unit) {
			return errRange
		}
		*w.to = time.Duration(n) * w.unit
		return nil
	}
	d, err := time.ParseDuration(s)
	switch whole := d >= 0 && d%w.unit == 0; {
	case !whole && w.unit == time.Millisecond:
		return fmt.Errorf("want whole milliseconds: %w", errParse)
	case !whole || err != nil:
		return errParse
	}
	*w.to = d
	return nil
}
func (w wholeUnits) text() string { return strconv.FormatInt(int64(*w.to/w.unit), 10) }
func (w wholeUnits) want() string {
	if w.unit == time.Second {
		return `seconds, or duration such as "5m"`
	}
	return `milliseconds, or duration such as "100ms"`
}
func (wholeUnits) toml(v any) (string, bool) { return size{}.toml(v) }

type text struct{ to *string }

func (t text) set(s string) error      { *t.to = s; return nil }
func (t text) text() string            { return *t.to }
func (text) want() string              { return "string" }
func (text) toml(v any) (string, bool) { return tomlString(v) }

// choice is one of a fixed set of words.
type choice struct {
	to    *string
	words []string
	other string // etcd's error format for an invalid word, with %q; may be empty
}

func (c choice) set(s string) error {
	if slices.Contains(c.words, s) {
		*c.to = s
		return nil
	}
	err := errors.New("invalid value")
	if c.other != "" {
		err = fmt.Errorf("invalid value: "+c.other, s)
	}
	return fmt.Errorf("%w; want %s", err, c.want())
}
func (c choice) text() string            { return *c.to }
func (c choice) want() string            { return strings.Join(c.words, " or ") }
func (choice) toml(v any) (string, bool) { return tomlString(v) }

var errCurly = errors.New(`the curly quotes “ and ” would be part of the value; write straight quotes or none`)

// checkCurlyQuotes rejects a value enclosed in curly quotes, which no parser treats as quotation
// marks.
func (o *option) checkCurlyQuotes(text string) error {
	text = strings.TrimSpace(text)
	if o.is(secret) || !strings.ContainsAny(text, textfile.CurlyQuotes) || strings.Trim(text, textfile.CurlyQuotes) == text {
		return nil
	}
	return errCurly
}

// quotingHint returns a hint if a value is surrounded by quotes or spaces that are probably
// unintended, and "" otherwise. Docker's --env-file and lists in Compose files preserve quotes,
// which would put the data in a different directory.
func quotingHint(v value, written string) string {
	switch n := len(written); {
	case n > 1 && (written[0] == '"' || written[0] == '\'') && written[0] == written[n-1]:
		return "the quotes are part of the value; " +
			"remove them (docker --env-file and lists in Compose files do not strip quotes)"
	case written != strings.TrimSpace(written):
		if _, literal := v.(text); literal {
			return "the surrounding spaces are part of the value; remove them"
		}
	}
	return ""
}
