package kernel

import (
	"fmt"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A call is a system call in progress.
type call struct {
	*Process
	args [6]uintptr
}

func (c call) int(i int) int { return int(int32(c.args[i])) }

func (c call) int64(i int) int64 { return int64(c.args[i]) }

// pointer returns an argument that points to a T. See Runtime.Pointer.
func pointer[T any](c call, i int) *T { return (*T)(c.host.kernel.runtime.Pointer(c.args[i])) }

// bytes returns the buffer whose address is argument i, and whose length is the next argument.
func (c call) bytes(i int) []byte {
	if c.args[i+1] == 0 {
		return nil
	}
	return unsafe.Slice(pointer[byte](c, i), c.args[i+1])
}

func (c call) string(i int) string { return unix.BytePtrToString(pointer[byte](c, i)) }

// notHandled is returned by a dispatch function for a system call that belongs to another one.
const notHandled = ^unix.Errno(0)

// Syscall executes a system call of the process. It panics if the call is not simulated, because an
// error could send the caller down a path that it never takes on Linux.
func (p *Process) Syscall(trap uintptr, args [6]uintptr) (result, errno uintptr) {
	c := call{p, args}
	n, err := c.dispatchDescriptor(trap)
	if err == notHandled {
		n, err = c.dispatchFile(trap)
	}
	if err == notHandled {
		n, err = c.dispatchSocket(trap)
	}
	if err == notHandled {
		n, err = pathCall{c}.dispatch(trap)
	}
	if err == notHandled {
		n, err = c.dispatchProcess(trap)
	}
	switch err {
	case 0:
		return uintptr(n), 0
	case notHandled:
		panic(fmt.Sprintf("system call %d is not simulated", trap))
	}
	return ^uintptr(0), uintptr(err)
}

// dispatchDescriptor executes the calls that work on every kind of descriptor.
func (c call) dispatchDescriptor(trap uintptr) (int, unix.Errno) {
	var execute func(call, *description) (int, unix.Errno)
	switch trap {
	case unix.SYS_CLOSE:
		return 0, c.close(c.int(0))
	case unix.SYS_PPOLL:
		return c.pollSocket(), 0
	case unix.SYS_READ:
		execute = call.read
	case unix.SYS_WRITE:
		execute = func(c call, d *description) (int, unix.Errno) { return d.write(c.bytes(1)) }
	case unix.SYS_WRITEV:
		execute = call.writev
	case unix.SYS_FCNTL:
		execute = call.fcntl
	case unix.SYS_FSTAT:
		execute = call.fstat
	case unix.SYS_IOCTL:
		execute = call.ioctl
	default:
		return 0, notHandled
	}
	d := c.description(c.int(0))
	if d == nil {
		return 0, unix.EBADF
	}
	return execute(c, d)
}

func (c call) read(d *description) (int, unix.Errno) {
	for {
		n, err := d.read(c.bytes(1))
		if err != unix.EAGAIN || d.nonblocking {
			return n, err
		}
		time.Sleep(time.Millisecond) // Only the standard input of a child process blocks.
	}
}

func (c call) writev(d *description) (int, unix.Errno) {
	var joined []byte
	for _, part := range unsafe.Slice(pointer[unix.Iovec](c, 1), c.int(2)) {
		joined = append(joined, unsafe.Slice(part.Base, part.Len)...)
	}
	return d.write(joined)
}

func (c call) fcntl(d *description) (int, unix.Errno) {
	switch c.int(1) {
	case unix.F_GETFD, unix.F_SETFD:
		return 0, 0
	case unix.F_GETFL:
		if d.nonblocking {
			return unix.O_RDWR | unix.O_NONBLOCK, 0
		}
		return unix.O_RDWR, 0
	case unix.F_SETFL:
		d.nonblocking = c.int(2)&unix.O_NONBLOCK != 0
		return 0, 0
	case unix.F_DUPFD_CLOEXEC:
		return c.install(d), 0
	}
	if f, ok := d.file.(*openFile); ok {
		return 0, f.recordLock(c.int(1), pointer[unix.Flock_t](c, 2))
	}
	return 0, unix.EINVAL
}

func (c call) fstat(d *description) (int, unix.Errno) {
	info := unix.Stat_t{Mode: unix.S_IFIFO}
	if f, ok := d.file.(*openFile); ok {
		info = f.node.stat()
	}
	*pointer[unix.Stat_t](c, 1) = info
	return 0, 0
}

func (c call) ioctl(d *description) (int, unix.Errno) {
	s, ok := d.file.(*socket)
	if ok && c.int(1) == unix.SIOCGIFCONF {
		c.listAddresses()
		return 0, 0
	}
	if !ok || c.int(1) != unix.SIOCOUTQ && c.int(1) != unix.SIOCOUTQNSD {
		return 0, unix.ENOTTY
	}
	*pointer[int32](c, 2) = int32(s.unsentBytes)
	return 0, 0
}

// listAddresses executes SIOCGIFCONF. The caller's buffer must have room for all addresses.
func (c call) listAddresses() {
	type ifreq struct {
		name    [unix.IFNAMSIZ]byte
		address unix.RawSockaddrInet4
		_       [8]byte
	}
	ifconf := pointer[struct {
		bytes   int32
		entries *ifreq
	}](c, 2)
	entries := unsafe.Slice(ifconf.entries, len(c.host.Addresses))[:0]
	for i, address := range c.host.Addresses {
		if address.IsValid() {
			entry := ifreq{address: unix.RawSockaddrInet4{Family: unix.AF_INET, Addr: address.As4()}}
			copy(entry.name[:], fmt.Sprint("eth", i))
			entries = append(entries, entry)
		}
	}
	ifconf.bytes = int32(len(entries)) * int32(unsafe.Sizeof(ifreq{}))
}

// dispatchProcess executes the calls that concern the process itself.
func (c call) dispatchProcess(trap uintptr) (int, unix.Errno) {
	const maxFiles = 1 << 16
	switch trap {
	case unix.SYS_EXIT_GROUP:
		c.exit(syscall.WaitStatus(c.int(0) << 8))
		select {}
	case unix.SYS_GETPID:
		return c.PID, 0
	case unix.SYS_GETUID, unix.SYS_GETEUID, unix.SYS_GETGID, unix.SYS_GETEGID, unix.SYS_UMASK,
		unix.SYS_PRCTL, unix.SYS_SETPRIORITY, unix.SYS_MADVISE, unix.SYS_GETRUSAGE:
		return 0, 0
	case unix.SYS_MUNMAP:
		c.unmap(c.args[0])
		return 0, 0
	case unix.SYS_UNAME:
		copy(pointer[unix.Utsname](c, 0).Nodename[:], c.host.Name)
		return 0, 0
	case unix.SYS_GETCWD:
		return copy(c.bytes(0), "/\x00"), 0
	case unix.SYS_GETRLIMIT:
		*pointer[unix.Rlimit](c, 1) = unix.Rlimit{Cur: maxFiles, Max: maxFiles}
		return 0, 0
	case unix.SYS_PRLIMIT64:
		*pointer[unix.Rlimit](c, 3) = unix.Rlimit{Cur: maxFiles, Max: maxFiles}
		return 0, 0
	case unix.SYS_PIPE2:
		shared := &pipe{}
		fds := pointer[[2]int32](c, 0)
		fds[0] = int32(c.install(&description{file: pipeReader{shared}}))
		fds[1] = int32(c.install(&description{file: pipeWriter{shared}}))
		return 0, 0
	case unix.SYS_KILL, unix.SYS_WAIT4:
		return c.killOrWait(trap)
	case unix.SYS_PIDFD_OPEN, unix.SYS_WAITID, unix.SYS_COPY_FILE_RANGE, unix.SYS_SENDFILE, unix.SYS_ADJTIMEX:
		return 0, unix.ENOSYS // The callers have another way.
	case unix.SYS_LGETXATTR:
		return 0, unix.ENODATA
	case unix.SYS_SPLICE:
		return 0, unix.EINVAL
	}
	return 0, notHandled
}

func (c call) killOrWait(trap uintptr) (int, unix.Errno) {
	child := c.child(c.int(0))
	switch {
	case child == nil:
		return 0, unix.ESRCH
	case trap == unix.SYS_KILL:
		child.Signal(syscall.Signal(c.int(1)))
		return 0, 0
	}
	<-child.done
	*pointer[syscall.WaitStatus](c, 1) = child.status
	return child.PID, 0
}
