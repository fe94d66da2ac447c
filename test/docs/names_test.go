package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// TestDocumentedMakeTargetsExist looks in the Makefile for each target that code in a document calls.
func TestDocumentedMakeTargetsExist(t *testing.T) {
	makefile := strings.Join(lines(t, "../../Makefile"), "\n")
	target := regexp.MustCompile(`^make ([a-z][a-z0-9-]*)`)
	found := 0
	for _, path := range documents(t) {
		for _, c := range code(strings.Join(lines(t, path), "\n")) {
			m := target.FindStringSubmatch(c)
			if m == nil {
				continue
			}
			if found++; !strings.Contains(makefile, "\n"+m[1]+":") {
				t.Errorf("%s: there is no target %s", path, m[1])
			}
		}
	}
	if found < 20 {
		t.Errorf("only %d targets are named", found)
	}
}

// TestFilesInDesignDocumentsExist looks beside each DESIGN.md for the Go files that it names.
func TestFilesInDesignDocumentsExist(t *testing.T) {
	file := regexp.MustCompile("`([a-z0-9_/]+\\.go)`")
	found := 0
	for _, path := range documents(t) {
		if filepath.Base(path) != "DESIGN.md" {
			continue
		}
		for _, m := range file.FindAllStringSubmatch(strings.Join(lines(t, path), "\n"), -1) {
			found++
			if _, err := os.Stat(filepath.Join(filepath.Dir(path), m[1])); err != nil {
				t.Errorf("%s: %v", path, err)
			}
		}
	}
	if found < 50 {
		t.Errorf("only %d files are named", found)
	}
}
