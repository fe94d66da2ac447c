package structure_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// productPaths are git's pathspecs for the sources of the binaries, the units and the packages.
var productPaths = strings.Fields(`cmd internal etc packaging systemd go.mod go.sum nfpm.yaml :(glob)*.go
	:!*_test.go :!*/testdata/* :!*.md :!internal/testkit :!internal/sim`)

var errNoHistory = errors.New("this test needs git and a full clone")

func TestVersionAgreesWithTheChangelog(t *testing.T) {
	testkit.Must(t, checkChangelog(readVersion(t, "../../.."), testkit.Read(t, "../../../CHANGELOG.md")))
}

func TestAReleasedVersionNamesOneProduct(t *testing.T) {
	err := checkHistory(t, "../../..")
	if errors.Is(err, errNoHistory) {
		t.Skip(err)
	}
	testkit.Must(t, err)
}

func TestAReleaseIsTestedBesideThePreviousOne(t *testing.T) {
	err := checkPrevious(t, "../../..")
	if errors.Is(err, errNoHistory) {
		t.Skip(err)
	}
	testkit.Must(t, err)
}

func readVersion(t *testing.T, root string) string {
	return strings.TrimSpace(testkit.Read(t, filepath.Join(root, "VERSION")))
}

// isNewer compares the numbers of two versions, and ignores what follows them.
func isNewer(a, b string) bool {
	numbers := func(version string) []int {
		n := make([]int, 3)
		fmt.Sscanf(version, "%d.%d.%d", &n[0], &n[1], &n[2])
		return n
	}
	return slices.Compare(numbers(a), numbers(b)) > 0
}

// checkChangelog requires that the first section belongs to version, and all others to earlier releases.
// A -dev version needs no section until there is a change to describe.
func checkChangelog(version, changelog string) error {
	if !regexp.MustCompile(`^\d+\.\d+\.\d+(-dev)?$`).MatchString(version) {
		return fmt.Errorf("VERSION is %q; want major.minor.patch, optionally with -dev", version)
	}
	number, dev := strings.CutSuffix(version, "-dev")
	date := `\d{4}-\d\d-\d\d`
	if dev {
		date = "unreleased"
	}
	own := regexp.MustCompile(`^` + regexp.QuoteMeta(number) + ` \(` + date + `\)\n`)
	sections := strings.Split(changelog, "\n## ")[1:]
	if len(sections) > 0 && own.MatchString(sections[0]) {
		sections = sections[1:]
	} else if !dev {
		return fmt.Errorf(`the first section of CHANGELOG.md must be "%s (YYYY-MM-DD)"`, version)
	}
	for _, section := range sections {
		heading, _, _ := strings.Cut(section, "\n")
		if !isNewer(version, heading) || strings.Contains(heading, "unreleased") {
			return fmt.Errorf("VERSION is %s, but CHANGELOG.md has the section %q", version, heading)
		}
	}
	return nil
}

// gitIn returns a function that runs git in the clone at root, or errNoHistory.
func gitIn(t *testing.T, root string) (func(args ...string) string, error) {
	root = testkit.Value(filepath.Abs(root))(t)
	git := func(args ...string) string {
		return strings.TrimSpace(testkit.Output(t, "git", append([]string{"-C", root, "-c", "safe.directory=" + root}, args...)...))
	}
	_, noGit := exec.LookPath("git")
	_, noClone := os.Stat(filepath.Join(root, ".git"))
	if noGit != nil || noClone != nil || git("rev-parse", "--is-shallow-repository") == "true" {
		return nil, errNoHistory
	}
	return git, nil
}

// checkHistory compares the work tree at root with the commits that have changed VERSION. A commit
// that sets a version without -dev counts as its release.
func checkHistory(t *testing.T, root string) error {
	git, err := gitIn(t, root)
	if err != nil {
		return err
	}
	version := readVersion(t, root)
	for i, commit := range strings.Fields(git("rev-list", "--topo-order", "HEAD", "--", "VERSION")) {
		switch set := git("show", commit+":VERSION"); {
		case strings.HasSuffix(set, "-dev"):
		case i == 0 && set == version:
			if changed := git(append([]string{"diff", "--shortstat", commit, "--"}, productPaths...)...); changed != "" {
				return fmt.Errorf("the product has changed since %.8s released %s (%s); set VERSION to the next -dev version", commit, set, changed)
			}
		case !isNewer(version, set):
			return fmt.Errorf("VERSION is %s, but %.8s has already released %s; use a higher version", version, commit, set)
		}
	}
	return nil
}

// checkPrevious requires of a version without -dev that no other release follows the commit PREVIOUS of the Makefile.
func checkPrevious(t *testing.T, root string) error {
	version := readVersion(t, root)
	if strings.HasSuffix(version, "-dev") {
		return nil
	}
	git, err := gitIn(t, root)
	if err != nil {
		return err
	}
	previous := regexp.MustCompile(`(?m)^PREVIOUS := (\w+)$`).FindStringSubmatch(testkit.Read(t, filepath.Join(root, "Makefile")))
	if previous == nil {
		return errors.New("the Makefile does not set PREVIOUS")
	}
	for _, commit := range strings.Fields(git("rev-list", previous[1]+"..HEAD", "--", "VERSION")) {
		if set := git("show", commit+":VERSION"); set != version && !strings.HasSuffix(set, "-dev") {
			return fmt.Errorf("PREVIOUS in the Makefile is older than %.8s, which released %s", commit, set)
		}
	}
	return nil
}

func TestChangelogCheckRejectsAnotherVersionOrState(t *testing.T) {
	for _, c := range []struct {
		version, heading string
		ok               bool
	}{
		{"1.10.0-dev", "1.10.0 (unreleased)", true},
		{"1.10.0", "1.10.0 (2026-01-02)", true},
		{"1.10.1-dev", "1.10.0 (2026-01-02)", true},
		{"1.10.0", "1.10.0 (unreleased)", false},
		{"1.10.0-dev", "1.10.0 (2026-01-02)", false},
		{"1.10.1-dev", "1.10.0 (unreleased)", false},
		{"1.10.1", "1.10.0 (2026-01-02)", false},
		{"1.9.0", "1.9.0 (2026-01-02)", false},
		{"1.10", "1.10 (2026-01-02)", false},
	} {
		if err := checkChangelog(c.version, "# Changelog\n## "+c.heading+"\n\n## 1.9.0 (2026-01-01)\n"); (err == nil) != c.ok {
			t.Errorf("%+v: got the error %v", c, err)
		}
	}
}

// defineCommit gives a shell script the command "commit".
const defineCommit = "commit() { git add -A; git -c user.name=test -c user.email=test@example.com commit -qm change; }; "

// enterScratchDirectory changes into an empty directory, in which git ignores the developer's settings.
func enterScratchDirectory(t *testing.T) {
	testkit.Need(t, "git", "git")
	for _, name := range strings.Fields(testkit.Output(t, "git", "rev-parse", "--local-env-vars")) {
		t.Setenv(name, "") // In a git hook, these variables select the developer's repository.
		os.Unsetenv(name)
	}
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	t.Chdir(t.TempDir())
}

func TestHistoryCheckFollowsTheReleaseProcedure(t *testing.T) {
	testkit.Slow(t)
	enterScratchDirectory(t)
	for _, step := range []struct{ script, err string }{
		{"mkdir cmd; touch cmd/a.go; echo 1.0.0-dev >VERSION", "full clone"},
		{"git init; commit; echo >>cmd/a.go", "<nil>"},
		{"echo 1.0.0 >VERSION", "<nil>"},
		{"commit", "<nil>"},
		{"touch README.md cmd/a_test.go; commit", "<nil>"},
		{"echo >>cmd/a.go", "has changed"},
		{"commit", "has changed"},
		{"echo 1.0.0-dev >VERSION", "already released"},
		{"echo 1.0.1-dev >VERSION; commit", "<nil>"},
		{"echo 1.0.0 >VERSION", "already released"},
		{"commit", "already released"},
		{"git rev-parse HEAD >.git/shallow", "full clone"},
	} {
		testkit.Output(t, "sh", "-ec", defineCommit+step.script)
		if err := checkHistory(t, "."); !strings.Contains(fmt.Sprint(err), step.err) {
			t.Errorf("after %q: got the error %v, want %q", step.script, err, step.err)
		}
	}
}

func TestPreviousMustAdvanceWithEachRelease(t *testing.T) {
	testkit.Slow(t)
	enterScratchDirectory(t)
	for _, step := range []struct{ script, err string }{
		{`git init; echo 1.0.0 >VERSION; commit; echo "PREVIOUS := $(git rev-parse HEAD)" >Makefile; echo 1.1.0 >VERSION`, "<nil>"},
		{"commit; echo 1.2.0-dev >VERSION", "<nil>"},
		{"echo 1.2.0 >VERSION", "PREVIOUS in the Makefile is older"},
	} {
		testkit.Output(t, "sh", "-ec", defineCommit+step.script)
		if err := checkPrevious(t, "."); !strings.Contains(fmt.Sprint(err), step.err) {
			t.Errorf("after %q: got the error %v, want %q", step.script, err, step.err)
		}
	}
}
