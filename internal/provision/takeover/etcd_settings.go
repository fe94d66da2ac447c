package takeover

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/url"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"kvd/internal/base/bounded"
	"kvd/internal/base/prose"
	"kvd/internal/config"
	"kvd/internal/provision/units"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
)

const (
	etcdDefaultQuota        = 2 << 30
	etcdDefaultRequestBytes = 3 << 19
)

// settingsFile is a file that configures etcd. A missing file counts as empty.
type settingsFile struct {
	path              string
	original, current string
	isNew             bool // it did not exist at the takeover
}

// inspectEtcd returns the files that configure etcd, and an error for anything else that etcd needs and
// no longer has.
func (r *record) inspectEtcd(ctx context.Context) (files []settingsFile, problems []error) {
	_, reloadErr := units.Systemctl(ctx, "daemon-reload") // systemd lists only the drop-ins that it has loaded.
	unit, err := units.Show(ctx, r.Unit, "DropInPaths", "LoadState")
	problems = append(problems, reloadErr, err)
	if unit.Get("LoadState") == "masked" {
		problems = append(problems, fmt.Errorf("%s is masked; run \"systemctl unmask %[1]s\"", r.Unit))
	}
	for _, path := range r.EtcdNeeds {
		if !vfs.Exists(path) {
			problems = append(problems, fmt.Errorf("%s no longer exists; install etcd %s again", path, r.EtcdVersion))
		}
	}
	for path, resolved := range r.EtcdLinks {
		if !sameFile(path, resolved) {
			problems = append(problems, fmt.Errorf("%s no longer leads to %s, so etcd would not find its data; "+
				"restore the symbolic link", path, resolved))
		}
	}
	paths := slices.Clone(r.EtcdSettings)
	for path := range strings.FieldsSeq(unit.Get("DropInPaths")) {
		if name := filepath.Base(path); name != dropInName && name != holdName && !slices.Contains(paths, path) {
			paths = append(paths, path)
		}
	}
	for _, path := range paths {
		current, _ := bounded.ReadFile(path) // A missing file counts as empty.
		original, err := bounded.ReadFile(originalOf(path))
		files = append(files, settingsFile{path: path, original: string(original), current: string(current), isNew: err != nil})
	}
	return files, problems
}

// checkEdit returns an error if more than the quota has changed in a file. With other settings, etcd
// could serve an empty data directory. If etcd has failed to start with the original files, their
// content may differ, and only the checks of the new process remain.
func (r *record) checkEdit(f settingsFile) error {
	was, _ := cutQuota(f.original)
	now, _ := cutQuota(f.current)
	isNewDropIn := !slices.Contains(r.EtcdSettings, f.path)
	switch {
	case now == was, isNewDropIn && now == "[Service]", !isNewDropIn && r.EtcdFailed:
		return nil
	case f.isNew:
		return fmt.Errorf("%s was added after the takeover; move it away until after the rollback, "+
			"and run \"systemctl daemon-reload\"", f.path)
	}
	return fmt.Errorf("%s has changed since the takeover; restore it from %s, and repeat the change after the rollback",
		f.path, originalOf(f.path))
}

// quotaValue matches a number, a variable or a shell's arithmetic.
const quotaValue = `(?:-?\d+|\$\w+|\$\{[^}\n]+\}|\$\(\(.*?\)\))`

// quotaSetting matches etcd's quota as a line of its own, or within a line. It captures the value.
var quotaSetting = regexp.MustCompile(
	`(?m)^[ \t#]*(?:export |Environment=)?["']?(?:ETCD_QUOTA_BACKEND_BYTES=|quota-backend-bytes"?: *)["']?(` + quotaValue +
		`)["', \t]*$\n?` +
		`|(?:[ \t]|\\\n)*(?:--?quota-backend-bytes[= ]|\bETCD_QUOTA_BACKEND_BYTES=|quota-backend-bytes"?: *)` +
		`(` + quotaValue + `|"` + quotaValue + `"|'` + quotaValue + `')`)

// cutQuota returns the text of a settings file without the quota, and the quota, which is 0 unless it is a number.
func cutQuota(text string) (rest string, quota int64) {
	for line := range strings.Lines(text) {
		if m := quotaSetting.FindStringSubmatch(line); m != nil && !strings.HasPrefix(strings.TrimSpace(line), "#") {
			quota, _ = strconv.ParseInt(strings.Trim(m[1]+m[2], `"'`), 10, 64) // An error leaves the check to checkNewProcess.
		}
	}
	return strings.TrimSpace(quotaSetting.ReplaceAllString(text, "")), quota
}

// editedQuota returns etcd's quota after the edits in files. Another setting may override an edit, so
// checkNewProcess checks the quota again.
func editedQuota(quota int64, files []settingsFile) int64 {
	var edited int64
	for _, f := range files {
		_, was := cutQuota(f.original)
		if _, now := cutQuota(f.current); now != was {
			edited = cmp.Or(now, edited, etcdDefaultQuota)
		}
	}
	return cmp.Or(edited, quota)
}

// checkQuota returns an error if one request could make etcd raise NOSPACE, which stops writes on all members.
func checkQuota(databaseBytes, quota int64) error {
	if quota <= 0 || databaseBytes+min(etcdDefaultRequestBytes, quota/10) < quota {
		return nil
	}
	return fmt.Errorf("the database takes %s including free pages, and etcd's quota is %s, so etcd would stop the cluster's writes",
		prose.Bytes(databaseBytes), prose.Bytes(quota))
}

// checkListeners returns an error if etcd would serve none of the URLs on which kvd listens.
func checkListeners(kind string, ofKvd, ofEtcd []url.URL) error {
	for _, k := range ofKvd {
		for _, e := range ofEtcd {
			a, b := net.ParseIP(k.Hostname()), net.ParseIP(e.Hostname())
			mayBeSameHost := a == nil || b == nil || a.IsUnspecified() || b.IsUnspecified() || a.Equal(b)
			if k.Scheme == e.Scheme && k.Port() == e.Port() && mayBeSameHost {
				return nil
			}
		}
	}
	return fmt.Errorf("kvd listens for %s on %s, but etcd's settings from the takeover have %s", kind,
		strings.Join(config.URLStrings(ofKvd), ", "), strings.Join(config.URLStrings(ofEtcd), ", "))
}

// installedVersion returns the version of etcd's binary if that has been upgraded to another release
// line, and otherwise the version at the takeover.
func (r *record) installedVersion(ctx context.Context) string {
	const nobody = 65534 // The binary may be writable by etcd's user, so it must not run as root.
	ctx, cancel := context.WithTimeout(ctx, 6*requestTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, r.EtcdNeeds[0], "--version")
	cmd.Env = []string{}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	out, _ := cmd.Output() // A failure leaves no version to scan.
	var version string
	_, err := fmt.Sscanf(string(out), "etcd Version: %s", &version)
	if err != nil || member.ReleaseLine(version).Compare(member.ReleaseLine(r.EtcdVersion)) <= 0 {
		return r.EtcdVersion
	}
	return version
}
