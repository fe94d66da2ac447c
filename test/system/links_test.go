package system

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestLinksInPackagedDocumentsResolve follows the relative links of the
// documents as both packages install them.
func TestLinksInPackagedDocumentsResolve(t *testing.T) {
	t.Parallel()
	link := regexp.MustCompile(`\]\(([^)#]+)(#[^)]*)?\)`)
	deb, rpm := unpack(t, runtime.GOARCH)
	for _, root := range []string{deb, rpm} {
		documents, links := 0, 0
		err := filepath.WalkDir(filepath.Join(root, "usr/share/doc/kvd"), func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || filepath.Ext(path) != ".md" || d.Name() == "CHANGELOG.md" {
				return err
			}
			documents++
			text, err := os.ReadFile(path)
			if err != nil {
				return err
			}
			for _, m := range link.FindAllStringSubmatch(string(text), -1) {
				if strings.Contains(m[1], "://") {
					continue
				}
				links++
				if _, err := os.Stat(filepath.Join(filepath.Dir(path), m[1])); err != nil {
					t.Errorf("%s: %s: %v", path, m[0], err)
				}
			}
			return nil
		})
		testkit.Must(t, err)
		if documents < 8 || links < 20 {
			t.Errorf("%s: only %d documents with %d links", root, documents, links)
		}
	}
}
