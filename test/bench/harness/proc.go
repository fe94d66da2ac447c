package harness

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// Usage is what a process has consumed since it began, all of its threads
// together, also those that have ended.
type Usage struct {
	CPU        time.Duration // user and system
	ReadBytes  int64         // fetched from the disk, not from the page cache
	WriteBytes int64         // sent to the disk, as the kernel accounts it
	Switches   int64         // context switches; only of the threads that still exist
}

// UsageOf reads the usage of a process that still exists.
func UsageOf(pid int) (Usage, error) {
	cpu, err := CPUClock(pid)
	if err != nil {
		return Usage{}, fmt.Errorf("cpu time of process %d: %w", pid, err)
	}
	// /proc/PID/io may be forbidden; the figure is then missing, which is no
	// reason to lose the others.
	io, _ := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	return Usage{
		CPU: cpu, Switches: contextSwitches(pid),
		ReadBytes: NumberAfter(io, "read_bytes:"), WriteBytes: NumberAfter(io, "write_bytes:"),
	}, nil
}

// contextSwitches adds up the voluntary and involuntary context switches of a process's threads.
func contextSwitches(pid int) (sum int64) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // The pattern is valid.
	for _, path := range threads {
		status, _ := os.ReadFile(path) // The thread may have exited.
		sum += NumberAfter(status, "voluntary_ctxt_switches:") + NumberAfter(status, "nonvoluntary_ctxt_switches:")
	}
	return sum
}

// CPUClock reads the kernel's CPU clock of a process: nanoseconds, where
// /proc/PID/stat counts in ticks of 10 ms.
func CPUClock(pid int) (time.Duration, error) {
	const schedulerClock = 2 // CPUCLOCK_SCHED, the sum of all threads' run time
	id := ^int32(pid)<<3 | schedulerClock
	var ts unix.Timespec
	if err := unix.ClockGettime(id, &ts); err == nil {
		return time.Duration(ts.Nano()), nil
	}
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	return parseStat(stat)
}

// parseStat takes utime and stime out of a line of /proc/PID/stat.
func parseStat(stat []byte) (time.Duration, error) {
	const tick = 10 * time.Millisecond // USER_HZ is 100 on every Linux we meet
	// The command's name stands in parentheses and may hold anything.
	end := bytes.LastIndexByte(stat, ')')
	if end < 0 {
		return 0, fmt.Errorf("stat line without a command: %q", stat)
	}
	fields := bytes.Fields(stat[end+1:]) // the first is field 3, the state
	if len(fields) < 13 {
		return 0, fmt.Errorf("stat line with %d fields after the command", len(fields))
	}
	user, err := strconv.ParseInt(string(fields[11]), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("utime: %w", err)
	}
	system, err := strconv.ParseInt(string(fields[12]), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("stime: %w", err)
	}
	return time.Duration(user+system) * tick, nil
}

// Memory is a process's resident memory in bytes.
type Memory struct {
	Resident int64 // everything, VmRSS
	Anon     int64 // its own: heap, stacks
	File     int64 // mapped files, such as the store's
	Peak     int64 // the most that Resident has been
}

// MemoryOf reads the memory of a process that still exists.
func MemoryOf(pid int) (Memory, error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return Memory{}, err
	}
	m := parseStatus(status)
	if m.Resident == 0 {
		return Memory{}, fmt.Errorf("no VmRSS in the status of process %d", pid)
	}
	return m, nil
}

// parseStatus takes the memory out of /proc/PID/status, which counts in KiB.
func parseStatus(status []byte) Memory {
	const kib = 1024
	return Memory{
		Resident: NumberAfter(status, "VmRSS:") * kib,
		Anon:     NumberAfter(status, "RssAnon:") * kib,
		File:     NumberAfter(status, "RssFile:") * kib,
		Peak:     NumberAfter(status, "VmHWM:") * kib,
	}
}

// NumberAfter finds the line that begins with label and returns the number
// behind it, or 0.
func NumberAfter(text []byte, label string) int64 {
	for line := range bytes.Lines(text) {
		rest, found := bytes.CutPrefix(line, []byte(label))
		if !found {
			continue
		}
		fields := bytes.Fields(rest)
		if len(fields) == 0 {
			return 0
		}
		n, err := strconv.ParseInt(string(fields[0]), 10, 64)
		if err != nil {
			return 0
		}
		return n
	}
	return 0
}
