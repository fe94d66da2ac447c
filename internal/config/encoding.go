package config

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

var errHalves = errors.New("it is text in UTF-16, and ends in the middle of a letter")

// decoded returns a text in UTF-8, without the mark that some editors put in front of it.
// That mark also tells a text in UTF-16, as Windows writes it.
func decoded(data []byte) ([]byte, error) {
	var order binary.ByteOrder
	switch {
	case bytes.HasPrefix(data, []byte{0xff, 0xfe}):
		order = binary.LittleEndian
	case bytes.HasPrefix(data, []byte{0xfe, 0xff}):
		order = binary.BigEndian
	default:
		data = bytes.TrimPrefix(data, []byte("\ufeff"))
		for i, line := range bytes.Split(data, []byte("\n")) {
			if !utf8.Valid(line) || bytes.IndexByte(line, 0) >= 0 {
				return nil, fmt.Errorf("line %d is not text in UTF-8; save the file as that", i+1)
			}
		}
		return data, nil
	}
	if len(data)%2 != 0 {
		return nil, errHalves
	}
	units := make([]uint16, 0, len(data)/2)
	for i := 2; i < len(data); i += 2 {
		units = append(units, order.Uint16(data[i:]))
	}
	return []byte(string(utf16.Decode(units))), nil
}

// curly are the quotes that word processors and web pages make of " and '.
const curly = "“”„‟‘’‚‛«»″"

var errCurly = errors.New(`“ and ” would be a part of it; write straight quotes, or none`)

// typographic refuses a value between quotes that are none to anybody who reads
// files of options.
func typographic(o *option, text string) error {
	text = strings.TrimSpace(text)
	if o.is(secret) || !strings.ContainsAny(text, curly) || strings.Trim(text, curly) == text {
		return nil
	}
	return errCurly
}

// unmeant says what stands around a value and was probably not to be a part of it; "": nothing. Docker's --env-file
// and lists in compose files keep quotes, by which data goes to a directory that nobody looks after.
func unmeant(v value, written string) string {
	switch n := len(written); {
	case n > 1 && (written[0] == '"' || written[0] == '\'') && written[0] == written[n-1]:
		return "the quotes are a part of the value; write it without (docker --env-file, and lists in compose files, do not take them off)"
	case written != strings.TrimSpace(written):
		if _, literal := v.(text); literal {
			return "the blanks around the value are a part of it; write it without"
		}
	}
	return ""
}

// pasted says what a line has that was copied from a page, and that no parser takes.
func pasted(line string) string {
	switch {
	case strings.Contains(line, "```"):
		return "this line belongs to the page that the text was copied from; remove it"
	case strings.Contains(line, "\u00a0"):
		return "there is a no-break space in the line, as web pages have them; write a plain one"
	case strings.ContainsAny(line, curly):
		return `write straight quotes: "`
	}
	return ""
}

// pastedLine is pasted for a parser that does not say which line is wrong: it names the first
// such line that is no comment, behind a semicolon; "": there is none.
func pastedLine(data []byte) string {
	for i, line := range strings.Split(string(data), "\n") {
		if why := pasted(line); why != "" && !strings.HasPrefix(strings.TrimSpace(line), "#") {
			return fmt.Sprintf("; line %d: %s", i+1, why)
		}
	}
	return ""
}

// lineOf returns a line of a text, from 1.
func lineOf(data []byte, n int) string {
	lines := strings.Split(string(data), "\n")
	return lines[min(max(n, 1), len(lines))-1]
}
