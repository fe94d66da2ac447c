package subprocess

import (
	"bytes"
	"maps"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"kvd/internal/base/bounded"
)

const (
	stopGrace = 5 * time.Second // between SIGTERM and SIGKILL
	stopPoll  = 50 * time.Millisecond
)

// stopTree sends SIGTERM to a process and its descendants, and waits until they have exited. It kills
// those that remain after the grace period.
//
// A shell that is terminated leaves its current program running, so signaling only the root would not
// stop a script. A process group would reach the descendants too, but a command in its own group
// could not use the terminal, and would miss the signals that are sent to kvctl's group.
func stopTree(root *os.Process, grace time.Duration) {
	running := readProcesses()
	tree := processes{}
	if p, ok := running[root.Pid]; ok {
		tree[root.Pid] = p
	}
	// The root comes first, so that a script does not continue with its next line.
	signal := func(s syscall.Signal) {
		_ = root.Signal(s) // A process may have exited, or belong to another user.
		for pid := range tree {
			if pid != root.Pid {
				_ = syscall.Kill(pid, s)
			}
		}
	}
	tree.update(running)
	signal(syscall.SIGTERM)
	for deadline := time.Now().Add(grace); len(tree) > 0 && time.Now().Before(deadline); {
		time.Sleep(stopPoll)
		tree.update(readProcesses())
	}
	signal(syscall.SIGKILL)
}

type process struct {
	parent  int
	started string // tells a process from a later one with the same ID
}

// processes is a set of processes by their IDs.
type processes map[int]process

// update removes the processes that are no longer running, and adds the descendants of the others.
func (tree processes) update(running processes) {
	maps.DeleteFunc(tree, func(pid int, p process) bool { return running[pid].started != p.started })
	for before := -1; before != len(tree); {
		before = len(tree)
		for pid, p := range running {
			if _, isChild := tree[p.parent]; isChild {
				tree[pid] = p
			}
		}
	}
}

// readProcesses returns the running processes that /proc shows, without zombies.
func readProcesses() processes {
	const state, parent, started = 0, 1, 19 // fields of /proc/PID/stat after the name, which may contain spaces
	running := processes{}
	entries, _ := os.ReadDir("/proc") // Without /proc, stopTree reaches only the root.
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil {
			continue
		}
		stat, _ := bounded.ReadFile("/proc/" + entry.Name() + "/stat") // It is empty if the process has exited.
		fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
		if len(fields) <= started || fields[state] == "Z" {
			continue
		}
		if ppid, err := strconv.Atoi(fields[parent]); err == nil {
			running[pid] = process{ppid, fields[started]}
		}
	}
	return running
}
