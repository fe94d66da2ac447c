package browse

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Escape returns the form of a key that is displayed, and that the web UI sends. Bytes that are
// invalid UTF-8, are invisible or would reorder the surrounding text are written like \xff, and a
// backslash is doubled. Such bytes therefore cannot make two keys look alike, and every key can be
// typed.
func Escape(raw string) string {
	return escapeIf(strings.ReplaceAll(raw, `\`, `\\`), func(r rune) bool { return !unicode.IsPrint(r) })
}

// EscapeLines escapes text that is only displayed, such as values. It keeps newlines, tabs and
// backslashes.
func EscapeLines(raw string) string {
	return escapeIf(raw, func(r rune) bool { return !unicode.IsGraphic(r) && r != '\n' && r != '\t' })
}

func escapeIf(raw string, hidden func(rune) bool) string {
	var text strings.Builder
	for raw != "" {
		r, size := utf8.DecodeRuneInString(raw)
		if r == utf8.RuneError && size == 1 || hidden(r) {
			for _, b := range []byte(raw[:size]) {
				fmt.Fprintf(&text, `\x%02x`, b)
			}
		} else {
			text.WriteString(raw[:size])
		}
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
