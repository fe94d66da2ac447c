package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestTestsOfAdvisoriesExist looks for each test that test/compat/ADVISORIES.md names
// for one of etcd's security advisories in the package that it names.
func TestTestsOfAdvisoriesExist(t *testing.T) {
	advisory := regexp.MustCompile(`^\| (?:CVE|GHSA)-`)
	part := regexp.MustCompile("`([a-z]+)`: ([^;|]+)")
	name := regexp.MustCompile(`\b(?:Test|Fuzz)\w+`)
	tests := 0
	for _, line := range lines(t, "../compat/ADVISORIES.md") {
		if !advisory.MatchString(line) {
			continue
		}
		found := part.FindAllStringSubmatch(line, -1)
		if found == nil {
			t.Errorf("no test in %s", line)
		}
		for _, p := range found {
			source := testsOf(t, p[1])
			for _, test := range name.FindAllString(p[2], -1) {
				tests++
				if !strings.Contains(source, "\nfunc "+test+"(") {
					t.Errorf("%s has no %s", p[1], test)
				}
			}
		}
	}
	if tests < 15 {
		t.Errorf("only %d tests are named", tests)
	}
}

// testsOf returns the source of the tests of the package with the given name.
func testsOf(t *testing.T, pkg string) string {
	t.Helper()
	files := testkit.Value(filepath.Glob("../../internal/" + pkg + "/*_test.go"))(t)
	files = append(files, testkit.Value(filepath.Glob("../../internal/*/"+pkg+"/*_test.go"))(t)...)
	var all strings.Builder
	for _, file := range files {
		text := testkit.Value(os.ReadFile(file))(t)
		all.Write(text)
	}
	return all.String()
}
