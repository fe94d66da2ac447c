package store

import (
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// runGolden runs a golden file. Each block has commands, a line of dashes, and the expected output.
func runGolden(t *testing.T, path string, answer func(command []string) string) {
	t.Helper()
	text := testkit.Value(os.ReadFile(path))(t)
	for i, block := range strings.Split(strings.TrimSpace(string(text)), "\n\n") {
		commands, want, ok := strings.Cut(block+"\n", "\n----\n")
		if !ok {
			t.Fatalf("%s: block %d has no dashes", path, i+1)
		}
		var got strings.Builder
		for _, line := range strings.Split(commands, "\n") {
			if !strings.HasPrefix(line, "#") {
				got.WriteString(answer(strings.Fields(line)))
			}
		}
		if got.String() != want {
			t.Errorf("%s: after\n%s\nthe answer is\n%s\nwant\n%s", path, commands, got.String(), want)
		}
	}
}
