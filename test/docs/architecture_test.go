package docs

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestCodeMapListsEveryPackage compares the code map and the diagram in ARCHITECTURE.md with the directories of internal/.
func TestCodeMapListsEveryPackage(t *testing.T) {
	diagram, codeMap, _ := strings.Cut(testkit.Read(t, "../../ARCHITECTURE.md"), "\n## Code map\n")
	codeMap, _, _ = strings.Cut(codeMap, "\n#")
	rows := map[string]string{}
	for _, row := range regexp.MustCompile("(?m)^\\| `([a-z]+)` \\|(.*)").FindAllStringSubmatch(codeMap, -1) {
		rows[row[1]] = row[2]
	}
	internal := os.DirFS("../../internal")
	entries := testkit.Value(fs.ReadDir(internal, "."))(t)
	if len(entries) != len(rows) {
		t.Errorf("internal/ has %d entries, and the code map has %d", len(entries), len(rows))
	}
	for _, entry := range entries {
		name := entry.Name()
		isLayer := name != "sim" && name != "testkit" // The diagram shows the layers of the product.
		if rows[name] == "" || isLayer != regexp.MustCompile(`│ +`+name+` +[│├]`).MatchString(diagram) {
			t.Errorf("%s needs a row in the code map and a box in the diagram unless it is only for tests", name)
		}
		if slices.Contains([]string{"base", "sim", "testkit"}, name) {
			continue // The map gives only examples of their packages.
		}
		for _, file := range testkit.Value(fs.Glob(internal, name+"/*/*.go"))(t) {
			if pkg := path.Base(path.Dir(file)); !strings.Contains(rows[name], "`"+pkg+"`") {
				t.Errorf("the code map does not list %s", path.Dir(file))
			}
		}
	}
}

func lines(t *testing.T, path string) []string {
	t.Helper()
	b := testkit.Value(os.ReadFile(path))(t)
	return strings.Split(string(b), "\n")
}
