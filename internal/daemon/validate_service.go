package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"kvd/internal/config"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
)

// validateResources returns the problems that can be detected only with the service's own user and
// sandbox. It also reports settings that an unattended restart must not apply.
func validateResources(c *config.Config) config.Errors {
	v := &validation{config: c, asService: true}
	_, err := listen.ConnectionLimit()
	v.report("LimitNOFILE=", err)
	for _, output := range c.Log.Outputs {
		if !slices.Contains([]string{"default", "stderr", "stdout", "systemd/journal"}, output) {
			v.report("log-outputs", checkWritable(output))
		}
	}
	for _, u := range slices.Concat(c.SocketURLs(systemd.SocketClient), c.SocketURLs(systemd.SocketPeer)) {
		// Skip an existing socket, because it may belong to systemd and be in a directory that the
		// service cannot write.
		network, path := listen.Address(u)
		isFile := network == "unix" && !strings.HasPrefix(path, "@")
		if isFile && unix.Access(path, unix.F_OK) != nil {
			v.report(u.String(), checkWritable(path))
		}
	}
	o := identityOptions(c)
	paths := o.Paths()
	segments, _ := fs.Glob(os.DirFS(paths.Log), "*.wal") // The data-dir check reports an unreadable directory.
	if unix.Access(paths.Database, unix.F_OK) == nil {
		v.report("data-dir", checkWritable(paths.Database))
		if len(segments) == 0 {
			v.report("wal-dir", fmt.Errorf("%s has no WAL for the database %s; move the WAL there while the member is stopped",
				paths.Log, paths.Database))
		} else {
			v.report("wal-dir", checkWritable(filepath.Join(paths.Log, segments[len(segments)-1])))
		}
	}
	if c.Unsafe.ForceNewCluster && !paths.Forced() {
		v.report("force-new-cluster", errors.New("a restart would remove all other members from the cluster; "+
			"remove the option, or restart with systemctl if that is intended"))
	}
	return v.faults
}

// checkWritable returns an error if a file can be neither written nor created.
func checkWritable(path string) error {
	if awaitsSystemd(path) {
		return nil
	}
	err := unix.Access(path, unix.W_OK)
	if errors.Is(err, fs.ErrNotExist) {
		err = unix.Access(filepath.Dir(path), unix.W_OK)
	}
	if err != nil {
		return fmt.Errorf("the service cannot write %s: %w", path, err)
	}
	return nil
}

// awaitsSystemd reports whether path lies in one of the unit's directories that systemd has yet to
// create, or to give to the service's user. The check leaves that to the next start.
func awaitsSystemd(path string) bool {
	for _, kind := range []string{"STATE", "RUNTIME", "CACHE", "LOGS"} {
		for _, dir := range filepath.SplitList(os.Getenv(kind + "_DIRECTORY")) {
			if !strings.HasPrefix(filepath.Clean(path)+"/", dir+"/") {
				continue
			}
			var info unix.Stat_t
			err := unix.Stat(dir, &info)
			if errors.Is(err, fs.ErrNotExist) || err == nil && int(info.Uid) != os.Geteuid() {
				return true
			}
		}
	}
	return false
}
