package daemon

import (
	"maps"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/pki"
	"kvd/internal/testkit"
)

func TestCompactionIsSharedOnlyIfTheClusterWasCreatedWithIt(t *testing.T) {
	dir := t.TempDir()
	compacts := configured(t, append(flags(dir), "--auto-compaction-retention=5m")...)
	if got := sharedSettings(compacts); len(got) > 0 {
		t.Errorf("a line that was added manually is shared: %v", got)
	}
	testkit.Must(t, os.Mkdir(filepath.Join(dir, pki.TLSDirectory), 0o700))
	testkit.Must(t, os.WriteFile(filepath.Join(dir, pki.TLSDirectory, pki.SharedFile), nil, 0o600))
	if got := sharedSettings(compacts); !maps.Equal(got, map[string]string{"auto-compaction-mode": "periodic", "auto-compaction-retention": "5m"}) {
		t.Errorf("it shares %v", got)
	}
	if got := sharedSettings(configured(t, flags(dir)...)); len(got) > 0 {
		t.Errorf("a line that was taken out is shared: %v", got)
	}
}
