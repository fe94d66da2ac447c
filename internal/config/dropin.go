package config

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
)

// DropInVariable has no effect. It is accepted because existing hosts have a systemd drop-in that sets it, and an
// unknown variable would keep their members from starting.
const DropInVariable = "KVD_CONFIG_NEEDS_1_12"

// DropInDir returns the directory whose *.toml files are read together with a configuration file.
func DropInDir(file string) string { return file + ".d" }

// ClusterFile returns the path of the drop-in file that "kvd cluster" writes for a configuration file.
func ClusterFile(file string) string { return filepath.Join(DropInDir(file), "cluster.toml") }

// overridesClusterFile reports whether a value in another file takes precedence over the one in ClusterFile.
// The member's identity and its TLS settings never yield, because an old template could restore others.
func overridesClusterFile(option, value string) bool {
	switch option {
	case "spare", "leader-priority":
		return true
	case "listen-client-urls", "advertise-client-urls":
		return !strings.Contains(value, "http://")
	}
	return IsInherited(option)
}

// Preview is like LoadForTools for a configuration file, as if the files in texts had that content.
// They may be the file itself and its drop-in files, and need not exist yet.
func Preview(file string, environ []string, texts map[string][]byte) (*Config, error) {
	l := newLoader(environ)
	l.forTool = true
	l.previewed = slices.DeleteFunc(slices.Collect(maps.Keys(texts)), func(name string) bool { return name == file })
	line := l.parseArgs([]string{"--config-file=" + file})
	l.readFile(func(name string) ([]byte, error) {
		if text, ok := texts[name]; ok {
			return text, nil
		}
		return bounded.ReadConfig(name)
	}, line)
	return l.finish(line, defaultHost)
}

// listDropIns returns the paths of a configuration file's drop-in files, in lexical order.
func listDropIns(file string) (paths []string, err error) {
	dir := DropInDir(file)
	if _, err := os.Lstat(dir); err != nil {
		return nil, nil // there is no directory; a dangling link fails below
	}
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), ".toml") && !strings.HasPrefix(e.Name(), ".") {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
	}
	return paths, err
}

// warnAboutIgnoredDropIns names the files in the drop-in directory that are not read, except hidden
// files and copies such as a.toml.bak.
func (c *Config) warnAboutIgnoredDropIns() {
	if c.File == "" {
		return
	}
	dir := DropInDir(c.File)
	entries, _ := os.ReadDir(dir) // parseFiles reports an error.
	for _, e := range entries {
		if !strings.Contains(e.Name(), ".toml") && !strings.HasPrefix(e.Name(), ".") {
			c.warn("%s is ignored, because its name does not end in .toml", filepath.Join(dir, e.Name()))
		}
	}
}

// Fingerprint returns a text that changes whenever the configuration file or a drop-in file is written, replaced,
// added or removed, or gets other permissions. It ignores pipes and devices, which cannot be read again.
func (c *Config) Fingerprint() string {
	file := cmp.Or(c.File, DefaultFile)
	dropIns, err := listDropIns(file)
	text := fmt.Sprintln(dropIns, err)
	for _, path := range append(dropIns, file) {
		var info unix.Stat_t
		if unix.Stat(path, &info) == nil && info.Mode&unix.S_IFMT == unix.S_IFREG {
			text += fmt.Sprintln(info.Ino, info.Size, info.Ctim)
		}
	}
	return text
}

// hasDropIns reports whether a configuration file has drop-in files, or may have.
func hasDropIns(file string) bool {
	paths, err := listDropIns(file)
	return len(paths) > 0 || err != nil
}

// parseFiles applies the options in a configuration file, whose content is data, and in its drop-in
// files. The files form one layer; see assignFromFile.
func (l *loader) parseFiles(read ReadFile, name string, data []byte) {
	l.config.File = name
	l.parseFile(name, data)
	found, err := listDropIns(name)
	if err != nil {
		l.rejectFile(atFile(DropInDir(name), position{}).newError("", fmt.Sprintf("cannot read the directory: %v", err), ""))
	}
	l.config.DropIns = slices.Compact(slices.Sorted(slices.Values(append(found, l.previewed...))))
	ordered := slices.Clone(l.config.DropIns)
	if at := slices.Index(ordered, ClusterFile(name)); at >= 0 { // It goes last, because it may yield to the others.
		ordered = append(slices.Delete(ordered, at, at+1), ClusterFile(name))
	}
	for _, path := range ordered {
		from := atFile(path, position{})
		data, err := read(path)
		if err != nil {
			l.rejectFile(from.newError("", fmt.Sprintf("cannot read the file: %v", err), ""))
			continue
		}
		l.parseFile(path, data)
		if l.etcdFile {
			l.rejectFile(from.newError("", "drop-in files cannot be combined with etcd's configuration format",
				"convert it with: kvd import-config"))
			return
		}
	}
}
