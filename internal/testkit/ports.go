package testkit

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"testing"
)

// Ports are allocated below the kernel's ephemeral range, and each only once per process. A process
// allocates from blocks that it keeps locked until it exits, so that a concurrent test process
// cannot take the port of a server that is restarting.
const (
	firstPort  = 10_000
	lastPort   = 32_000
	blockPorts = 200
)

var ports struct {
	sync.Mutex
	next, end int
	held      []net.Listener // the locks of our blocks
}

// FreeAddress reserves a loopback address for a server that cannot be handed a
// listener on port 0: a process, or one that restarts on the same port.
func FreeAddress(t testing.TB) string {
	t.Helper()
	address, err := ReserveAddress()
	Must(t, err)
	return address
}

// FreePort is like FreeAddress, but returns only the port.
func FreePort(t testing.TB) string {
	t.Helper()
	_, port, err := net.SplitHostPort(FreeAddress(t))
	Must(t, err)
	return port
}

// ReserveAddress is like FreeAddress, for callers that have no testing.TB.
func ReserveAddress() (string, error) {
	ports.Lock()
	defer ports.Unlock()
	for {
		if ports.next == ports.end {
			if err := reserveBlock(); err != nil {
				return "", err
			}
		}
		address := fmt.Sprintf("127.0.0.1:%d", ports.next)
		ports.next++
		var free bool
		WithoutForks(func() { free = isFree(address) })
		if free {
			return address, nil
		}
	}
}

// isFree reports whether both TCP and UDP can use an address. DNS servers need both.
func isFree(address string) bool {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return false
	}
	defer l.Close()
	u, err := net.ListenPacket("udp", address)
	return err == nil && u.Close() == nil
}

// reserveBlock locks a block of ports that no other process holds.
func reserveBlock() error {
	const blocks = (lastPort - firstPort) / blockPorts
	for i, start := 0, rand.IntN(blocks); i < blocks; i++ {
		from := firstPort + (start+i)%blocks*blockPorts
		held, err := lockBlock(from)
		if errors.Is(err, syscall.EADDRINUSE) {
			continue
		}
		if err != nil {
			return err
		}
		ports.held = append(ports.held, held)
		ports.next, ports.end = from, from+blockPorts
		return nil
	}
	return fmt.Errorf("no ports are left between %d and %d", firstPort, lastPort)
}

// lockBlock locks the block that starts at port from. The lock is an abstract Unix socket. It is
// visible in the whole network namespace, regardless of user and directory, and the kernel releases
// it when the process exits.
func lockBlock(from int) (net.Listener, error) {
	return net.Listen("unix", fmt.Sprintf("@kvd-test-ports-%d", from))
}
