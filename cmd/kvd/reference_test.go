package main

import (
	"flag"
	"io"
	"os"
	"strings"
	"testing"

	"kvd/internal/base/manual"
	"kvd/internal/testkit"
)

//go:generate go test -run ^TestTheReferenceIsCurrent$ -update .

var update = flag.Bool("update", false, "write the generated files")

func TestTheReferenceIsCurrent(t *testing.T) {
	const file = "../../docs/reference/commands.md"
	page := testkit.Value(os.ReadFile(file))(t)
	var chapter strings.Builder
	manual.Markdown(&chapter, newRootCommand(newTool(io.Discard, io.Discard)), 2)
	want := testkit.Value(manual.Fill(string(page), "kvd", chapter.String()))(t)
	if *update {
		testkit.Must(t, os.WriteFile(file, []byte(want), 0o644))
	} else if want != string(page) {
		t.Errorf("%s is not current; run go generate ./cmd/kvd", file)
	}
}
