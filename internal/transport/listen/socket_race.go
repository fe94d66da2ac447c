//go:build race

package listen

import (
	"errors"
	"syscall"
)

// Race builds use package syscall's Read and Write, which tell the race detector that a write
// happens before the corresponding read.

func readNow(fd uintptr, p []byte) (int, syscall.Errno) { return repeat(syscall.Read, fd, p) }

func writeNow(fd uintptr, p []byte) (int, syscall.Errno) { return repeat(syscall.Write, fd, p) }

func repeat(call func(int, []byte) (int, error), fd uintptr, p []byte) (int, syscall.Errno) {
	for {
		n, err := call(int(fd), p)
		var errno syscall.Errno
		errors.As(err, &errno)
		if errno != syscall.EINTR {
			return n, errno
		}
	}
}
