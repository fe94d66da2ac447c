package daemon

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

func TestAServiceDoesNotBootstrapBesideItsData(t *testing.T) {
	root := t.TempDir()
	t.Setenv("STATE_DIRECTORY", filepath.Join(root, "kvd-rejoin"))
	testkit.Must(t, start(t, flags(root+"/data")...).stop(t))

	c := configured(t, flags(root+"/other")...)
	err := run(t, Inputs{Config: c}).wait(t)
	if _, permanent := errors.AsType[*ConfigError](err); !permanent {
		t.Fatalf("got %v", err)
	}
	testkit.Contains(t, err.Error(), "/data, which still exists", "/other holds no member")
	testkit.Contains(t, fmt.Sprint(Validate(c)), err.Error())
	if _, err := os.Stat(root + "/other"); err == nil {
		t.Error("the rejected start has created its data directory")
	}

	testkit.Must(t, os.CopyFS(root+"/other", os.DirFS(root+"/data")))
	testkit.Must(t, start(t, flags(root+"/other")...).stop(t))
	err = run(t, Inputs{Config: configured(t, flags(root+"/data")...)}).wait(t)
	testkit.Contains(t, fmt.Sprint(err), "/data holds older data")
}

func TestAMemberServesIfItCannotSaveTheRecord(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "kvd-rejoin")
	t.Setenv("STATE_DIRECTORY", dir)
	testkit.Must(t, os.Symlink("gone", dir))
	d := start(t, flags(t.TempDir())...)
	testkit.Contains(t, d.log.String(), "failed to save the service's record")
}
