package testkit

import (
	"crypto/fips140"
	"os"
	"os/exec"
	"testing"
)

// InFIPSOnlyMode runs the body of a top-level test with GODEBUG=fips140=only. The mode is fixed
// when a process starts, so the test is run again in a child process.
func InFIPSOnlyMode(t *testing.T, body func()) {
	t.Helper()
	if fips140.Enforced() {
		body()
		return
	}
	cmd := exec.CommandContext(t.Context(), Value(os.Executable())(t), "-test.v", "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), "GODEBUG=fips140=only")
	output, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("with GODEBUG=fips140=only: %v\n%s", err, output)
	}
	Contains(t, string(output), "--- PASS: "+t.Name())
}
