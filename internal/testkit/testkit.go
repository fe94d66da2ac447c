// Package testkit has what the tests of both modules share: checks of errors, waiting
// for conditions, a log buffer, a certificate authority, free ports, seeds, other programs,
// terminals and failing system calls. It imports nothing of kvd, and only tests import it.
package testkit

import (
	"os"
	"strings"
	"testing"
)

// Must ends the test if err is not nil.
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

// Contains reports each part that a text lacks.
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
