package structure_test

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// RHEL's SELinux policy does not let systemd mount over files such as /etc/shadow, and the unit then fails to start.
// Debian's policy, which test/system boots, does. Try a new path under RHEL's policy before you add it here.
func TestUnitsMountOnlyWhereSELinuxAllowsIt(t *testing.T) {
	allowed := strings.Fields(`/bin /lib /lib64 /usr/bin /usr/bin/kvctl /usr/lib /usr/lib64 /usr/local/bin /dev/mqueue /dev/shm
		/etc/hosts /etc/localtime /etc/nsswitch.conf /etc/resolv.conf /etc/kvctl/%i:/run/kvd.renew/%i/files
		/run /var/backups/kvd /var/lib/kvd`)
	mounts := regexp.MustCompile(`(?m)^(?:\w+Paths|TemporaryFileSystem)=(.*)`)
	units := testkit.Value(filepath.Glob("../../../systemd/*.service"))(t)
	if len(units) == 0 {
		t.Fatal("there are no units")
	}
	for _, unit := range units {
		for _, setting := range mounts.FindAllStringSubmatch(testkit.Read(t, unit), -1) {
			for path := range strings.FieldsSeq(setting[1]) {
				if !slices.Contains(allowed, strings.TrimLeft(path, "-+")) {
					t.Errorf("%s mounts over %s", filepath.Base(unit), path)
				}
			}
		}
	}
}
