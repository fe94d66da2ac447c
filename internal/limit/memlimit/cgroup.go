package memlimit

import (
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/base/bounded"
)

// cgroupLimit is a memory limit of a cgroup that contains this process.
type cgroupLimit struct {
	bytes int64
	file  string // the file in the cgroup's directory that sets the limit
	v1    bool
}

// lowestCgroupLimit returns the lowest limit that cgroupLimits finds, and the file that sets it. It
// returns 0 if there is no limit.
func lowestCgroupLimit(root string) (lowest int64, file string) {
	for _, l := range cgroupLimits(root) {
		if lowest == 0 || l.bytes < lowest {
			lowest, file = l.bytes, l.file
		}
	}
	return lowest, file
}

// cgroupLimits returns the memory limits of the process's cgroups and of their ancestors.
//
// A container often mounts only its own cgroup. Version 1 reports the limit of the hidden ancestors as
// hierarchical_memory_limit; version 2 has no equivalent.
func cgroupLimits(root string) (limits []cgroupLimit) {
	v1, v2 := cgroupDirs(root)
	add := func(l cgroupLimit) {
		if l.bytes > 0 && l.bytes < unlimited {
			limits = append(limits, l)
		}
	}
	for _, dir := range v2 {
		for _, name := range []string{"memory.max", "memory.high"} {
			file := filepath.Join(dir, name)
			add(cgroupLimit{bytes: numberIn(file), file: file})
		}
	}
	for _, dir := range v1 {
		file := filepath.Join(dir, "memory.limit_in_bytes")
		add(cgroupLimit{bytes: numberIn(file), file: file, v1: true})
	}
	// A hidden ancestor's usage cannot be read. The usage of the outermost visible cgroup is the
	// best estimate, so iterate from the outside in to attribute an inherited limit to that cgroup.
	for _, dir := range slices.Backward(v1) {
		inherited := memoryStat(dir)["hierarchical_memory_limit"]
		if !slices.ContainsFunc(limits, func(l cgroupLimit) bool { return l.bytes == inherited }) {
			add(cgroupLimit{bytes: inherited, file: filepath.Join(dir, "memory.stat"), v1: true})
		}
	}
	return limits
}

// cgroupDirs returns the directories of the process's memory cgroups and of their ancestors,
// innermost first. Some may not exist: a container can see the host's full cgroup path, although
// only the innermost cgroups are mounted.
func cgroupDirs(root string) (v1, v2 []string) {
	groups, err := bounded.ReadFile(filepath.Join(root, "proc/self/cgroup"))
	if err != nil {
		groups = []byte("0::/\n")
	}
	ancestors := func(mount, group string) (dirs []string) {
		for dir := filepath.Join("/", group); ; dir = filepath.Dir(dir) {
			dirs = append(dirs, filepath.Join(root, "sys/fs/cgroup", mount, dir))
			if dir == "/" {
				return dirs
			}
		}
	}
	for line := range strings.Lines(string(groups)) {
		_, rest, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ":")
		controllers, group, ok := strings.Cut(rest, ":")
		switch {
		case ok && controllers == "":
			v2 = append(ancestors("", group), ancestors("unified", group)...)
		case slices.Contains(strings.Split(controllers, ","), "memory"):
			v1 = ancestors("memory", group)
		}
	}
	return v1, v2
}

// numberIn returns the number in a file, or 0 if the file is missing or says "max".
func numberIn(path string) int64 {
	text, err := bounded.ReadFile(path)
	if err != nil {
		return 0
	}
	n, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	if err != nil {
		return 0
	}
	return n
}

// memoryStat returns the counters in a cgroup's memory.stat. It is empty if the file cannot be read.
func memoryStat(dir string) map[string]int64 {
	text, _ := bounded.ReadFile(filepath.Join(dir, "memory.stat"))
	counters := map[string]int64{}
	for line := range strings.Lines(string(text)) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		if n, err := strconv.ParseInt(value, 10, 64); err == nil {
			counters[name] = n
		}
	}
	return counters
}
