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

// Ports are handed out from below those that the kernel gives to outgoing
// connections, and each only once in a process. A process takes them from
// blocks that it holds locked to its end, so that test processes beside it do
// not get a port whose server is just being restarted.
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

// FreePort is the port of a FreeAddress.
func FreePort(t testing.TB) string {
	t.Helper()
	_, port, err := net.SplitHostPort(FreeAddress(t))
	Must(t, err)
	return port
}

// ReserveAddress is FreeAddress outside of a test.
func ReserveAddress() (string, error) {
	ports.Lock()
	defer ports.Unlock()
	// A process that another test forks meanwhile would hold the port until it executes its program.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	for {
		if ports.next == ports.end {
			if err := reserveBlock(); err != nil {
				return "", err
			}
		}
		address := fmt.Sprintf("127.0.0.1:%d", ports.next)
		ports.next++
		l, err := net.Listen("tcp", address)
		if err != nil {
			continue
		}
		u, err := net.ListenPacket("udp", address) // name services take both
		if err != nil {
			l.Close()
			continue
		}
		return address, errors.Join(l.Close(), u.Close())
	}
}

// reserveBlock locks a block that no other process has.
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

// lockBlock locks the block that begins with a port. The lock is the name of a socket: it is known wherever the
// ports are, whatever the processes' users and directories, and free again when the process has ended.
func lockBlock(from int) (net.Listener, error) {
	return net.Listen("unix", fmt.Sprintf("@kvd-test-ports-%d", from))
}
