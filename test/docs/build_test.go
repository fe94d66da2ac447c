package docs

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestPlainBuildHasTheReleaseVersionAndProfile builds kvd without the Makefile and looks for the
// version of VERSION and for the profile.
func TestPlainBuildHasTheReleaseVersionAndProfile(t *testing.T) {
	version := testkit.Value(os.ReadFile("../../VERSION"))(t)
	program := filepath.Join(t.TempDir(), "kvd")
	run := func(name string, args ...string) string {
		cmd := exec.CommandContext(t.Context(), name, args...)
		cmd.Dir = "../.."
		// With the flags of "make build", the compiled packages are already in the cache.
		cmd.Env = append(os.Environ(), "GOFLAGS=-buildvcs=false -trimpath -tags=grpcnotrace "+os.Getenv("BUILDFLAGS"), "CGO_ENABLED=0")
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s %q: %v\n%s", name, args, err, out)
		}
		return string(out)
	}
	run("go", "build", "-o", program, "./cmd/kvd")
	if said := run(program, "version"); !strings.HasPrefix(said, "kvd Version: "+string(version)) {
		t.Errorf("it says\n%s", said)
	}
	if settings := run("go", "version", "-m", program); !strings.Contains(settings, "default.pgo") {
		t.Errorf("built without the profile:\n%s", settings)
	}
}
