package txnsyntax

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// SplitWords splits a line into words by etcdctl's rules. A word is a double-quoted string with Go
// escapes, a single-quoted literal string, or a run of characters up to the next space. An
// unmatched quote is dropped.
func SplitWords(line string) (words []string, err error) {
	for line != "" {
		first, size := utf8.DecodeRuneInString(line)
		switch {
		case first == '"' || first == '\'':
			word, ok := quoted(line)
			if !ok {
				line = line[1:]
				continue
			}
			line = line[len(word):]
			plain := word[1 : len(word)-1]
			if first == '"' {
				if _, err := fmt.Sscanf(word, "%q", &plain); err != nil {
					return nil, err
				}
			}
			words = append(words, plain)
		case isSpace(first):
			line = line[size:]
		default:
			end := strings.IndexFunc(line, isSpace)
			if end < 0 {
				end = len(line)
			}
			words = append(words, line[:end])
			line = line[end:]
		}
	}
	return words, nil
}

// HasOpenQuote reports whether line has an unmatched quote, which SplitWords would drop.
func HasOpenQuote(line string) bool {
	for line = strings.TrimLeftFunc(line, isSpace); line != ""; line = strings.TrimLeftFunc(line, isSpace) {
		if line[0] != '"' && line[0] != '\'' {
			line = strings.TrimLeftFunc(line, func(r rune) bool { return !isSpace(r) })
			continue
		}
		word, ok := quoted(line)
		if !ok {
			return true
		}
		line = line[len(word):]
	}
	return false
}

// quoted returns the quoted word at the start of line, including its quotes.
func quoted(line string) (word string, ok bool) {
	quote := line[0]
	for i := 1; i < len(line); i++ {
		switch {
		case line[i] == quote:
			return line[:i+1], true
		case line[i] == '\\' && quote == '"':
			i++ // skip the escaped character
		}
	}
	return "", false
}

// isSpace reports whether r is ASCII white space other than a vertical tab.
func isSpace(r rune) bool {
	return r != '\v' && r < utf8.RuneSelf && unicode.IsSpace(r)
}
