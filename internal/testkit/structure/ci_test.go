package structure_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"kvd/internal/testkit"
)

// scratchSuites takes the place of .ci/suites. A step fails if a file has its name.
const scratchSuites = `# step      runs    stage lane  command
one/late    always  2     main  test ! -e late; \
                                  echo "late has LONG=$LONG"
one/early   always  1     main  test ! -e early; need thing
one/slow    long    2     main  echo "slow has LONG=$LONG"
two/beside  always  1     side  echo output of a lane; test ! -e beside
two/linter  always  2     idle  test ! -e linter || exit 77; need thing
explore/new always  3     main  echo seed 42; test ! -e new
`

// enterScratchCI changes into a directory that has the scripts of CI, with a setup that does nothing.
func enterScratchCI(t *testing.T) {
	files := map[string]string{".ci/suites": scratchSuites, ".ci/setup": "#!/bin/sh\n", "Makefile": "thing:\n\t@echo made a thing\n"}
	for _, name := range []string{".ci/run", ".ci/step", "tools/lint/failures", "test/failures/README.md"} {
		files[name] = testkit.Read(t, filepath.Join("../../..", name))
	}
	enterScratchDirectory(t)
	t.Setenv("LONG", "")
	t.Setenv("FAILURES", "")
	for name, text := range files {
		testkit.Must(t, os.MkdirAll(filepath.Dir(name), 0o755))
		testkit.WriteProgram(t, name, text)
	}
}

// A ciCase is a shell script with its exit status, and regular expressions that its output must and must not match.
type ciCase struct {
	script         string
	status         int
	want, unwanted string
}

func (c ciCase) check(t *testing.T) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", c.script)
	output, _ := cmd.CombinedOutput()
	matches := func(pattern string) bool { return regexp.MustCompile("(?s)" + pattern).Match(output) }
	if status := cmd.ProcessState.ExitCode(); status != c.status || !matches(c.want) || (c.unwanted != "" && matches(c.unwanted)) {
		t.Errorf("got the status %d and this output, want %+v:\n%s", status, c, output)
	}
}

func TestCIRunsTheSelectedStepsAndReportsEveryFailure(t *testing.T) {
	testkit.Slow(t)
	enterScratchCI(t)
	for _, c := range []ciCase{
		{".ci/run -u", 0, `made a thing.*output of a lane.*late has LONG=\n`, "one/slow|explore|made a thing.*made a thing"},
		{"LONG=1 .ci/run -u one", 0, "late has LONG=1.*slow has LONG=1", "two/"},
		{".ci/run -u one/slow one/late", 0, `late has LONG=\n.*slow has LONG=1`, "early"},
		{".ci/run -u on", 2, "there is no suite or step on", ""},
		{"LONG=0 .ci/run -u", 2, "set it to 1", ""},
		{"touch linter; .ci/run -u two", 0, "skipped for lack of a program: two/linter", ""},
		{"touch beside; .ci/run -u", 1, "NOT COMPLETED:.* one/late.*FAILED: two/beside", "late has"},
		{"touch early; .ci/run -u -k", 1, "late has.*FAILED: one/early two/beside", "NOT COMPLETED"},
	} {
		c.check(t)
	}
}

func TestAMissingLinterFailsAPrivilegedRun(t *testing.T) {
	testkit.Slow(t)
	testkit.RequireRoot(t)
	enterScratchCI(t)
	ciCase{"touch linter; .ci/run two", 1, "FAILED: two/linter", ""}.check(t)
}

func TestAFailedSeedIsStoredAndNoOtherSeedMakesUpForIt(t *testing.T) {
	testkit.Slow(t)
	enterScratchCI(t)
	for _, c := range []ciCase{
		{".ci/run -u explore; tools/lint/failures", 0, "passed: explore/new", ""},
		{"touch new; .ci/run -u explore", 1, "stored as test/failures/explore-new-", ""},
		{"cat test/failures/*.log", 0, "seed 42", ""},
		{"rm new; .ci/run -u explore", 1, "neither fixed nor accepted", "passed"},
		{"tools/lint/failures", 1, "explore-new-", ""},
	} {
		c.check(t)
	}
}
