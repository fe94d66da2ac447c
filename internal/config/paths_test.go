package config

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func loadAtHome(args ...string) (*Config, error) {
	return Load(args, []string{"HOME=/home/ann"}, func(string) ([]byte, error) { return nil, fs.ErrNotExist })
}

func TestUnexpandedPathsAreRejected(t *testing.T) {
	t.Chdir(t.TempDir())
	namesAPath := regexp.MustCompile(`-(file|dir|socket|outputs|cert|cacert|key)$`)
	flags := []string{"--auth-token=jwt,sign-method=RS256,pub-key=", "--log-outputs=stderr,"}
	for _, o := range table(new(Config)) {
		if _, isSwitch := o.value.(boolean); namesAPath.MatchString(o.name) && !isSwitch {
			flags = append(flags, "--"+o.name+"=")
		}
	}
	if len(flags) < 20 {
		t.Fatalf("only %q name paths", flags)
	}
	for _, flag := range flags {
		for _, home := range []string{"~", "$HOME", "${HOME}"} {
			if _, err := loadAtHome(flag + home + "/x"); err == nil || !strings.Contains(err.Error(), "write the full path, like /home/ann/x") {
				t.Errorf("%s%s/x: %v", flag, home, err)
			}
		}
	}
}

func TestDataInADirectoryNamedTildeStaysInUse(t *testing.T) {
	t.Chdir(t.TempDir())
	if _, err := loadAtHome("--data-dir=~/kvd"); err == nil || !strings.Contains(err.Error(), "under the directory where it was started") {
		t.Errorf("started elsewhere: %v", err)
	}
	testkit.Must(t, os.MkdirAll("~/kvd", 0o700))
	c := testkit.Value(loadAtHome("--data-dir=~/kvd"))(t)
	if c.Member.DataDir != "~/kvd" || !slices.ContainsFunc(c.Warnings, func(w string) bool { return strings.Contains(w, `a directory named "~" in the working directory`) }) {
		t.Errorf("data-dir is %q, with the warnings %q", c.Member.DataDir, c.Warnings)
	}
}
