package listen

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"syscall"
	"time"

	"kvd/internal/base/clock"
)

// Follow reloads the credentials when their files change, until ctx is done. It polls the files at
// the given interval. It reloads them only after they have been stable for one interval, because a
// certificate and its key are rarely written at the same time.
//
// report receives the result of each reload. Unchanged files are not loaded again. After an error,
// the previous credentials stay in use until the files change again.
//
// Follow polls instead of using file notifications. Polling works on every file system and detects
// a changed symbolic link anywhere in the path, which is how Kubernetes and systemd rotate
// credentials. A poll takes a few microseconds.
func (c *Credentials) Follow(ctx context.Context, every time.Duration, report func(error)) error {
	var last string
	for range clock.Every(ctx, every) {
		if read, err := c.reloadIfChanged(&last); read {
			report(err)
		}
	}
	return nil
}

// reloadIfChanged reloads the files if they differ from the last load and have been stable since the
// previous poll.
func (c *Credentials) reloadIfChanged(last *string) (read bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	current := fingerprint(c.files)
	stable := current == *last
	*last = current
	// retry after a temporary error, such as too many open files
	if !stable || current == c.tried && !temporary(c.LoadError()) {
		return false, nil
	}
	return true, c.replaceLocked(c.files)
}

// fingerprint returns a string that changes whenever one of the files changes.
func fingerprint(f Files) string {
	var b strings.Builder
	files := []string{f.Cert, f.Key, f.ClientCert, f.ClientKey, f.AnonymousCert, f.AnonymousKey, f.TrustedCA, f.CRL}
	for _, file := range files {
		if file == "" {
			continue
		}
		info, err := os.Stat(file)
		if err != nil {
			fmt.Fprintf(&b, "%s: %v\n", file, err)
			continue
		}
		fmt.Fprintf(&b, "%s: %s\n", file, fileState(info))
	}
	return b.String()
}

// fileState describes one version of a file. It distinguishes versions even if the modification
// time is too coarse or was copied from another file.
func fileState(info fs.FileInfo) string {
	text := fmt.Sprint(info.Size(), info.ModTime().UnixNano(), info.Mode())
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		text += fmt.Sprint(" ", s.Dev, s.Ino, s.Ctim.Nano())
	}
	return text
}
