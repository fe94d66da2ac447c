package main

import (
	"testing"

	"kvd/internal/backup/restore/putback"
)

func TestPreviewEscapesKeyPrefixes(t *testing.T) {
	var r previewResult
	r.Prefixes = []*putback.PrefixSummary{{Prefix: "a\rb\nc\x1b/"}, {Prefix: "größe/"}}
	for _, short := range []bool{false, true} {
		if _, rows := r.rows(short); rows[0][0] != `a\x0db\x0ac\x1b/` || rows[1][0] != "größe/" {
			t.Errorf("got %q", rows)
		}
	}
}
