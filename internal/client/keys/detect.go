package keys

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"kvd/internal/client/browse"
)

// formatError adds the accepted formats to the reason why a file has none of them.
func formatError(reason error) error {
	return fmt.Errorf(`%w; the accepted formats are the output of "kvctl export", "etcdctl get -w json" and "consul kv export", `+
		`a JSON array or JSON Lines of {"key": …, "value": …}, a flat JSON object, and a .env file`, reason)
}

// format is the syntax of a file.
type format int

const (
	dotenvFormat format = iota
	arrayFormat
	entriesFormat // an export, with or without its header
	etcdctlFormat
	flatFormat
)

// detect determines a file's format from its content. It returns a reader of the whole file, and the
// first JSON object if that is an entry or the header of an export.
func detect(from io.Reader) (_ format, whole io.Reader, first map[string]json.RawMessage) {
	seen := &bytes.Buffer{}
	whole = io.MultiReader(seen, from)
	decoder := json.NewDecoder(&uncommenter{from: io.TeeReader(io.LimitReader(from, maxEntryBytes), seen)})
	// Errors are ignored here, because the parser meets them again and knows their position.
	switch token, _ := decoder.Token(); token {
	case json.Delim('['):
		return arrayFormat, whole, nil
	case json.Delim('{'):
	default:
		return dotenvFormat, whole, nil
	}
	first = map[string]json.RawMessage{}
	for decoder.More() {
		token, _ := decoder.Token()
		name, _ := token.(string)
		if name == "kvs" { // Its value may be larger than memory.
			if token, _ := decoder.Token(); token == json.Delim('[') {
				return etcdctlFormat, whole, nil
			}
			continue
		}
		var value json.RawMessage
		if decoder.Decode(&value) != nil {
			break
		}
		if name == "header" && value[0] == '{' && first["key"] == nil {
			return etcdctlFormat, whole, nil
		}
		first[strings.ToLower(name)] = value // encoding/json ignores the case of field names.
	}
	isEntry := first["key"] != nil || first["key_base64"] != nil
	isHeader := string(first["format"]) == `"`+formatName+`"`
	isTrailer := string(first["end"]) == "true" && first["keys"] != nil
	if isEntry || isHeader || isTrailer || seen.Len() >= maxEntryBytes {
		return entriesFormat, whole, first
	}
	return flatFormat, whole, nil
}

// BeginsFile reports whether a line, which is the first of whole and has been trimmed, looks like the
// beginning of a file that Load reads. It is true for every valid file, and consumes no input.
func BeginsFile(line string, whole *bufio.Reader) bool {
	head, _ := whole.Peek(whole.Size()) // Load meets any error again.
	_, rest, _ := bytes.Cut(head, []byte("\n"))
	isLong := len(head) == whole.Size() && len(rest) == 0
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(line, prefix) }
	isComment := slices.ContainsFunc([]string{"#", "//", "/*"}, hasPrefix)
	hasByteOrderMark := slices.ContainsFunc([]string{"\ufeff", "\xff\xfe", "\xfe\xff"}, hasPrefix)
	switch {
	case line == "", isLong, isComment, hasByteOrderMark:
		return true
	case hasPrefix("{"), hasPrefix("["):
		var value json.RawMessage
		err := json.NewDecoder(&uncommenter{from: strings.NewReader(line + "\n")}).Decode(&value)
		return err == nil || errors.Is(err, io.ErrUnexpectedEOF) || strings.Contains(line, `":`)
	}
	// JSON can follow an assignment only as a part of its quoted value.
	precedesJSON := bytes.IndexAny(bytes.TrimSpace(rest), "{[") == 0 && !strings.ContainsAny(line, `"'`)
	return assignment().MatchString(line) && !precedesJSON
}

// uncommenter replaces the comments in JSON text with spaces, and keeps the line breaks. It knows
// comments from # or // to the end of the line, and between /* and */.
type uncommenter struct {
	from  io.Reader
	state commentState
}

type commentState int

const (
	inJSON commentState = iota
	inString
	afterBackslash
	afterSlash
	inLineComment
	inBlockComment
	afterStar
)

func (u *uncommenter) Read(to []byte) (int, error) {
	n, err := u.from.Read(to)
	for i, b := range to[:n] {
		before := u.state
		u.state = before.next(b)
		switch {
		case before == afterSlash && u.state == inJSON:
			to[i] = '/' // This was no comment, so the decoder must reject it.
		case max(before, u.state) >= afterSlash && b != '\n':
			to[i] = ' '
		}
	}
	if err == io.EOF && (u.state == afterSlash || u.state >= inBlockComment) {
		err = io.ErrUnexpectedEOF
	}
	return n, err
}

func (s commentState) next(b byte) commentState {
	switch {
	case s == inString && b == '\\':
		return afterBackslash
	case s == inString && b == '"', s == inLineComment && (b == '\n' || b == '\r'), s == afterStar && b == '/':
		return inJSON
	case s == inString, s == afterBackslash, s == inJSON && b == '"':
		return inString
	case s == inJSON && b == '/':
		return afterSlash
	case s == inJSON && b == '#', s == afterSlash && b == '/', s == inLineComment:
		return inLineComment
	case s >= inBlockComment && b == '*':
		return afterStar
	case s >= inBlockComment, s == afterSlash && b == '*':
		return inBlockComment
	}
	return inJSON
}

// base64Guess judges whether strings that a file presents as plain text are in base64, as they are
// when jq has removed the outer structure from the output of etcdctl or Consul.
type base64Guess struct {
	refuted     bool // a string was not base64
	total, text int  // the strings that were not empty, and those that decoded to text
}

func (g *base64Guess) add(s string) {
	if g.refuted || s == "" {
		return
	}
	decoded, err := base64.StdEncoding.Strict().DecodeString(s)
	g.refuted = err != nil
	g.total++
	if browse.IsText(decoded) {
		g.text++
	}
}

// likely requires text, because many short words are valid base64 for binary data.
func (g *base64Guess) likely() bool { return !g.refuted && g.text > 0 && 2*g.text >= g.total }
