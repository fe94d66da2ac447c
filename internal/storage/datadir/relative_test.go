package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

func TestRelativePathThatMissesItsVolumeIsRejected(t *testing.T) {
	work, root := t.TempDir(), t.TempDir()
	for _, dir := range []string{root + "/default.etcd", root + "/used/member", work + "/used/member"} {
		testkit.Must(t, os.MkdirAll(dir, Mode))
	}
	for _, c := range []struct {
		root, dir string
		rejected  bool
	}{
		{root, "default.etcd", true},
		{"/", "proc/data", true}, // /proc is a mount point.
		{root, "used", false},
		{root, "new", false},
		{root, ".", false},
		{root, "", false},
		{root, filepath.Join(root, "default.etcd"), false},
	} {
		if err := checkRelative(work, c.root, []string{c.dir}); (err != nil) != c.rejected {
			t.Errorf("%q: got %v", c.dir, err)
		}
	}
}

func TestImageDoesNotBootstrapBesideDataOfAnotherImage(t *testing.T) {
	for _, dir := range []string{"/bitnami/etcd/data", "/opt/bitnami/etcd/data", "/default.etcd"} {
		root, empty, used := t.TempDir(), t.TempDir(), t.TempDir()
		testkit.Must(t, os.MkdirAll(root+dir, Mode))
		testkit.Must(t, checkOtherImages(root, empty))

		testkit.Must(t, errors.Join(os.Mkdir(root+dir+"/member", Mode), os.Mkdir(used+"/member", Mode)))
		testkit.Contains(t, fmt.Sprint(checkOtherImages(root, empty)), "ETCD_DATA_DIR="+root+dir)
		testkit.Must(t, errors.Join(checkOtherImages(root, root+dir), checkOtherImages(root, used)))
	}
}

// etcd's units often have the image's working directory.
func TestHostWithTheWorkingDirectoryOfTheImageIsNotTheImage(t *testing.T) {
	root := t.TempDir()
	if inImage(root, imageWorkDir) {
		t.Error("a host counts as the image")
	}
	testkit.Must(t, os.WriteFile(root+imageMarker, nil, 0o600))
	if !inImage(root, imageWorkDir) {
		t.Error("the image is not recognized")
	}
}
