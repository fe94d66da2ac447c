package browse

import (
	"bytes"
	"context"
	"errors"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Limits on one page of a search.
const (
	searchKeys  = 200_000  // keys examined
	searchBytes = 64 << 20 // bytes examined
)

// SearchRequest describes a search for a pattern.
type SearchRequest struct {
	Pattern    string // a substring, unless Regexp is set
	Regexp     bool   // Pattern has RE2 syntax
	IgnoreCase bool
	Values     bool  // search the values instead of the names
	Revision   int64 // 0 for the latest
}

// SearchQuery requests one page of the keys whose name or value matches.
type SearchQuery struct {
	Prefix      Key
	Name, Value Pattern // nil matches nothing
	From        Key     // Next from the previous page
	Revision    int64   // Revision from the previous page; 0 for the latest
}

// SearchPage is one page of a search. It can have a Next but no matches, because the work for a page
// is limited.
type SearchPage struct {
	Matches  []Key `json:"matches"`
	Examined int   `json:"examined"` // the number of keys
	Revision int64 `json:"revision,string"`
	Next     Key   `json:"next,omitempty"`    // start of the next page; empty on the last page
	Limited  bool  `json:"limited,omitempty"` // the user's roles cover only part of the prefix
}

// Pattern is a compiled search pattern.
type Pattern interface {
	// FindIndex returns the start and end of the first match, or nil if there is none.
	FindIndex(subject []byte) []int
}

// Matches reports whether the subject contains a match. A nil pattern matches nothing.
func Matches(p Pattern, subject []byte) bool { return p != nil && p.FindIndex(subject) != nil }

// binaryPattern is a substring that is not valid UTF-8, which a regular expression cannot match.
type binaryPattern []byte

func (p binaryPattern) FindIndex(subject []byte) []int {
	at := bytes.Index(subject, p)
	if at < 0 {
		return nil
	}
	return []int{at, at + len(p)}
}

// foldedPattern is a substring whose case is ignored. Package regexp would step through every byte of
// a subject, so FindIndex first rules out the subjects that lack a part of the substring.
type foldedPattern struct {
	whole *regexp.Regexp
	part  []byte // ASCII that only ASCII matches; not empty
}

func (p foldedPattern) FindIndex(subject []byte) []int {
	lower := byte(unicode.ToLower(rune(p.part[0])))
	upper := byte(unicode.ToUpper(rune(p.part[0])))
	if p.hasPart(subject, lower) || upper != lower && p.hasPart(subject, upper) {
		return p.whole.FindIndex(subject)
	}
	return nil
}

// hasPart reports whether the subject contains the part in a spelling that begins with first.
func (p foldedPattern) hasPart(subject []byte, first byte) bool {
	for {
		at := bytes.IndexByte(subject, first)
		if at < 0 || len(subject)-at < len(p.part) {
			return false
		}
		if bytes.EqualFold(subject[at:at+len(p.part)], p.part) {
			return true
		}
		subject = subject[at+1:]
	}
}

// longestASCIIPart returns the longest part of a text that matches only ASCII if case is ignored. That
// excludes K and S, which also match the Kelvin sign and the long s.
func longestASCIIPart(text string) (longest string) {
	for part := range strings.FieldsFuncSeq(text, func(r rune) bool { return r >= utf8.RuneSelf || strings.ContainsRune("KkSs", r) }) {
		if len(part) > len(longest) {
			longest = part
		}
	}
	return longest
}

// Compile prepares the request's pattern.
func (q SearchRequest) Compile() (Pattern, error) {
	pattern := q.Pattern
	if !utf8.ValidString(pattern) {
		if q.Regexp || q.IgnoreCase {
			return nil, errors.New("a pattern that is not valid UTF-8 cannot be used with --regexp or --ignore-case")
		}
		return binaryPattern(pattern), nil
	}
	if !q.Regexp {
		pattern = regexp.QuoteMeta(pattern)
	}
	if q.IgnoreCase {
		pattern = "(?i)" + pattern
	}
	whole, err := regexp.Compile(pattern)
	if err != nil {
		return nil, err
	}
	if part := longestASCIIPart(q.Pattern); part != "" && q.IgnoreCase && !q.Regexp {
		return foldedPattern{whole, []byte(part)}, nil
	}
	return whole, nil
}

// Search returns one page with up to limit matches. Values are matched as they are stored, so a
// string inside a Kubernetes object is found, but the name of its field is not.
func Search(ctx context.Context, source Source, q SearchQuery, limit int) (SearchPage, error) {
	page := SearchPage{Matches: []Key{}}
	parts, err := Readable(ctx, source, string(q.Prefix))
	if err != nil {
		return page, err
	}
	page.Limited = !Covers(parts, Prefix(string(q.Prefix)))
	var examinedBytes, matchedBytes int
	query := Query{Interval: Interval{From: string(q.From)}, Revision: q.Revision, KeysOnly: q.Value == nil}
	page.Revision, err = ScanParts(ctx, source, parts, query, func(kv *mvccpb.KeyValue) bool {
		if len(page.Matches) == limit || matchedBytes > pageBytes || page.Examined == searchKeys || examinedBytes > searchBytes {
			page.Next = Key(kv.Key)
			return false
		}
		page.Examined++
		examinedBytes += SizeOf(kv)
		if Matches(q.Name, kv.Key) || Matches(q.Value, kv.Value) {
			page.Matches = append(page.Matches, Key(kv.Key))
			matchedBytes += len(kv.Key)
		}
		return true
	})
	return page, err
}
