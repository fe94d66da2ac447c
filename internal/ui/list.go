package ui

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"unicode/utf8"

	"kvd/internal/api"
	"kvd/internal/client/browse"
	"kvd/internal/state/mvcc"
)

// Limits on the previews of values in a list.
const (
	previewBytes     = 160      // shown of each value
	previewReadBytes = 64 << 10 // a larger key is not read, which bounds the work for a page
)

type keysResponse struct {
	browse.Listing
	Entries   []listEntry `json:"entries"`             // replaces the field of Listing
	Deletable bool        `json:"deletable,omitempty"` // the web UI lets the user delete the prefix
	Creatable bool        `json:"creatable,omitempty"` // the web UI lets the user create a key
}

// listEntry is a folder, or a key with the preview of its value.
type listEntry struct {
	browse.Entry
	preview
}

type preview struct {
	Text string `json:"preview,omitempty"` // the beginning of the value, on one line
	Kind string `json:"kind,omitempty"`    // describes a value that has no Text
}

func (s *Server) listKeys(ctx context.Context, v api.UIUser, q browse.ListRequest) (resp keysResponse, err error) {
	resp.Listing, err = browse.List(ctx, source{v}, q)
	if err != nil {
		return resp, err
	}
	resp.Entries, err = withPreviews(ctx, v, q, resp.Listing.Entries)
	prefix := string(q.Prefix)
	resp.Deletable = s.d.AllowEdit && prefix != "" && len(resp.Entries) > 0 && q.Filter == "" && // a deletion ignores the filter
		v.MayWrite(spanOf(browse.Prefix(prefix))) && checkNotKubernetes(prefix, nil) == nil
	resp.Creatable = s.d.AllowEdit && v.MayWriteAny()
	return resp, err
}

// withPreviews adds previews to the entries of a page. It checks the permission for each range of the
// listing instead of each key, so that a page does not add a hundred records to the audit log.
func withPreviews(ctx context.Context, v api.UIUser, q browse.ListRequest, entries []browse.Entry) ([]listEntry, error) {
	parts, err := browse.Readable(ctx, source{v}, string(q.Prefix))
	if err != nil {
		return nil, err
	}
	listed := make([]listEntry, len(entries))
	for i, e := range entries {
		listed[i].Entry = e
	}
	for _, part := range (browse.Interval{From: string(q.From)}).Within(parts) {
		var keys *mvcc.View
		for i, e := range entries {
			if e.Folder || !part.Contains(string(e.Key)) {
				continue
			}
			if keys == nil {
				keys, err = v.Keys(ctx, spanOf(part))
			}
			if err == nil {
				listed[i].preview, err = readPreview(keys, e)
			}
			if err != nil {
				return nil, err
			}
		}
	}
	return listed, nil
}

func readPreview(keys *mvcc.View, e browse.Entry) (preview, error) {
	if e.Bytes > previewReadBytes {
		return preview{Kind: "large value"}, nil
	}
	found, err := keys.Range(mvcc.Query{Span: spanOf(browse.Single(string(e.Key))), Revision: keys.Revision()})
	if err != nil || len(found.KVs) == 0 { // The key may have been deleted since it was listed.
		return preview{}, err
	}
	kv, err := mvcc.Parse(found.KVs[0])
	return previewOf(kv.Value), err
}

func previewOf(value []byte) preview {
	switch {
	case len(value) == 0:
		return preview{Kind: "empty"}
	case isKubernetesObject(value): // It may be a Secret, and otherwise begins like all others of its kind.
		return preview{Kind: "Kubernetes object"}
	case !browse.IsText(value):
		return preview{Kind: "binary"}
	}
	end := min(len(value), previewBytes)
	for end < len(value) && !utf8.RuneStart(value[end]) {
		end--
	}
	words := strings.FieldsFunc(string(value[:end]), func(r rune) bool { return strings.ContainsRune(" \t\r\n", r) })
	text := browse.EscapeLines(strings.Join(words, " "))
	if end < len(value) {
		text += "…"
	}
	if text == "" {
		return preview{Kind: "white space"}
	}
	return preview{Text: text}
}

const (
	pageMatches  = 100
	excerptBytes = 40   // shown on each side of a match
	patternBytes = 1024 // maximum length of the text to find
)

var (
	errLongPattern = &userError{
		status:  http.StatusBadRequest,
		Problem: fmt.Sprintf("The text to find can have at most %d bytes.", patternBytes),
	}
	errSearchCompacted = &userError{
		status:  http.StatusGone,
		Problem: "The revision of this search has been compacted. Search again.",
	}
)

type searchRequest struct {
	Text     string
	Scope    string // "names", "values", or empty for both
	Prefix   browse.Key
	From     browse.Key
	Revision int64 `json:",string"`
}

type searchResponse struct {
	browse.SearchPage
	Matches []match `json:"matches"` // replaces the field of SearchPage
}

type match struct {
	Key   browse.Key `json:"key"`
	Bytes int        `json:"bytes"`
	// Excerpt has three parts: the text before the value's first match, the match, and the text after it.
	// It is omitted if the name matches, so that a search for a name reveals no value.
	Excerpt []string `json:"excerpt,omitempty"`
}

// query compiles the request. Names are typed as they are shown, with escapes.
func (q searchRequest) query() (query browse.SearchQuery, err error) {
	compile := func(text string) (browse.Pattern, error) {
		if len(text) > patternBytes {
			return nil, errLongPattern
		}
		return browse.SearchRequest{Pattern: text, IgnoreCase: utf8.ValidString(text)}.Compile()
	}
	query = browse.SearchQuery{Prefix: q.Prefix, From: q.From, Revision: q.Revision}
	if q.Scope != "values" {
		query.Name, err = compile(browse.Unescape(q.Text))
	}
	if q.Scope != "names" && err == nil {
		query.Value, err = compile(q.Text)
	}
	return query, err
}

// search returns one page of the keys whose name or value contains a text, ignoring case.
func search(ctx context.Context, v api.UIUser, q searchRequest) (resp searchResponse, err error) {
	query, err := q.query()
	if err != nil {
		return resp, err
	}
	resp.SearchPage, err = browse.Search(ctx, source{v}, query, pageMatches)
	if errors.Is(err, browse.ErrCompacted) {
		return resp, errSearchCompacted
	}
	if err != nil {
		return resp, err
	}
	resp.Matches = []match{}
	for _, key := range resp.SearchPage.Matches {
		kv, err := browse.Get(ctx, source{v}, string(key), resp.Revision)
		if err != nil {
			return resp, err
		}
		m := match{Key: key, Bytes: browse.SizeOf(kv)}
		if !browse.Matches(query.Name, kv.Key) {
			m.Excerpt = excerpt(kv.Value, query.Value.FindIndex(kv.Value))
		}
		resp.Matches = append(resp.Matches, m)
	}
	return resp, nil
}

// excerpt returns the text around the match between the two offsets, on one line.
func excerpt(value []byte, at []int) (parts []string) {
	before := value[max(at[0]-excerptBytes, 0):at[0]]
	after := value[at[1]:min(at[1]+excerptBytes, len(value))]
	for _, part := range [][]byte{before, value[at[0]:at[1]], after} {
		parts = append(parts, browse.EscapeLines(strings.ReplaceAll(strings.ToValidUTF8(string(part), ""), "\n", " ")))
	}
	return parts
}
