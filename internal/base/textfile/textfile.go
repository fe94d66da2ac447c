// Package textfile decodes configuration files in the encodings that editors use, and diagnoses
// stray characters that come from copying text from a web page.
package textfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

var errOddLength = errors.New("the file is UTF-16 text that ends in the middle of a character")

// Decode returns data as UTF-8 without a byte order mark. It converts UTF-16, as written on
// Windows, if a byte order mark identifies it.
func Decode(data []byte) ([]byte, error) {
	var order binary.ByteOrder
	switch {
	case bytes.HasPrefix(data, []byte{0xff, 0xfe}):
		order = binary.LittleEndian
	case bytes.HasPrefix(data, []byte{0xfe, 0xff}):
		order = binary.BigEndian
	default:
		data = bytes.TrimPrefix(data, []byte("\ufeff"))
		number := 0
		for line := range bytes.Lines(data) {
			number++
			if !utf8.Valid(line) || bytes.IndexByte(line, 0) >= 0 {
				return nil, fmt.Errorf("line %d is not valid UTF-8 text; save the file as UTF-8", number)
			}
		}
		return data, nil
	}
	if len(data)%2 != 0 {
		return nil, errOddLength
	}
	units := make([]uint16, 0, len(data)/2)
	for i := 2; i < len(data); i += 2 {
		units = append(units, order.Uint16(data[i:]))
	}
	return []byte(string(utf16.Decode(units))), nil
}

// CurlyQuotes lists the characters that word processors and web pages substitute for " and '.
const CurlyQuotes = "“”„‟‘’‚‛«»″"

// PasteHint returns a hint if line contains a copy-and-paste artifact that parsers reject, and ""
// otherwise.
func PasteHint(line string) string {
	switch {
	case strings.Contains(line, "```"):
		return "this line is a Markdown code fence that was copied with the text; remove it"
	case strings.Contains(line, "\u00a0"):
		return "the line contains a no-break space, probably copied from a web page; replace it with a regular space"
	case strings.ContainsAny(line, CurlyQuotes):
		return `write straight quotes: "`
	}
	return ""
}

// FirstPasteHint is like PasteHint for parsers that do not report a line. It returns the hint for
// the first affected line that is not a comment, prefixed with a semicolon, or "" if there is none.
func FirstPasteHint(data []byte) string {
	for i, line := range strings.Split(string(data), "\n") {
		if why := PasteHint(line); why != "" && !strings.HasPrefix(strings.TrimSpace(line), "#") {
			return fmt.Sprintf("; line %d: %s", i+1, why)
		}
	}
	return ""
}

// OneLine replaces control characters and invalid UTF-8 with spaces, so that text can be embedded
// in a one-line comment.
func OneLine(text string) string {
	return strings.Map(func(r rune) rune {
		if r < ' ' || r == 0x7f || r == utf8.RuneError {
			return ' '
		}
		return r
	}, text)
}

// DecodeValue is like Decode for a file that holds one value, such as a password. It removes the final
// line breaks, but no other white space.
func DecodeValue(data []byte) (string, error) {
	text, err := Decode(data)
	return strings.TrimRight(string(text), "\r\n"), err
}
