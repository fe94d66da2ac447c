package oracle

import (
	"bytes"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"time"
)

// awaitChildren waits until the processes that an ended process has started have ended, too.
// A killed member's child dies a moment later, and until then uses files that the test removes.
// The process must have led a group of its own.
func awaitChildren(leader int) {
	for syscall.Kill(-leader, 0) == nil && isGroupRunning(leader) {
		time.Sleep(time.Millisecond)
	}
}

// isGroupRunning tells whether a process of the group runs. A process that has ended belongs to the
// group until its parent asks for it, which not every PID 1 does.
func isGroupRunning(group int) bool {
	stats, err := filepath.Glob("/proc/[0-9]*/stat")
	if err != nil {
		return false
	}
	for _, path := range stats {
		stat, err := os.ReadFile(path)
		if err != nil {
			continue // it has ended
		}
		// "12 (a name) S 1 34 …": the state, the parent, the group.
		fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
		if len(fields) > 2 && string(fields[2]) == strconv.Itoa(group) && !bytes.Contains([]byte("ZX"), fields[0]) {
			return true
		}
	}
	return false
}
