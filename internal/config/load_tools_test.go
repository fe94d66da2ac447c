package config

import (
	"os"
	"testing"
)

func TestInstanceUsesWALDirFromItsOwnFile(t *testing.T) {
	read := func(name string) ([]byte, error) {
		if name == "/etc/kvd/b.toml" {
			return []byte("wal-dir = '/disk/b'\n"), nil
		}
		return nil, os.ErrNotExist
	}
	for dataDir, want := range map[string]string{"/var/lib/kvd/b": "/disk/b", "/srv/b": "", "/var/lib/kvd": ""} {
		if got := WALDirOf(dataDir, nil, read); got != want {
			t.Errorf("%s: %q, want %q", dataDir, got, want)
		}
	}
}
