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
// The step unit/race passes -short, because the race detector would multiply the running time of such a
// test without covering more concurrency. Call Slow as the test's first statement.
func Slow(t testing.TB) {
	t.Helper()
	if testing.Short() {
		SkipExpected(t, SlowReason)
	}
}

// IsLong reports whether LONG is set, as by "make ci LONG=1". Tests then run all
// their seeds and variants instead of a sample. The variable lacks the prefix KVD_, with which kvd
// would read it as an option.
func IsLong() bool { return os.Getenv("LONG") != "" }

// Long marks a long test or subtest whose scenario a shorter one also covers. It skips the test
// unless LONG is set.
func Long(t testing.TB) {
	t.Helper()
	if !IsLong() {
		SkipExpected(t, "it runs with LONG=1")
	}
}

// LongIf calls Long if the condition holds. It suits the cases of a table.
func LongIf(t testing.TB, condition bool) {
	t.Helper()
	if condition {
		Long(t)
	}
}

// Repetitions returns how many seeds or rounds a test runs: long if LONG is set, and usual
// otherwise.
func Repetitions(usual, long int) int {
	if IsLong() {
		return long
	}
	return usual
}
