package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"kvd/internal/storage/vfs"
)

// These are the working directory of the container image, and a file that only the image has. See packaging/image.
const (
	imageWorkDir = "/var/lib/etcd"
	imageMarker  = "/.kvd-image"
)

// InImage reports whether this process runs in the container image, with the image's working directory.
func InImage() bool {
	current, _ := os.Getwd()
	return inImage("/", current)
}

func inImage(root, workDir string) bool {
	return workDir == imageWorkDir && vfs.Exists(filepath.Join(root, imageMarker))
}

// bitnamiDirs returns the default data directories of Bitnami's image and its older versions.
func bitnamiDirs() []string { return []string{"/bitnami/etcd/data", "/opt/bitnami/etcd/data"} }

// CheckRelative rejects a relative data or WAL directory that was probably meant to be relative to
// /. That is the case if it would be created in the image's working directory, while the same path
// under / exists or lies in a volume. Some of etcd's images use / as their working directory, so
// after a switch from such an image, the data would be written outside its volume.
func CheckRelative(dirs ...string) error {
	if !InImage() {
		return nil
	}
	return checkRelative(imageWorkDir, "/", dirs)
}

func checkRelative(workDir, root string, dirs []string) error {
	for _, dir := range dirs {
		entries, _ := os.ReadDir(filepath.Join(workDir, dir))
		if dir == "" || filepath.IsAbs(dir) || len(entries) > 0 || inVolume(workDir, dir) {
			continue
		}
		if exists, _ := isDir(filepath.Join(root, dir)); exists && filepath.Clean(dir) != "." || inVolume(root, dir) {
			return fmt.Errorf("the relative path %s would be created in %s, but %s exists or is in a volume; "+
				"use an absolute path", dir, workDir, filepath.Join(root, dir))
		}
	}
	return nil
}

// CheckOtherImages rejects an empty data directory in the container image if there is a member where
// another etcd image keeps it by default. A container's settings do not name that place, because the
// image did. It also rejects a directory in the container's own layer if a volume for Bitnami's image would stay unused.
func CheckOtherImages(dataDir string) error {
	if !InImage() {
		return nil
	}
	return checkOtherImages("/", dataDir)
}

func checkOtherImages(root, dataDir string) error {
	if kind, err := Identify(dataDir); err != nil || kind != Empty {
		return nil // startup reports the error
	}
	// The last one is the default of etcd's images that start in /.
	for _, dir := range append(bitnamiDirs(), "/default.etcd") {
		dir = filepath.Join(root, dir)
		// A directory that only another user can read may hold a member, too.
		if kind, err := Identify(dir); kind == Member || errors.Is(err, os.ErrPermission) {
			return fmt.Errorf("kvd would start with an empty database in %s, but another etcd image has left its data in %s; "+
				"to serve that data, set ETCD_DATA_DIR=%[2]s (KVD_DATA_DIR if the command is kvd) and run as the data's owner; "+
				"to start empty, remove that data or its volume", dataDir, dir)
		}
	}
	if volume := BitnamiVolume(); volume != "" && futureMountPointOf(dataDir) == "/" {
		return fmt.Errorf("kvd would keep its data in %s, which is lost when the container is recreated, and not in the volume "+
			"for Bitnami's image; set ETCD_DATA_DIR=%s (KVD_DATA_DIR if the command is kvd), or remove that volume", dataDir, volume)
	}
	return nil
}

// futureMountPointOf is like MountPointOf for a directory that may not exist yet.
func futureMountPointOf(dir string) string {
	for MountPointOf(dir) == "" && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}
	return MountPointOf(dir)
}

// BitnamiVolume returns the data directory of Bitnami's image if this is kvd's image and has a volume for
// that directory. Otherwise it returns "".
func BitnamiVolume() string {
	if !InImage() {
		return ""
	}
	for _, dir := range bitnamiDirs() {
		// A volume at /opt says nothing about Bitnami.
		for at := dir; strings.Contains(at, "bitnami"); at = filepath.Dir(at) {
			if MountPointOf(at) == at {
				return dir
			}
		}
	}
	return ""
}

// inVolume reports whether base/dir, or any of its parents below base, is a mount point.
func inVolume(base, dir string) bool {
	for ; filepath.IsLocal(dir) && dir != "."; dir = filepath.Dir(dir) {
		if IsMountPoint(filepath.Join(base, dir)) {
			return true
		}
	}
	return false
}
