package docs

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestLinksResolve follows every relative link in every document, to the heading that it names.
func TestLinksResolve(t *testing.T) {
	link := regexp.MustCompile(`\]\(([^)#\s]*)(?:#([^)]*))?\)`)
	headings := map[string][]string{}
	found := 0
	for _, path := range documents(t) {
		for _, m := range link.FindAllStringSubmatch(strings.Join(lines(t, path), "\n"), -1) {
			if strings.Contains(m[1], "://") {
				continue
			}
			found++
			target := path
			if m[1] != "" {
				target = filepath.Join(filepath.Dir(path), m[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: %s: %v", path, m[0], err)
				continue
			}
			if m[2] != "" && headings[target] == nil {
				headings[target] = anchors(t, target)
			}
			if m[2] != "" && !slices.Contains(headings[target], m[2]) {
				t.Errorf("%s: %s: no such heading", path, m[0])
			}
		}
	}
	if found == 0 {
		t.Error("no link found")
	}
}

// anchors returns the names by which links reach the headings of a document, as GitHub makes them.
func anchors(t *testing.T, path string) (all []string) {
	dropped := regexp.MustCompile(`[^\p{L}\p{N}_ -]`)
	fenced := false
	for _, line := range lines(t, path) {
		if strings.HasPrefix(line, "```") {
			fenced = !fenced
		}
		hashes, title, heading := strings.Cut(line, " ")
		if heading && !fenced && hashes != "" && strings.Trim(hashes, "#") == "" {
			all = append(all, strings.ReplaceAll(dropped.ReplaceAllString(strings.ToLower(title), ""), " ", "-"))
		}
	}
	return all
}

// documents returns the paths of all documents in the sources.
func documents(t *testing.T) (paths []string) {
	t.Helper()
	err := filepath.WalkDir("../..", func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && slices.Contains([]string{".git", ".cache", "run", "dist"}, d.Name()):
			return filepath.SkipDir
		case filepath.Ext(path) == ".md":
			paths = append(paths, path)
		}
		return nil
	})
	testkit.Must(t, err)
	return paths
}

// manual returns the paths of the pages in docs/ and its subdirectories.
func manual(t *testing.T) []string {
	t.Helper()
	return slices.DeleteFunc(documents(t), func(path string) bool { return !strings.HasPrefix(path, "../../docs/") })
}
