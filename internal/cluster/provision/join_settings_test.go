package provision

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"kvd/internal/config"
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
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "systemctl"), []byte(script), 0o700))
	t.Setenv("PATH", dir)
	j := &join{setup: setup{service: service{unit: "kvd"}}}
	for name, exists := range map[string]bool{"backup-key": true, "backup": false, "old": false} {
		if err := j.checkFiles(t.Context(), config.Setting{Name: backupKeyOption, Value: "credential:" + name}); (err == nil) != exists {
			t.Errorf("%s: %v", name, err)
		}
	}
}
