// Package textfile turns the files that users write into text.
package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

func newDecoder() transform.Transformer {
	return transform.Chain(unicode.BOMOverride(transform.Nop), encoding.UTF8Validator)
}

// Decode returns data as UTF-8 without a byte order mark. It converts UTF-16, as written on
// Windows, if a byte order mark identifies it.
func Decode(data []byte) ([]byte, error) {
	text, _, err := transform.Bytes(newDecoder(), data)
	if text, _, hasNUL := bytes.Cut(text, []byte{0}); err != nil || hasNUL { // NUL is a sign of UTF-16 without a mark.
		line := bytes.Count(text, []byte("\n")) + 1
		return nil, fmt.Errorf("line %d is not valid UTF-8 text; save the file as UTF-8, not as UTF-16 or Latin-1", line)
	}
	return text, nil
}

// NewReader is like Decode for a stream. For invalid text, it fails with encoding.ErrInvalidUTF8.
func NewReader(r io.Reader) io.Reader { return transform.NewReader(r, newDecoder()) }

// Transcode is like Decode, but does not validate the text. It is for formats such as PEM, whose data is
// ASCII and whose comments may be in any encoding.
func Transcode(data []byte) []byte {
	text, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), data) // Only the validator can fail.
	return text
}

// ErrPasswordEncoding explains a password that is not text.
var ErrPasswordEncoding = errors.New("the password is in UTF-16 or another encoding; convert it to UTF-8")

// Password returns the password in a line or a variable, without a byte order mark or final line breaks.
// It rejects UTF-16, which neither a shell nor a reader of lines leaves intact.
func Password(text string) (string, error) {
	if strings.ContainsAny(text, "\x00\ufffd") { // U+FFFD also matches invalid UTF-8.
		return "", ErrPasswordEncoding
	}
	return strings.TrimRight(string(Transcode([]byte(text))), "\r\n"), nil
}

// CurlyQuotes lists the characters that word processors and web pages substitute for " and '.
const CurlyQuotes = "“”„‟‘’‚‛«»″"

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
