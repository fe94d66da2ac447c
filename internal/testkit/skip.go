package testkit

import (
	"os"
	"testing"
)

// ExpectedSkip begins the message of a skip that CI accepts. Any other skip fails CI; see the
// package internal/testkit/gotest.
const ExpectedSkip = "expected skip: "

// SkipExpected skips a test that does not belong in this run. The reason says what runs the test
// instead. A test that lacks a program or a privilege calls t.Skip, so that CI fails.
func SkipExpected(t testing.TB, reason string) {
	t.Helper()
	t.Skip(ExpectedSkip + reason)
}

// SlowReason is the reason with which Slow skips a test.
const SlowReason = "it runs without -short"

// Slow marks a test that takes seconds and starts no goroutines that faster tests do not also
// exercise. It skips the test under "go test -short".
//
// "make race" passes -short, because the race detector would multiply the running time of such a
// test without covering more concurrency. Call Slow as the test's first statement.
func Slow(t testing.TB) {
	t.Helper()
	if testing.Short() {
		SkipExpected(t, SlowReason)
	}
}

// IsNightly reports whether NIGHTLY is set, as in the nightly stages of CI. Tests then run all
// their seeds and variants instead of a sample. The variable lacks the prefix KVD_, with which kvd
// would read it as an option.
func IsNightly() bool { return os.Getenv("NIGHTLY") != "" }

// Nightly marks a long test or subtest whose scenario a shorter one also covers. It skips the test
// unless NIGHTLY is set.
func Nightly(t testing.TB) {
	t.Helper()
	if !IsNightly() {
		SkipExpected(t, "it runs with NIGHTLY=1")
	}
}

// NightlyIf calls Nightly if the condition holds. It suits the cases of a table.
func NightlyIf(t testing.TB, condition bool) {
	t.Helper()
	if condition {
		Nightly(t)
	}
}

// Repetitions returns how many seeds or rounds a test runs: nightly if NIGHTLY is set, and usual
// otherwise.
func Repetitions(usual, nightly int) int {
	if IsNightly() {
		return nightly
	}
	return usual
}
