package config

import (
	"bytes"
	"strconv"
	"strings"
)

// scanner tokenizes a valid TOML file just enough to locate its keys. On invalid input it
// terminates, but its results are meaningless.
type scanner struct {
	data  []byte
	i     int
	line  int
	start int // offset of the current line
}

// next advances by one byte and counts lines.
func (s *scanner) next() {
	if s.data[s.i] == '\n' {
		s.line++
		s.start = s.i + 1
	}
	s.i++
}

// skip advances past any bytes in set.
func (s *scanner) skip(set string) {
	for s.i < len(s.data) && strings.IndexByte(set, s.data[s.i]) >= 0 {
		s.next()
	}
}

// skipBlank advances past white space and comments.
func (s *scanner) skipBlank() {
	for {
		s.skip(" \t\r\n")
		if s.i >= len(s.data) || s.data[s.i] != '#' {
			return
		}
		s.rest()
	}
}

// rest advances to the end of the line.
func (s *scanner) rest() {
	for s.i < len(s.data) && s.data[s.i] != '\n' {
		s.i++
	}
}

// key reads one part of a key: bare or quoted.
func (s *scanner) key() string {
	begin := s.i
	if s.i < len(s.data) && (s.data[s.i] == '"' || s.data[s.i] == '\'') {
		s.quoted()
		raw := string(s.data[begin:s.i])
		if raw[0] == '"' {
			if name, err := strconv.Unquote(raw); err == nil {
				return name
			}
		}
		return strings.Trim(raw, `"'`)
	}
	for s.i < len(s.data) && strings.IndexByte(" \t\r\n.=]#", s.data[s.i]) < 0 {
		s.i++
	}
	if s.i == begin && s.i < len(s.data) {
		s.next() // always make progress
	}
	return string(s.data[begin:s.i])
}

// quoted advances past any of TOML's four kinds of string.
func (s *scanner) quoted() {
	quote := s.data[s.i]
	end := []byte{quote}
	if triple := bytes.Repeat(end, 3); bytes.HasPrefix(s.data[s.i:], triple) {
		end = triple
	}
	s.i += len(end)
	for s.i < len(s.data) {
		switch {
		case bytes.HasPrefix(s.data[s.i:], end):
			s.i += len(end)
			for len(end) == 3 && s.i < len(s.data) && s.data[s.i] == quote {
				s.i++ // up to two quotes may precede the closing three
			}
			return
		case s.data[s.i] == '\n' && len(end) == 1:
			return
		case s.data[s.i] == '\\' && quote == '"' && s.i+1 < len(s.data):
			s.i++
		}
		s.next()
	}
}

// value advances to the end of an expression, which may span lines inside brackets or strings.
func (s *scanner) value() {
	depth := 0
	for s.i < len(s.data) {
		switch c := s.data[s.i]; c {
		case '"', '\'':
			s.quoted()
			continue
		case '#':
			s.rest()
			continue
		case '[', '{':
			depth++
		case ']', '}':
			depth--
		case '\n':
			if depth <= 0 {
				return
			}
		}
		s.next()
	}
}

// position is a line and column, both starting at 1.
type position struct{ line, column int }

// keyAt is a key and its position.
type keyAt struct {
	name string
	position
	table bool // the header of a table, or the first part of a dotted key
	last  int  // the line on which the value ends
}

// scanKeys returns the positions of the top-level keys in a valid TOML file. The TOML decoder does
// not report positions.
func scanKeys(data []byte) []keyAt {
	s := scanner{data: data, line: 1, start: 0}
	var keys []keyAt
	inTable := false
	for s.skipBlank(); s.i < len(s.data); s.skipBlank() {
		at := position{s.line, s.i - s.start + 1}
		if s.data[s.i] == '[' {
			inTable = true
			s.skip("[ \t")
			keys = append(keys, keyAt{s.key(), at, true, s.line})
			s.value()
			continue
		}
		name := s.key()
		s.skip(" \t")
		dotted := s.i < len(s.data) && s.data[s.i] == '.'
		if !inTable {
			keys = append(keys, keyAt{name, at, dotted, s.line})
		}
		for s.i < len(s.data) && s.data[s.i] != '=' && s.data[s.i] != '\n' {
			if c := s.data[s.i]; c == '"' || c == '\'' {
				s.quoted()
				continue
			}
			s.i++
		}
		s.value()
		if !inTable {
			keys[len(keys)-1].last = s.line
		}
	}
	return keys
}

// maxNesting limits the brackets and dotted keys around a value. No option needs more than one level, and the
// TOML decoder's memory grows with the square of the depth.
const maxNesting = 16

// findDeepNesting returns where a TOML file, which may be invalid, exceeds maxNesting.
func findDeepNesting(data []byte) (at position, found bool) {
	s := scanner{data: data, line: 1}
	brackets, dots := 0, 0
	for s.i < len(s.data) {
		switch s.data[s.i] {
		case '"', '\'':
			s.quoted()
			continue
		case '#':
			s.rest()
			continue
		case '[', '{':
			brackets++
		case ']', '}':
			brackets = max(brackets-1, 0)
		case '.':
			dots++
		case ',', '\n', '/': // A slash is part of a URL that lacks its quotes, which gets a better message.
			dots = 0
		}
		if brackets+dots > maxNesting {
			return position{s.line, s.i - s.start + 1}, true
		}
		s.next()
	}
	return position{}, false
}
