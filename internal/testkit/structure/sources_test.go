package structure_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// A source is a parsed Go file of the product.
type source struct {
	*ast.File
	path, dir string // relative to the root of the repository
	text      []byte
	positions *token.FileSet // shared by all sources
}

// parseSources parses the Go files below cmd/ and internal/, except tests.
func parseSources(t *testing.T) (all []source) {
	t.Helper()
	testkit.Slow(t)
	repository, positions := os.DirFS("../../.."), token.NewFileSet()
	for _, root := range []string{"cmd", "internal"} {
		err := fs.WalkDir(repository, root, func(name string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
				return err
			}
			text, err := fs.ReadFile(repository, name)
			if err == nil {
				all = append(all, parseSource(t, positions, name, text))
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return all
}

func parseSource(t *testing.T, positions *token.FileSet, name string, text []byte) source {
	t.Helper()
	file, err := parser.ParseFile(positions, name, text, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	return source{file, name, path.Dir(name), text, positions}
}
