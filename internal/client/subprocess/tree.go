package subprocess

import (
	"bytes"
	"context"
	"maps"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
)

const (
	stopGrace = 5 * time.Second // between SIGTERM and SIGKILL
	stopPoll  = 50 * time.Millisecond
)

// processTree is a process and its descendants.
//
// A shell that is terminated leaves its current program running, so the root's exit does not end a
// script. A process group would cover the descendants too, but a command in its own group could not
// use the terminal, and would miss the signals that are sent to kvctl's group.
type processTree struct {
	root    *os.Process
	running processes
}

func treeOf(root *os.Process) processTree {
	all := readProcesses()
	t := processTree{root, processes{}}
	if p, ok := all[root.Pid]; ok {
		t.running[root.Pid] = p
	}
	t.running.update(all)
	return t
}

// await waits until all processes have exited, or until ctx is done.
func (t processTree) await(ctx context.Context) {
	for len(t.running) > 0 && clock.Sleep(ctx, stopPoll) == nil {
		t.running.update(readProcesses())
	}
}

// stop sends SIGTERM to all processes, and waits until they have exited. It kills those that remain after the grace period.
func (t processTree) stop(grace time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	t.signal(syscall.SIGTERM)
	t.await(ctx)
	t.signal(syscall.SIGKILL)
}

// signal begins with the root, so that a script does not continue with its next line.
func (t processTree) signal(s syscall.Signal) {
	_ = t.root.Signal(s) // A process may have exited, or belong to another user.
	for pid := range t.running {
		if pid != t.root.Pid {
			_ = syscall.Kill(pid, s)
		}
	}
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
	entries, _ := os.ReadDir("/proc") // Without /proc, a tree has only its root.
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
