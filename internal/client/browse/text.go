package browse

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Escape returns the form of a key that is displayed, and that the web UI sends. It escapes what
// EscapeLines does, and also newlines, tabs and the spaces that look like an ASCII space. A backslash
// is doubled. Such bytes therefore cannot make two keys look alike, and every key can be typed.
func Escape(raw string) string {
	const ideographicSpace = '\u3000'
	return escapeIf(strings.ReplaceAll(raw, `\`, `\\`), func(r rune) bool {
		return isInvisible(r) || unicode.Is(unicode.Zs, r) && r != ' ' && r != ideographicSpace
	})
}

// EscapeLines escapes a value or a message for display. Bytes that are invalid UTF-8, are invisible or
// would reorder the surrounding text are written like \xff. Ordinary text in any script is kept, and so
// are newlines, tabs and backslashes.
func EscapeLines(raw string) string {
	return escapeIf(raw, func(r rune) bool { return isInvisible(r) && r != '\n' && r != '\t' })
}

// EscapeValue is like EscapeLines, but also doubles each backslash, so that Unescape reverses it.
func EscapeValue(raw string) string { return EscapeLines(strings.ReplaceAll(raw, `\`, `\\`)) }

// isInvisible reports whether a character has no standard appearance. A character that is newer than
// Go's Unicode tables, such as a recent emoji, counts as visible.
func isInvisible(r rune) bool {
	if r < utf8.RuneSelf {
		return unicode.IsControl(r)
	}
	return unicode.In(r, unicode.Cc, unicode.Cf, unicode.Co, unicode.Zl, unicode.Zp,
		unicode.Other_Default_Ignorable_Code_Point, unicode.Noncharacter_Code_Point)
}

// isJoiner reports whether r is a zero-width joiner or non-joiner where ordinary text has one: after a
// visible non-ASCII character, as within an emoji or a Persian or Hindi word.
func isJoiner(previous, r rune) bool {
	return (r == '\u200c' || r == '\u200d') && previous >= utf8.RuneSelf && previous != utf8.RuneError && !isInvisible(previous)
}

// escapeIf escapes invalid UTF-8 and the hidden characters, which must not include printable ASCII.
func escapeIf(raw string, hidden func(rune) bool) string {
	if !strings.ContainsFunc(raw, func(r rune) bool { return r < ' ' || r > '~' }) {
		return raw
	}
	var text strings.Builder
	var previous rune
	for raw != "" {
		r, size := utf8.DecodeRuneInString(raw)
		if r == utf8.RuneError && size == 1 || hidden(r) && !isJoiner(previous, r) {
			for _, b := range []byte(raw[:size]) {
				fmt.Fprintf(&text, `\x%02x`, b)
			}
		} else {
			text.WriteString(raw[:size])
		}
		previous = r
		raw = raw[size:]
	}
	return text.String()
}

// Unescape reverses Escape. A backslash that begins no escape sequence, as a user may type it, is
// kept.
func Unescape(text string) string {
	var raw strings.Builder
	for i := 0; i < len(text); i++ {
		b, rest := text[i], text[i:]
		if strings.HasPrefix(rest, `\\`) {
			i++
		} else if strings.HasPrefix(rest, `\x`) && len(rest) >= 4 {
			if n, err := strconv.ParseUint(rest[2:4], 16, 8); err == nil {
				b, i = byte(n), i+3
			}
		}
		raw.WriteByte(b)
	}
	return raw.String()
}

// Key is a key, or part of a key, that is escaped in JSON.
type Key string

// MarshalText implements encoding.TextMarshaler.
func (k Key) MarshalText() ([]byte, error) { return []byte(Escape(string(k))), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (k *Key) UnmarshalText(text []byte) error {
	*k = Key(Unescape(string(text)))
	return nil
}
