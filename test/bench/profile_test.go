package main

import (
	"bytes"
	"os"
	"path/filepath"
	"runtime/pprof"
	"testing"

	"github.com/google/pprof/profile"

	"kvd/internal/testkit"
)

func TestMergedProfilesOmitTheBinaryPath(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"kvd-a.cpu.pprof", "kvd-b.cpu.pprof"} {
		var b bytes.Buffer
		testkit.Must(t, pprof.StartCPUProfile(&b))
		pprof.StopCPUProfile()
		testkit.Must(t, os.WriteFile(filepath.Join(dir, name), b.Bytes(), 0o644))
	}
	into := filepath.Join(dir, "merged")
	testkit.Must(t, mergeProfiles(into, filepath.Join(dir, "kvd-*.cpu.pprof")))
	data, err := os.ReadFile(into)
	testkit.Must(t, err)
	merged, err := profile.ParseData(data)
	testkit.Must(t, err)
	if len(merged.Mapping) == 0 {
		t.Error("the profile has no mapping for the binary")
	}
	for _, m := range merged.Mapping {
		if m.File != "" {
			t.Errorf("the profile names %s", m.File)
		}
	}
}
