package structure_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestAReleaseHasPassedEveryNightlyStage(t *testing.T) {
	if testkit.IsNightly() { // A nightly stage cannot depend on its own result.
		testkit.SkipExpected(t, "it runs without NIGHTLY")
	}
	err := checkNightlyResults(t, "../../..")
	if errors.Is(err, errNoHistory) {
		t.Skip(err)
	}
	testkit.Must(t, err)
}

// checkNightlyResults requires of a version without -dev that the latest run of each nightly stage has passed, on a
// commit after the previous release.
func checkNightlyResults(t *testing.T, root string) error {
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
	sincePrevious := previous[1] + "..HEAD"
	for _, commit := range strings.Fields(git("rev-list", sincePrevious, "--", "VERSION")) {
		if set := git("show", commit+":VERSION"); set != version && !strings.HasSuffix(set, "-dev") {
			return fmt.Errorf("PREVIOUS in the Makefile is older than %.8s, which released %s", commit, set)
		}
	}
	commits := "\n" + git("rev-list", sincePrevious)
	passed := map[string]bool{}
	for line := range strings.Lines(testkit.Read(t, filepath.Join(root, ".ci/nightly-results"))) {
		var stage, commit, result string
		fmt.Sscan(line, &stage, &commit, &result)
		passed[stage] = result == "passed" && strings.Contains(commits, "\n"+commit)
	}
	stages := regexp.MustCompile(`(?m)^nightly-\S+`).FindAllString(testkit.Output(t, filepath.Join(root, ".ci/run"), "--list"), -1)
	if len(stages) == 0 {
		return errors.New(".ci/run lists no nightly stage")
	}
	var due []string
	for _, stage := range stages {
		if !passed[stage] {
			due = append(due, stage)
		}
	}
	if len(due) > 0 {
		return fmt.Errorf(`%v must pass on a commit after %s; ".ci/run due" runs and records them`, due, previous[1])
	}
	return nil
}

// twoStages takes the place of .ci/run. A stage fails if a file has its name, or if it inherits a selection.
const twoStages = `#!/bin/sh
[ "$1" != --list ] || exec printf 'build\nnightly-a  first\nnightly-b  second\n'
[ ! -e "$(dirname "$0")/../$1" ] && [ -z "$CELLS$KVD_TEST_KVD" ]
`

// enterRepositoryWithStages changes into a repository that has released 1.0.0, and has run no nightly stage.
func enterRepositoryWithStages(t *testing.T) {
	due := testkit.Read(t, "../../../.ci/due")
	enterScratchDirectory(t)
	t.Setenv("TMPDIR", t.TempDir())
	testkit.Must(t, os.Mkdir(".ci", 0o755))
	testkit.Must(t, os.WriteFile(".ci/due", []byte(due), 0o755))
	testkit.Must(t, os.WriteFile(".ci/run", []byte(twoStages), 0o755))
	testkit.Output(t, "sh", "-ec", defineCommit+`git init; echo '# heading' >.ci/nightly-results; echo 1.0.0 >VERSION; commit
		echo "PREVIOUS := $(git rev-parse HEAD)" >Makefile; echo 1.1.0-dev >VERSION`)
}

func TestReleaseCheckAcceptsOnlyPassesSinceThePreviousRelease(t *testing.T) {
	testkit.Slow(t)
	enterRepositoryWithStages(t)
	for _, step := range []struct{ script, err string }{
		{"true", "<nil>"},
		{"echo 1.1.0 >VERSION", "[nightly-a nightly-b] must pass"},
		{".ci/due 1h", "[nightly-a nightly-b] must pass"}, // HEAD is the previous release.
		{"touch nightly-b; commit; ! .ci/due 1h", "[nightly-b] must pass"},
		{"rm nightly-b; ! .ci/due 1h", "[nightly-b] must pass"}, // The fix is not committed.
		{"commit; .ci/due 1h nightly-b", "<nil>"},
		{"commit; echo 1.2.0 >VERSION", "PREVIOUS in the Makefile is older"},
	} {
		testkit.Output(t, "sh", "-ec", defineCommit+step.script)
		if err := checkNightlyResults(t, "."); !strings.Contains(fmt.Sprint(err), step.err) {
			t.Errorf("after %q: got the error %v, want %q", step.script, err, step.err)
		}
	}
}

func TestDueRunsTheStalestStagesThatFit(t *testing.T) {
	testkit.Slow(t)
	enterRepositoryWithStages(t)
	for _, step := range []struct{ script, output string }{
		{".ci/due 40", "minutes or hours"},
		{".ci/due 1h build", "not one of the nightly stages"},
		{".ci/due 1h nightly-a >/dev/null; .ci/due 1h", "nightly-b passed.*nightly-a passed"},
		{"commit; .ci/due 1h nightly-a >/dev/null; .ci/due 1h", "nightly-b passed.*nightly-a passed"},
		{"sed -i '/^nightly-a/s/[0-9]*$/3600/' .ci/nightly-results; .ci/due 59m", "nightly-a does not fit.*nightly-b passed"},
		{"echo '$(CELLS)' >>Makefile; CELLS=one KVD_TEST_KVD=other .ci/due 1h nightly-b", "nightly-b passed"},
		{".ci/due 59m nightly-a", "no stage fits"},
		{"cat .ci/nightly-results", `^# heading\nnightly-a +\w+ +passed +3600\nnightly-b +\w+ +passed +\d+\n$`},
	} {
		output, _ := exec.CommandContext(t.Context(), "sh", "-ec", defineCommit+step.script).CombinedOutput()
		if !regexp.MustCompile("(?s)" + step.output).Match(output) {
			t.Errorf("%q printed this, want %q:\n%s", step.script, step.output, output)
		}
	}
}
