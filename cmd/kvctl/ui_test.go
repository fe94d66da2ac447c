package main

import (
	"path/filepath"
	"strings"
	"testing"
)

// The flag --endpoints is rejected while the variable is set.
func TestUIHintNamesASocketAsTheEndpointsWereGiven(t *testing.T) {
	t.Parallel()
	socket := "unix://" + filepath.Join(t.TempDir(), "none")
	if r := runWith([]string{"TERMINAL=1", "KVCTL_ENDPOINTS=" + socket}, "", []string{"ui"}); !strings.Contains(r.errs, "KVCTL_ENDPOINTS=unix:///PATH") {
		t.Errorf("with the variable: %s", r.errs)
	}
	if r := runWith([]string{"TERMINAL=1"}, "", []string{"ui", "--endpoints", socket}); !strings.Contains(r.errs, "--endpoints unix:///PATH") {
		t.Errorf("with the flag: %s", r.errs)
	}
}
