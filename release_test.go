package kvd

import (
	"os"
	"strings"
	"testing"
)

func TestReleaseDefaultsToTheVersionFile(t *testing.T) {
	file, err := os.ReadFile("VERSION")
	if err != nil {
		t.Fatal(err)
	}
	if v, commit := Release("", ""); v == "" || v+"\n" != string(file) || commit == "" || strings.Contains(v, "\n") {
		t.Errorf("%q, %q", v, commit)
	}
	if v, commit := Release("9.8.7", "abc"); v != "9.8.7" || commit != "abc" {
		t.Errorf("%q, %q", v, commit)
	}
}
