package config

import (
	"strings"
	"testing"
)

func TestImportExplainsPasteErrors(t *testing.T) {
	for text, want := range map[string]string{
		"name:\u00a0a\n": "line 1: the line contains a no-break space",
		"name: a\ndata-dir:\u00a0/d\nmax-wals: 5\n": "line 2: the line contains a no-break space",
		"# “mine”\n```yaml\nname: a\n```\n":         "line 2: this line is a Markdown code fence",
	} {
		if _, err := importText("etcd.yml", []byte(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
}
