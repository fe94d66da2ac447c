package tcpproxy

import (
	"errors"
	"syscall"
)

// shrinkBacklog makes a listener's accept queue as short as possible.
func shrinkBacklog(raw syscall.RawConn) error {
	var failed error
	err := raw.Control(func(fd uintptr) { failed = syscall.Listen(int(fd), 0) })
	return errors.Join(err, failed)
}
