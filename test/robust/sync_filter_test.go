package robust

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// A syncFilter decides how long fsync and fdatasync take in the processes that it
// starts, whatever program they run.
//
// One thread of the test has a seccomp filter that passes these calls to a listener,
// and processes started from that thread inherit it. The listener reports success
// without syncing. The page cache survives everything but a power failure, and so a
// sync takes the time that the test asks for, however busy the real disk is. Tests
// that cut the power use newDurableSyncFilter.
type syncFilter struct {
	onThread chan func() // runs on the thread that has the filter
	listener *os.File
	running  sync.WaitGroup
	flags    uint32 // of each response

	mu       sync.Mutex
	pathPart string // syncs of files whose path contains it are delayed
	delay    time.Duration
	released chan struct{} // closed to end the delays; nil: there are none
	delayed  int
}

// seccompNotification is struct seccomp_notif.
type seccompNotification struct {
	id         uint64
	pid, flags uint32
	_          [16]byte // the call's number, the architecture and the instruction pointer
	args       [6]uint64
}

// seccompResponse is struct seccomp_notif_resp. With only an ID, the call returns 0.
type seccompResponse struct {
	id    uint64
	_     [12]byte // the return value and the error number
	flags uint32
}

// newSyncFilter skips the test if the kernel is older than 5.19.
func newSyncFilter(t testing.TB) *syncFilter {
	t.Helper()
	return startSyncFilter(t, 0)
}

// newDurableSyncFilter returns a filter that lets the kernel execute each sync after its delay.
func newDurableSyncFilter(t testing.TB) *syncFilter {
	t.Helper()
	return startSyncFilter(t, unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE)
}

func startSyncFilter(t testing.TB, flags uint32) *syncFilter {
	t.Helper()
	f := &syncFilter{onThread: make(chan func()), flags: flags}
	go func() {
		runtime.LockOSThread()
		for do := range f.onThread {
			do()
		}
		// The thread keeps the filter, so it cannot be reused. It must not exit either: before it was
		// locked, it may have started servers of other tests, which Pdeathsig would then kill.
		select {}
	}()
	t.Cleanup(func() {
		f.release()
		f.listener.Close()
		close(f.onThread)
		f.running.Wait()
	})
	if err := f.run(f.install); err != nil {
		t.Skipf("syncs cannot be intercepted here: %v", err)
	}
	raw := testkit.Value(f.listener.SyscallConn())(t)
	f.running.Go(func() {
		raw.Read(func(fd uintptr) bool { // It returns when the listener is closed.
			for hasInput(fd) {
				var n seccompNotification
				if ioctl(fd, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&n)) == 0 {
					f.handle(n)
				}
			}
			return false
		})
	})
	return f
}

// spawn is for oracle.Options.Spawn.
func (f *syncFilter) spawn(cmd *exec.Cmd) error { return f.run(cmd.Start) }

// slow delays the syncs of the files whose path contains pathPart, until release.
func (f *syncFilter) slow(pathPart string, delay time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.pathPart, f.delay, f.released, f.delayed = pathPart, delay, make(chan struct{}), 0
}

// release ends the delays, including those in progress, and returns how many there were.
func (f *syncFilter) release() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.released != nil {
		close(f.released)
		f.released = nil
	}
	return f.delayed
}

func (f *syncFilter) run(do func() error) error {
	result := make(chan error)
	f.onThread <- func() { result <- do() }
	return <-result
}

// install adds the filter to the calling thread.
func (f *syncFilter) install() error {
	const (
		equal = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
		// Without the second flag, a signal would restart the call and its delay.
		flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
	)
	code := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the call's number
		{Code: equal, K: unix.SYS_FSYNC, Jt: 2},
		{Code: equal, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	program := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return os.NewSyscallError("seccomp", errno)
	}
	err := unix.SetNonblock(int(fd), true) // for Go's poller
	f.listener = os.NewFile(fd, "seccomp listener")
	return err
}

// handle completes a sync, at once or after its delay.
func (f *syncFilter) handle(n seccompNotification) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.released == nil || !strings.Contains(syncedPath(n), f.pathPart) {
		f.complete(n)
		return
	}
	f.delayed++
	due, released := time.After(f.delay), f.released
	f.running.Go(func() {
		select {
		case <-due:
		case <-released:
		}
		f.complete(n)
	})
}

// complete lets a sync return. That fails only if its process or the test has ended.
func (f *syncFilter) complete(n seccompNotification) {
	if raw, err := f.listener.SyscallConn(); err == nil {
		raw.Control(func(fd uintptr) {
			response := seccompResponse{id: n.id, flags: f.flags}
			for ioctl(fd, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response)) == unix.EINTR {
				continue
			}
		})
	}
}

// syncedPath is empty if the process has ended.
func syncedPath(n seccompNotification) string {
	path, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", n.pid, n.args[0]))
	return path
}

// hasInput is needed because receiving a notification ignores O_NONBLOCK.
func hasInput(fd uintptr) bool {
	for {
		fds := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		// POLLERR means that a signal interrupted the kernel's wait for the filter's lock.
		if _, err := unix.Poll(fds, 0); !errors.Is(err, unix.EINTR) && fds[0].Revents != unix.POLLERR {
			return fds[0].Revents&unix.POLLIN != 0
		}
	}
}

func ioctl(fd, request uintptr, argument unsafe.Pointer) unix.Errno {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, fd, request, uintptr(argument))
	return errno
}

func TestClosingASyncFilterKillsNoOtherProcess(t *testing.T) {
	ended := make(chan error, 20)
	for range cap(ended) {
		t.Run("", func(inner *testing.T) {
			other := exec.CommandContext(t.Context(), "sleep", "600")
			other.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
			testkit.Must(inner, other.Start())
			newSyncFilter(inner)
			go func() { ended <- other.Wait() }()
		})
	}
	if len(ended) > 0 {
		t.Errorf("%d other processes have ended: %v", len(ended), <-ended)
	}
}
