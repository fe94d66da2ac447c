// This file lets the previous release's tests of the manual continue after an example that differs.

package docs

import (
	"fmt"
	"path/filepath"
	"testing"
)

// reportExample reports an example as a subtest; see gotest.Mismatch.
func reportExample(t *testing.T, format, file string, line int, command, want, got string) {
	t.Run(fmt.Sprintf("%s:%d", filepath.Base(file), line), func(t *testing.T) {
		t.Logf("MISMATCH:\n"+format, file, line, command, want, got)
	})
}
