package gotest

import (
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestOnlyPassesAndExpectedSkipsSucceed(t *testing.T) {
	testkit.Slow(t)
	for _, c := range []struct{ pattern, err, output string }{
		{"Pass|Expected", "<nil>", "ok"},
		{"Pass|Skip", "no such program", "ok"},
		{"Expected", "no test passed", "ok"},
		{"Pass|Fail", "exit status 1", "wrong result"},
		{"Pass|Exit", "exit status 1", "last words"},
		{"Pass|Crash", "exit status 1", "a goroutine panics"},
	} {
		var out strings.Builder
		err := Run([]string{"-vet=off", "-run", c.pattern, "./testdata/fixture"}, &out)
		if !strings.Contains(fmt.Sprint(err), c.err) {
			t.Errorf("%s: got the error %v, want %q", c.pattern, err, c.err)
		}
		if got := out.String(); !strings.Contains(got, c.output) || strings.Contains(got, "quiet") {
			t.Errorf("%s: got this output, want %q and no log of a test that passed:\n%s", c.pattern, c.output, got)
		}
	}
}

func TestAllowedSkipsAreListedAndFailuresStillFail(t *testing.T) {
	testkit.Slow(t)
	for pattern, failed := range map[string]int{"Pass|Skip|Expected": 0, "Pass|Skip|Fail": 1} {
		var out strings.Builder
		err := Run([]string{"-allow-skips", "-vet=off", "-run", pattern, "./testdata/fixture"}, &out)
		if (err != nil) != (failed > 0) {
			t.Errorf("%s: got the error %v", pattern, err)
		}
		testkit.Contains(t, out.String(), fmt.Sprintf("2 passed, %d failed, 1 skipped", failed), "1  no such program\n")
	}
}

// This test is not marked slow, because the full run finds the slow tests in this way.
func TestOnlyTheTestsThatShortSkipsAreListedAsSlow(t *testing.T) {
	list := filepath.Join(t.TempDir(), "slow")
	args := []string{"-allow-skips", "-list-slow=" + list, "-vet=off", "-short", "-run", "Pass|Expected|Slow", "./testdata/fixture"}
	testkit.Must(t, Run(args, io.Discard))
	if got, want := testkit.Read(t, list), "kvd/internal/testkit/gotest/testdata/fixture TestSlowCases\n"; got != want {
		t.Errorf("the list is %q, want %q", got, want)
	}
}

func TestTheOutputEndsWithTheMessageOfAFailure(t *testing.T) {
	testkit.Slow(t)
	var out strings.Builder
	if Run([]string{"-vet=off", "-v", "-run", "Fail|Pass", "./testdata/fixture"}, &out) == nil {
		t.Fatal("a run with a failed test succeeded")
	}
	_, summary, _ := strings.Cut(out.String(), "of each failed test:")
	testkit.Contains(t, summary, "TestFail:", "wrong result")
	if strings.Contains(summary, "quiet") {
		t.Errorf("the summary has the log of a test that passed:\n%s", summary)
	}
}
