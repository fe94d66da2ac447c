package ui

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// escape returns bytes as the text that stands for them on the page and in its requests. What is no
// UTF-8, cannot be seen or would reorder the text around it is written as \xff, and a backslash twice.
// So no two keys look alike for that reason, and every key can be typed.
func escape(raw string) string {
	return escapeIf(strings.ReplaceAll(raw, `\`, `\\`), func(r rune) bool { return !unicode.IsPrint(r) })
}

// escapeLines is for values, which are only read: lines, tabs and backslashes stay as they are.
func escapeLines(raw string) string {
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

// unescape undoes escape. Any other backslash, typed by a user, stands for itself.
func unescape(text string) string {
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

// keyText is a key, or a part of one, which is escaped in JSON.
type keyText string

// MarshalText implements encoding.TextMarshaler.
func (k keyText) MarshalText() ([]byte, error) { return []byte(escape(string(k))), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (k *keyText) UnmarshalText(text []byte) error {
	*k = keyText(unescape(string(text)))
	return nil
}
