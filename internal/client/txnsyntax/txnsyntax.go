// Package txnsyntax parses the line syntax that "kvctl txn" and "kvctl watch -i" read from standard
// input. The syntax and the error texts are etcdctl's.
package txnsyntax

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// QuotingError is returned for a comparison that does not have the form ("key") operator "value".
type QuotingError struct{ error }

// Resembles reports whether a line is blank or looks like a comparison, a request or a comment, even an
// invalid one.
func Resembles(line string) bool {
	const comparison, request = `\w+\((["']|.*\)\s)`, `(get|put|del|#)\s|(watch|progress)(\s|$)`
	return regexp.MustCompile(`^\s*($|` + comparison + `|` + request + `)`).MatchString(line)
}

// ParseCompare parses a comparison such as mod("key") > "7".
func ParseCompare(line string) (cmp clientv3.Cmp, err error) {
	target, rest, ok := strings.Cut(line, "(")
	if !ok {
		return cmp, fmt.Errorf("malformed comparison: %s", line)
	}
	var key, operator, value, extra string
	// The error message shows the fields that Sscanf filled in, so only Sscanf reproduces etcdctl's
	// text. A valid comparison ends before the fourth field, so only the count matters.
	switch n, _ := fmt.Sscanf(rest, "%q) %s %q%s", &key, &operator, &value, &extra); {
	case n < 3:
		return cmp, QuotingError{fmt.Errorf("malformed comparison: %s; got %s(%q) %s %q", line, target, key, operator, value)}
	case n > 3:
		return cmp, fmt.Errorf("malformed comparison: %s (unexpected %q after the value; write one comparison per line)", line, extra)
	}
	switch operator {
	case "=", "!=", ">", "<":
	default: // the client library would panic, as it does in etcdctl
		return cmp, fmt.Errorf("malformed comparison: %s (unknown operator %s; use <, =, != or >)", line, operator)
	}
	number := func(base int) int64 {
		var n int64
		n, err = strconv.ParseInt(value, base, 64)
		return n
	}
	switch target {
	case "ver", "version":
		cmp = clientv3.Compare(clientv3.Version(key), operator, number(10))
	case "c", "create":
		cmp = clientv3.Compare(clientv3.CreateRevision(key), operator, number(10))
	case "m", "mod":
		cmp = clientv3.Compare(clientv3.ModRevision(key), operator, number(10))
	case "val", "value":
		cmp = clientv3.Compare(clientv3.Value(key), operator, value)
	case "lease":
		cmp = clientv3.Compare(clientv3.LeaseValue(key), operator, number(16))
	default:
		return cmp, fmt.Errorf("malformed comparison: %s (unknown target %s)", line, target)
	}
	if err != nil {
		return cmp, fmt.Errorf("invalid txn compare request: %s", line)
	}
	return cmp, nil
}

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
