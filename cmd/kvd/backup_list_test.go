package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestBackupListShowsRestorableRanges(t *testing.T) {
	list := func(dir string, more ...string) (status int, out, errs string) {
		var stdout, stderr strings.Builder
		status = newTool(&stdout, &stderr).execute(append([]string{"backup", "list", "file://" + dir}, more...))
		return status, stdout.String(), stderr.String()
	}
	copyOf := func(name string) string {
		dir := t.TempDir()
		testkit.Must(t, os.CopyFS(dir, os.DirFS(filepath.Join("..", "..", "internal", "backup", "testdata", "1.4.0", name, "backup"))))
		return dir
	}
	remove := func(dir, pattern string) {
		all := testkit.Value(filepath.Glob(filepath.Join(dir, "*", pattern)))(t)
		testkit.Must(t, os.Remove(all[0]))
	}
	dir := copyOf("plain")
	want := `cluster:   cdf818194e3a8c32
proven:    2026-12-25T18:46:32Z
snapshots: 1
parts:     5
size:      2.7 kB
┌─────────────────┬──────────────────────────┬──────────────────────────┬───────────┬────────────────────┐
│   GENERATION    │           FROM           │            TO            │ REVISIONS │       STATE        │
├─────────────────┼──────────────────────────┼──────────────────────────┼───────────┼────────────────────┤
│ 000001-62232124 │ 2026-12-25T18:46:31.581Z │ 2026-12-25T18:46:39.717Z │    0 to 3 │ restorable, proven │
└─────────────────┴──────────────────────────┴──────────────────────────┴───────────┴────────────────────┘
`
	if status, out, errs := list(dir); status != 0 || out != want || errs != "" {
		t.Errorf("status %d:\n%s%s", status, out, errs)
	}

	remove(dir, "log-*")
	if status, out, _ := list(dir); status != 0 || !strings.Contains(out, "GAP") {
		t.Errorf("without a part of the log, status %d:\n%s", status, out)
	}
	var response listOutput
	_, out, _ := list(dir, "-w", "json")
	testkit.Must(t, json.Unmarshal([]byte(out), &response))
	if len(response.Gaps) != 1 || response.Gaps[0].FirstEntry != 5 || response.Gaps[0].LastEntry != 5 || !response.Spans[0].To.Equal(response.Spans[0].From) {
		t.Errorf("without a part of the log: %s", out)
	}

	remove(dir, "snapshot-*")
	for dir, want := range map[string]string{dir: "no backup that can be restored", copyOf("encrypted"): "--backup-key-file"} {
		if status, out, errs := list(dir); status != 1 || out != "" || !strings.Contains(errs, want) {
			t.Errorf("status %d, want 1 and %q:\n%s%s", status, want, out, errs)
		}
	}
}
