package provision

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/config"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

// The backup may be encrypted with a key that this host has not been told of.
func TestBackupIsNotInheritedFromAMemberThatTellsItsSettingsLate(t *testing.T) {
	file := &configFile{path: os.DevNull}
	testkit.Must(t, file.load())
	j := &join{setup: setup{options: &Options{}, config: file, data: &dataDirectory{}}}
	j.inheritLate(map[string]string{"backup": "s3://bucket", "autopilot": "true"})
	if want := []config.Setting{{Name: "autopilot", Value: "true"}}; !slices.Equal(file.planned, want) {
		t.Errorf("the host inherits %v, want %v", file.planned, want)
	}
}

func TestInheritedCredentialMustBeInTheUnit(t *testing.T) {
	dir := t.TempDir()
	script := "#!/bin/sh\necho '# LoadCredential=old:/a'\necho LoadCredentialEncrypted=backup-key:/b\n"
	testkit.WriteProgram(t, filepath.Join(dir, "systemctl"), script)
	t.Setenv("PATH", dir)
	j := &join{setup: setup{service: service{unit: "kvd"}}}
	for name, exists := range map[string]bool{"backup-key": true, "backup": false, "old": false} {
		if err := j.checkFiles(t.Context(), config.Setting{Name: backupKeyOption, Value: "credential:" + name}); (err == nil) != exists {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestJoinWaitsForTheFirstUpload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		check := func() error {
			return new(join).checkFiles(t.Context(), config.Setting{Name: backupOption, Value: "file://" + dir})
		}
		testkit.Contains(t, fmt.Sprint(check()), "holds no backup", "cannot upload")
		time.AfterFunc(3*time.Second, func() { testkit.Must(t, os.WriteFile(filepath.Join(dir, backup.IdentityName), nil, 0o600)) })
		testkit.Must(t, check())
	})
}

func TestInheritedBackupKeyMustBeReadableByTheService(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can act as another user")
	}
	key := config.Setting{Name: backupKeyOption, Value: filepath.Join(t.TempDir(), "key")}
	testkit.Must(t, os.WriteFile(key.Value, []byte(strings.Repeat("ab", 32)), 0o600))
	j := &join{setup: setup{data: &dataDirectory{}}}
	testkit.Must(t, j.checkFiles(t.Context(), key))
	j.data.Owner = &datadir.Owner{UID: 65534, GID: 65534}
	testkit.Contains(t, fmt.Sprint(j.checkFiles(t.Context(), key)), "(user 65534) cannot read")
}

func TestJoinWarnsOfABackupKeyWithoutATarget(t *testing.T) {
	var out fakeConsole
	j := &join{setup: setup{Console: &out, config: &configFile{path: os.DevNull}}}
	testkit.Must(t, j.config.load())
	j.warnAboutBackup(nil)
	if out.String() != "" {
		t.Errorf("a cluster without a backup causes the warning %s", out.String())
	}
	j.warnAboutBackup(map[string]string{backupKeyOption: "/etc/kvd/backup.key"})
	testkit.Contains(t, out.String(), "has backup-key-file but no backup target")
}
