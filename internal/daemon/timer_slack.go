package daemon

import (
	"os"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// timerSlack is how late the kernel may fire a proxy's timers. While any goroutine runs, the Go
	// runtime's monitor thread wakes every 20 µs plus the slack, which costs a tenth of a proxy's
	// CPU time. A member keeps the default slack, because a thread that is blocked on a WAL write
	// holds its processor until the monitor thread notices.
	timerSlack = time.Millisecond
	// slackVariable holds the ID of the process that has already set its slack. The leading
	// underscore keeps it from being parsed as an option.
	slackVariable = "_KVD_TIMER_SLACK_OF"
)

// SetTimerSlack sets the timer slack of all threads of the process. Threads inherit the slack when
// they are created, but the runtime starts some before main. SetTimerSlack therefore re-executes
// the binary in the same process, and returns nil when the new image calls it again. It returns an
// error if the exec is not permitted.
func SetTimerSlack() error {
	pid := strconv.Itoa(os.Getpid())
	if os.Getenv(slackVariable) == pid {
		return os.Unsetenv(slackVariable)
	}
	executable, err := os.Executable()
	if err != nil {
		return err
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Prctl(unix.PR_SET_TIMERSLACK, uintptr(timerSlack), 0, 0, 0); err != nil {
		return os.NewSyscallError("prctl", err)
	}
	err = syscall.Exec(executable, os.Args, append(os.Environ(), slackVariable+"="+pid))
	_ = unix.Prctl(unix.PR_SET_TIMERSLACK, 0, 0, 0, 0) // Restore the default slack.
	return os.NewSyscallError("execve", err)
}
