// Package testkit provides helpers for the tests of both modules: error checks, polling, a log
// buffer, a CA, free ports, seeds, external programs, terminals and system call fault injection. It
// imports no other kvd package, and only tests import it.
package testkit

import (
	"os"
	"runtime"
	"strings"
	"testing"
)

// Must fails the test immediately if err is not nil.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Value is Must for a call that also returns a value:
//
//	data := testkit.Value(os.ReadFile(name))(t)
func Value[T any](v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		Must(t, err)
		return v
	}
}

// Contains reports a test error for each part that text does not contain.
func Contains(t testing.TB, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s\nlacks %q", text, part)
		}
	}
}

// Read returns the content of a file.
func Read(t testing.TB, path string) string {
	t.Helper()
	return string(Value(os.ReadFile(path))(t))
}

// LiveMemory returns the memory statistics after all garbage has been collected. That takes two cycles, because the
// contents of a sync.Pool survive one. Package testing fills such a pool when it matches the pattern of -run.
func LiveMemory() (stats runtime.MemStats) {
	runtime.GC()
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return stats
}
