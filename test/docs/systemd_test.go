package docs

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestDropInsAvoidTheSpecifierThatNeedsSystemd251(t *testing.T) {
	for _, path := range documents(t) {
		for _, line := range lines(t, path) {
			if strings.HasPrefix(line, "Environment=") && strings.Contains(line, "%d") {
				t.Errorf("%s: systemd 247 ignores %s", path, line)
			}
		}
	}
}

// A unit that is only disabled is still started by any unit that wants it.
func TestTheDebianMigrationRecipeMasksEtcd(t *testing.T) {
	testkit.Need(t, "systemd", "systemctl")
	host := t.TempDir()
	units := filepath.Join(host, "lib/systemd/system")
	testkit.Must(t, os.MkdirAll(units, 0o755))
	unit := "[Service]\nExecStart=/usr/bin/etcd\n[Install]\nWantedBy=multi-user.target\n"
	testkit.Must(t, os.WriteFile(filepath.Join(units, "etcd.service"), []byte(unit), 0o644))
	guide := lines(t, "../../docs/guides/migrating-from-etcd.md")
	for _, line := range guide[slices.Index(guide, "### Restore an etcd snapshot"):] {
		if strings.HasPrefix(line, "systemctl ") && strings.HasSuffix(line, " etcd") {
			args := strings.Fields(strings.Replace(line, "--now", "", 1))[1:]
			testkit.Output(t, "systemctl", append([]string{"--root=" + host}, args...)...)
		}
	}
	testkit.Contains(t, testkit.Output(t, "systemctl", "--root="+host, "list-unit-files", "etcd.service"), "masked")
}
