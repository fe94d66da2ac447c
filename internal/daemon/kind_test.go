package daemon

import (
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/config"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

// The proxy option decides only if the data directory is empty.
func TestDataDirectoryDecidesBetweenMemberAndProxy(t *testing.T) {
	for _, test := range []struct {
		holds, mode string
		want        datadir.Kind
	}{
		{"", "off", datadir.Empty},
		{"", "on", datadir.Proxy},
		{"", "readonly", datadir.Proxy},
		{"proxy", "off", datadir.Proxy},
		{"member", "on", datadir.Member},
		{"member", "off", datadir.Member},
	} {
		c := &config.Config{}
		c.Member.DataDir, c.Proxy.Mode = t.TempDir(), test.mode
		if test.holds != "" {
			testkit.Must(t, os.Mkdir(filepath.Join(c.Member.DataDir, test.holds), 0o700))
		}
		if got, err := KindOf(c); got != test.want || err != nil {
			t.Errorf("a directory with %q and proxy = %q: kind %d, %v, want %d", test.holds, test.mode, got, err, test.want)
		}
	}
}
