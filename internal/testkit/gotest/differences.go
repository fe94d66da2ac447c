package gotest

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

// Mismatch in the log of a test makes Compare count the test as failed. Unlike a real failure, it leaves
// the result of the parent test alone, so that an entry for one case cannot hide an error in the parent.
const Mismatch = "MISMATCH:\n"

// A Difference is a test of an earlier release that fails because of a deliberate change.
type Difference struct {
	Release  string
	Test     string // the package and the name, separated by a space
	Output   string // a part of the test's output, which distinguishes this failure from others
	Corrects string // the wrong result of the release
}

// ReadDifferences returns the entries of a TOML file that concern one suite of one release.
func ReadDifferences(path, release, suite string) ([]Difference, error) {
	var suites map[string][]Difference
	if _, err := toml.DecodeFile(path, &suites); err != nil {
		return nil, err
	}
	for _, d := range suites[suite] {
		if slices.Contains([]string{d.Release, d.Test, d.Output, d.Corrects}, "") {
			return nil, fmt.Errorf("the entry for %q needs release, test, output and corrects", d.Test)
		}
	}
	return slices.DeleteFunc(suites[suite], func(d Difference) bool { return d.Release != release }), nil
}

// Compare reads the output of "go test -json" for a number of packages that ran one after another.
// It returns an error unless exactly the listed tests failed, and prints the output of the other
// failures. No entry excuses a build failure, a panic, a timeout, an unexpected skip or a package
// in which no test passed.
func Compare(events io.Reader, packages int, listed []Difference, out io.Writer) error {
	c := &comparison{out: out, failed: map[string]string{}, report: newReport(io.Discard, false)}
	problems := []error{readEvents(events, c.handle)}
	if c.packages != packages || packages == 0 {
		problems = append(problems, fmt.Errorf("%d of %d packages reported a result", c.packages, packages))
	}
	unlisted := maps.Clone(c.failed)
	for _, d := range listed {
		output, failed := c.failed[d.Test]
		switch {
		case !failed:
			problems = append(problems, fmt.Errorf("listed, but did not fail: %s", d.Test))
		case !strings.Contains(output, d.Output):
			problems = append(problems, fmt.Errorf("failed without the listed output %q: %s", d.Output, d.Test))
		default:
			delete(unlisted, d.Test)
		}
	}
	for _, test := range slices.Sorted(maps.Keys(unlisted)) {
		fmt.Fprintf(out, "\n== %s\n%s", test, unlisted[test])
		problems = append(problems, fmt.Errorf("unlisted difference: %s", test))
	}
	fmt.Fprintf(out, "%d tests and subtests passed, and %d differ\n", c.passed, len(c.failed))
	return errors.Join(append(problems, c.problems...)...)
}

// A comparison collects the failures of several packages.
type comparison struct {
	out      io.Writer
	failed   map[string]string // the output of each failed test, by Difference.Test
	passed   int
	packages int
	problems []error

	// These fields describe the current package.
	report   *report
	finished bool // The test binary has printed its verdict, which a panic or a timeout prevents.
}

func (c *comparison) handle(e event) {
	if e.Test == "" {
		c.packageEvent(e)
		return
	}
	if e.Action == "pass" || e.Action == "fail" {
		c.recordResult(e)
	}
	c.report.testEvent(e)
}

func (c *comparison) recordResult(e event) {
	test := e.Package + " " + e.Test
	lines := c.report.output[testID{e.Package, e.Test}]
	output := strings.Join(lines, "")
	if e.Action == "pass" && !strings.Contains(output, Mismatch) {
		c.passed++
		return
	}
	// A test that has printed only its result needs no entry beside those of its subtests.
	for other := range c.failed {
		if len(lines) == 1 && strings.HasPrefix(other, test+"/") {
			return
		}
	}
	c.failed[test] = output
}

func (c *comparison) packageEvent(e event) {
	switch {
	case e.Output == "PASS\n" || e.Output == "FAIL\n":
		c.finished = true
	case e.Action == "pass" || e.Action == "fail" || e.Action == "skip":
		err := c.report.check()
		failedOutsideTests := e.Action == "fail" && len(c.report.failed) == 0
		if !c.finished || failedOutsideTests {
			err = errors.New("the tests did not run to their end")
			c.report.out = c.out
			c.report.packageEvent(e) // This prints the output of the unfinished tests.
		}
		if err != nil {
			c.problems = append(c.problems, fmt.Errorf("%s: %w", e.Package, err))
		}
		c.packages++
		c.report = newReport(io.Discard, false)
		c.finished = false
	default:
		fmt.Fprint(c.out, e.Output)
	}
}
