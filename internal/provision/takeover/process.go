package takeover

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/bootstrap"
)

// process is a running etcd member.
type process struct {
	pid      string
	procDir  string // its directory in procfs
	binary   string
	unit     string // the system service that it belongs to, or ""
	isolated bool   // it has its own root directory or network, as in a container
	args     []string
	environ  []string
	dir      string // the working directory
	uid      string
	gids     []string // the primary group, followed by the supplementary groups
}

// findEtcd returns the etcd member that runs on this host. If several run, the unit argument
// selects one. proc is the mount point of procfs.
func findEtcd(proc, unit string) (process, error) {
	dirs, err := filepath.Glob(filepath.Join(proc, "[0-9]*"))
	if err != nil {
		return process{}, err
	}
	var found, isolated []process
	for _, dir := range dirs {
		switch p, ok := readProcess(dir); {
		case !ok || unit != "" && p.unit != unitName(unit):
		case p.isolated:
			isolated = append(isolated, p)
		default:
			found = append(found, p)
		}
	}
	switch {
	case len(found) > 1:
		var names []string
		for _, p := range found {
			names = append(names, fmt.Sprintf("process %s in %q", p.pid, p.unit))
		}
		return process{}, fmt.Errorf("several etcd members run on this host (%s); choose one with --unit", strings.Join(names, ", "))
	case len(found) == 1 && found[0].unit == "":
		return process{}, fmt.Errorf("etcd (process %s) does not run as a systemd system service; "+
			"migrate it manually, as the guide \"Migrating from etcd\" describes", found[0].pid)
	case len(found) == 1:
		return found[0], nil
	case len(isolated) > 0:
		return process{}, fmt.Errorf("etcd (process %s) runs in a container; replace its image with kvd's instead", isolated[0].pid)
	case unit != "":
		return process{}, fmt.Errorf("no etcd member runs in %s; start it, or check the name with \"systemctl status\"", unitName(unit))
	}
	return process{}, errors.New("no etcd member runs on this host; " +
		"the command reads the settings from the running process, so start etcd first")
}

// readProcess returns the process in a directory of procfs, and whether it is an etcd member.
func readProcess(dir string) (process, bool) {
	binary, err := os.Readlink(filepath.Join(dir, "exe"))
	binary = strings.TrimSuffix(binary, " (deleted)") // after a package upgrade
	args := readList(dir, "cmdline", "\x00")
	isNamedEtcd := len(args) > 0 && (isEtcd(binary) || isEtcd(args[0]))
	if err != nil || !isNamedEtcd || filepath.Base(binary) == "kvd" {
		return process{}, false
	}
	if len(args) > 1 && !strings.HasPrefix(args[1], "-") { // a gateway, a gRPC proxy or a wrapper script
		return process{}, false
	}
	p := process{pid: filepath.Base(dir), procDir: dir, binary: binary, args: args[1:], environ: readList(dir, "environ", "\x00")}
	p.dir, err = os.Readlink(filepath.Join(dir, "cwd"))
	if err != nil {
		return process{}, false // The process has exited.
	}
	self := filepath.Join(filepath.Dir(dir), "self")
	shares := func(name string) bool { return sameFile(filepath.Join(dir, name), filepath.Join(self, name)) }
	p.isolated = !shares("root") || !shares("ns/net")
	p.unit = serviceOf(readList(dir, "cgroup", "\n"))
	for _, line := range readList(dir, "status", "\n") {
		switch f := strings.Fields(line); {
		case len(f) < 2:
		case f[0] == "Uid:":
			p.uid = f[1]
		case f[0] == "Gid:":
			p.gids = append(p.gids, f[1])
		case f[0] == "Groups:":
			p.gids = append(p.gids, f[1:]...)
		}
	}
	return p, true
}

// hasOpen reports whether the process has a member's database open, and a file in its WAL directory.
func (p process) hasOpen(paths bootstrap.Paths) bool {
	files, _ := filepath.Glob(filepath.Join(p.procDir, "fd", "*")) // The pattern is valid.
	isDatabase := func(file string) bool { return sameFile(file, paths.Database) }
	isSegment := func(file string) bool {
		target, _ := os.Readlink(file) // The file may have been closed.
		return filepath.Ext(target) == ".wal" && sameFile(file, filepath.Join(paths.Log, filepath.Base(target)))
	}
	return slices.ContainsFunc(files, isDatabase) && slices.ContainsFunc(files, isSegment)
}

// isEtcd reports whether a path names the etcd server, possibly with a version as in etcd-3.5.16.
func isEtcd(program string) bool {
	rest, ok := strings.CutPrefix(filepath.Base(program), "etcd")
	return ok && strings.Trim(rest, "-_.v0123456789") == ""
}

// readList returns the elements of a file of procfs, or nil if the file cannot be read.
func readList(dir, name, terminator string) []string {
	content, err := bounded.ReadFile(filepath.Join(dir, name))
	if err != nil || len(content) == 0 {
		return nil
	}
	return strings.Split(strings.TrimSuffix(string(content), terminator), terminator)
}

func sameFile(a, b string) bool {
	first, _ := os.Stat(a) // SameFile returns false for nil.
	second, _ := os.Stat(b)
	return os.SameFile(first, second)
}

// serviceOf returns the system service that the lines of a cgroup file name, or "".
func serviceOf(cgroups []string) string {
	for _, line := range cgroups {
		f := strings.SplitN(line, ":", 3)
		if len(f) != 3 {
			continue
		}
		controller, group := f[1], f[2]
		isSystemd := controller == "" || controller == "name=systemd"
		if isSystemd && strings.HasSuffix(group, ".service") && !strings.Contains(group, "/user.slice/") {
			return path.Base(group)
		}
	}
	return ""
}

// unitName adds the suffix that users may omit.
func unitName(name string) string { return strings.TrimSuffix(name, ".service") + ".service" }

// account is the user that etcd runs as.
type account struct {
	*user.User
	groups []*user.Group // the primary group comes first
}

// account looks up the process's user and groups.
func (p process) account() (account, error) {
	u, err := user.LookupId(p.uid)
	if err != nil {
		return account{}, fmt.Errorf("etcd's user is not in /etc/passwd (%w); "+
			"kvd must run as the same user, so give %s a local User= instead of DynamicUser= or a network account",
			err, p.unit)
	}
	a := account{User: u}
	for i, gid := range p.gids {
		group, err := user.LookupGroupId(gid)
		if err != nil {
			return account{}, fmt.Errorf("one of etcd's groups is not in /etc/group (%w); add it, or remove it from %s", err, p.unit)
		}
		if slices.Index(p.gids, gid) == i {
			a.groups = append(a.groups, group)
		}
	}
	return a, nil
}

func (a account) isRoot() bool { return a.Uid == "0" }
