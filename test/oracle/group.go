package oracle

import (
	"bytes"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"time"
)

// awaitChildren waits until the children of an exited process have exited too. A killed member's child dies a
// moment after the member, and until then uses files that the test removes. The process must have been the leader
// of its process group.
func awaitChildren(leader int) {
	for syscall.Kill(-leader, 0) == nil && isGroupRunning(leader) {
		time.Sleep(time.Millisecond)
	}
}

// isGroupRunning reports whether any process of the group is running. It ignores zombies, which stay in the group
// if PID 1 does not reap them.
func isGroupRunning(group int) bool {
	stats, err := filepath.Glob("/proc/[0-9]*/stat")
	if err != nil {
		return false
	}
	for _, path := range stats {
		stat, err := os.ReadFile(path)
		if err != nil {
			continue // it has exited
		}
		// "12 (a name) S 1 34 …": the state, the parent, the group.
		fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
		if len(fields) > 2 && string(fields[2]) == strconv.Itoa(group) && !bytes.Contains([]byte("ZX"), fields[0]) {
			return true
		}
	}
	return false
}
