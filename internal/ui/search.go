package ui

import (
	"context"
	"strings"
	"unicode/utf8"

	"kvd/internal/api"
	"kvd/internal/client/browse"
)

const (
	pageMatches  = 100
	excerptBytes = 40   // shown on each side of a match
	patternBytes = 1024 // maximum length of the text to find
)

type searchRequest struct {
	Text     string
	Values   bool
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
	Excerpt []string `json:"excerpt,omitempty"`
}

// search returns one page of the keys whose name or value contains a text, ignoring case.
func search(ctx context.Context, v api.UIUser, q searchRequest) (resp searchResponse, err error) {
	if !q.Values { // Names are typed as they are shown.
		q.Text = browse.Unescape(q.Text)
	}
	request := browse.SearchRequest{
		Prefix:     q.Prefix,
		Pattern:    q.Text,
		IgnoreCase: utf8.ValidString(q.Text),
		Values:     q.Values,
		From:       q.From,
		Revision:   q.Revision,
	}
	if len(q.Text) > patternBytes {
		return resp, errMalformed
	}
	pattern, err := request.Compile()
	if err != nil {
		return resp, errMalformed
	}
	resp.SearchPage, err = browse.Search(ctx, source{v}, request, pageMatches)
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
		if q.Values {
			m.Excerpt = excerpt(kv.Value, pattern.FindIndex(kv.Value))
		}
		resp.Matches = append(resp.Matches, m)
	}
	return resp, nil
}

// excerpt returns the text around the match between the two offsets, on one line.
func excerpt(value []byte, at []int) (parts []string) {
	if at == nil {
		return nil
	}
	before := value[max(at[0]-excerptBytes, 0):at[0]]
	after := value[at[1]:min(at[1]+excerptBytes, len(value))]
	for _, part := range [][]byte{before, value[at[0]:at[1]], after} {
		parts = append(parts, browse.EscapeLines(strings.ReplaceAll(strings.ToValidUTF8(string(part), ""), "\n", " ")))
	}
	return parts
}
