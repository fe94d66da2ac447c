package doctor

import (
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestNoRemedyNamesSystemdsCommandsInAContainer(t *testing.T) {
	onHost := regexp.MustCompile(`systemctl|journalctl -u kvd|sudo |--unit`)
	adapted := 0
	for _, file := range testkit.Value(filepath.Glob("*.go"))(t) {
		if file == "container.go" || strings.HasSuffix(file, "_test.go") {
			continue
		}
		for line := range strings.Lines(testkit.Read(t, file)) {
			code, _, _ := strings.Cut(line, "// ")
			if !onHost.MatchString(code) {
				continue
			}
			adapted++
			if remedy := kubectl.Adapt(Finding{Remedy: code}.PlainRemedy()); onHost.MatchString(remedy) {
				t.Errorf("%s: add this advice to Engine.Adapt: %s", file, remedy)
			}
		}
	}
	if adapted == 0 {
		t.Error("found no remedy")
	}
}
