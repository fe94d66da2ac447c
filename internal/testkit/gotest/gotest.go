// Package gotest runs "go test", and also fails if a test was skipped unexpectedly or if no test ran.
// CI uses it, so that a missing program or a mistyped pattern cannot pass as success. A skip is
// expected if testkit.SkipExpected caused it.
package gotest

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"kvd/internal/testkit"
)

const (
	slowSeconds  = 30 // the duration from which a test that passes is listed
	summaryLines = 20 // of each failed test in the summary
)

// Run passes args to "go test". It prints what that command prints, plus a line for each slow test.
// It ends with a summary of the failures, whose messages are hard to find among the members' logs.
//
// The arguments may begin with these options, in this order:
//
//	-allow-skips      list the unexpected skips instead of failing
//	-list-slow=FILE   write the package and name of each top-level test that testkit.Slow has skipped in whole or in part
func Run(args []string, out io.Writer) error {
	_, allowsSkips, args := cutOption(args, "-allow-skips")
	slowFile, listsSlow, args := cutOption(args, "-list-slow=")
	cmd := exec.Command("go", append([]string{"test", "-json"}, args...)...)
	cmd.Stderr = os.Stderr
	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	r := newReport(out, slices.Contains(args, "-v"))
	readErr := readEvents(events, r.handle)
	events.Close() // After a read error, the command must not block on the pipe.
	r.printSummary()
	if allowsSkips {
		r.printCounts()
		r.skipped = nil
	}
	var writeErr error
	if listsSlow {
		slices.Sort(r.slow)
		writeErr = os.WriteFile(slowFile, []byte(strings.Join(slices.Compact(r.slow), "")), 0o644)
	}
	return errors.Join(readErr, writeErr, cmd.Wait(), r.check())
}

// cutOption removes the first argument if it begins with prefix, and returns the rest of that argument.
func cutOption(args []string, prefix string) (value string, found bool, rest []string) {
	if len(args) == 0 || !strings.HasPrefix(args[0], prefix) {
		return "", false, args
	}
	return args[0][len(prefix):], true, args[1:]
}

// An event is a line of the output of "go test -json".
type event struct {
	Action  string
	Package string
	Test    string // empty if the event concerns a package or a build
	Output  string
	Elapsed float64 // seconds
}

type testID struct{ pkg, name string }

// A report prints events, and records which tests passed and which were skipped.
type report struct {
	out     io.Writer
	verbose bool
	output  map[testID][]string // of the tests that have not ended
	passed  int
	skipped []string // the output of each unexpected skip
	slow    []string // the lines for -list-slow
	failed  []string // the beginning of the output of each failed test
}

func newReport(out io.Writer, verbose bool) *report {
	return &report{out: out, verbose: verbose, output: map[testID][]string{}}
}

func readEvents(events io.Reader, handle func(event)) error {
	decoder := json.NewDecoder(events)
	for {
		var e event
		err := decoder.Decode(&e)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("read the output of go test: %w", err)
		}
		handle(e)
	}
}

func (r *report) handle(e event) {
	if e.Test == "" {
		r.packageEvent(e)
	} else {
		r.testEvent(e)
	}
}

func (r *report) packageEvent(e event) {
	if e.Action == "fail" {
		// A panic or a timeout leaves tests without a result, and their output holds the cause.
		byName := func(a, b testID) int { return strings.Compare(a.name, b.name) }
		for _, id := range slices.SortedFunc(maps.Keys(r.output), byName) {
			if id.pkg == e.Package {
				r.printFailure(id)
			}
		}
	}
	if r.verbose || e.Output != "PASS\n" {
		fmt.Fprint(r.out, e.Output)
	}
}

func (r *report) testEvent(e event) {
	id := testID{e.Package, e.Test}
	switch e.Action {
	case "output":
		stray := r.hasSucceeded(id)
		if r.verbose || stray {
			fmt.Fprint(r.out, e.Output)
		}
		if !stray && !strings.HasPrefix(e.Output, "=== ") {
			r.output[id] = append(r.output[id], e.Output)
		}
		return
	case "pass":
		r.passed++
		if e.Elapsed >= slowSeconds && !r.verbose {
			fmt.Fprintf(r.out, "slow\t%s\t%s\t%.0fs\n", e.Package, e.Test, e.Elapsed)
		}
	case "fail":
		r.printFailure(id)
	case "skip":
		switch output := strings.Join(r.output[id], ""); {
		case strings.Contains(output, testkit.ExpectedSkip+testkit.SlowReason):
			topLevel, _, _ := strings.Cut(e.Test, "/")
			r.slow = append(r.slow, e.Package+" "+topLevel+"\n")
		case !strings.Contains(output, testkit.ExpectedSkip):
			r.skipped = append(r.skipped, e.Package+":\n"+output)
		}
	default:
		return
	}
	delete(r.output, id)
}

// hasSucceeded reports whether a test has printed that it passed or was skipped. "go test" attributes
// further output to a parallel test until another test is named, even a panic that ends the process.
func (r *report) hasSucceeded(id testID) bool {
	lines := r.output[id]
	if len(lines) == 0 {
		return false
	}
	last := strings.TrimSpace(lines[len(lines)-1])
	return strings.HasPrefix(last, "--- PASS: ") || strings.HasPrefix(last, "--- SKIP: ")
}

func (r *report) printFailure(id testID) {
	if !r.verbose {
		fmt.Fprint(r.out, strings.Join(r.output[id], ""))
	}
	lines := r.output[id]
	r.failed = append(r.failed, id.pkg+" "+id.name+":\n"+strings.Join(lines[:min(len(lines), summaryLines)], ""))
}

func (r *report) printSummary() {
	if len(r.failed) > 0 {
		fmt.Fprintf(r.out, "\nThe first %d lines of each failed test:\n%s", summaryLines, strings.Join(r.failed, ""))
	}
}

// printCounts prints how many tests ran, and what the unexpectedly skipped ones need.
func (r *report) printCounts() {
	fmt.Fprintf(r.out, "\nTests and subtests: %d passed, %d failed, %d skipped for lack of a privilege or a program\n",
		r.passed, len(r.failed), len(r.skipped))
	counts := map[string]int{}
	for _, output := range r.skipped {
		reason := "no reason given"
		if logged := logLine.FindAllStringSubmatch(output, -1); logged != nil {
			reason = logged[len(logged)-1][1]
		}
		counts[reason]++
	}
	for _, reason := range slices.Sorted(maps.Keys(counts)) {
		fmt.Fprintf(r.out, "%5d  %s\n", counts[reason], reason)
	}
}

var logLine = regexp.MustCompile(`\.go:\d+: (.+)`)

// check returns an error if tests that should have run did not.
func (r *report) check() error {
	if len(r.skipped) > 0 {
		return fmt.Errorf("unexpected skips:\n%sProvide what these tests need. "+
			"If a test belongs to another step, skip it with testkit.SkipExpected", strings.Join(r.skipped, ""))
	}
	if r.passed == 0 {
		return errors.New("no test passed")
	}
	return nil
}
