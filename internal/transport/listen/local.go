package listen

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

// localMode lets the owner and the group of a local socket connect to it.
const localMode = 0o660

// Local configures a Unix socket that authenticates clients on this host by their Unix user ID.
type Local struct {
	Path string
	// Identify maps a Unix user ID to a user name, or to "" if there is none.
	Identify func(user uint32) string
	// MaxConnections, LimitFrom, Evicted and Buffers have the same meaning as in Options.
	MaxConnections int
	LimitFrom      string
	Evicted        func()
	Buffers        *Buffers
	Log            *slog.Logger
}

// OpenLocal listens on a local socket. The process's user, its group and root may connect.
func OpenLocal(ctx context.Context, o Local) (*Port, error) {
	if err := removeStale(o.Path); err != nil {
		return nil, err
	}
	config := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		// The socket file is created with this mode minus the umask, so it is never more permissive
		// than localMode.
		return onDescriptor(c, func(fd int) error { return unix.Fchmod(fd, localMode) })
	}}
	l, err := config.Listen(ctx, "unix", o.Path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(o.Path, localMode); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	conns := newPool(poolOptions{limit: o.MaxConnections, source: o.LimitFrom, evicted: o.Evicted, log: o.Log})
	accepting := newLimitListener(l, conns, o.Log)
	accepting.buffers = o.Buffers
	return &Port{
		Listener: &localListener{Listener: accepting, identify: o.Identify},
		URL:      url.URL{Scheme: "unix", Path: o.Path},
	}, nil
}

// Alias creates a symbolic link to the local socket in the same directory, and removes it when the
// port closes. The name is derived from a network address of the same member.
func (p *Port) Alias(name string) error {
	l, ok := p.Listener.(*localListener)
	if !ok {
		return fmt.Errorf("%s is not a local socket", p.Addr())
	}
	path := filepath.Join(filepath.Dir(p.URL.Path), name)
	if info, err := os.Lstat(path); err == nil && info.Mode().Type() == os.ModeSymlink {
		os.Remove(path) //nolint:errcheck // Symlink reports the failure
	}
	if err := os.Symlink(filepath.Base(p.URL.Path), path); err != nil {
		return err
	}
	l.aliases = append(l.aliases, path)
	return nil
}

// Reidentify replaces the Local.Identify function of a local socket, and closes the connections
// whose user name changes as a result. Connections that had a user name are closed immediately. The
// others are dismissed with a grace period.
func (p *Port) Reidentify(identify func(user uint32) string) {
	l := p.Listener.(*localListener)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.identify = identify
	for _, c := range l.open.all() {
		name := identify(c.local.Uid)
		if name != c.user && c.closeAfter(dismissalGrace) {
			c.log.Info("closing a connection because its Unix user now maps to a different user",
				"remote-addr", c.local.String(), "was", c.user, "is", name)
			if c.user != "" {
				c.abort()
			}
		}
	}
}

// Identify returns the user name to which a local socket currently maps a Unix user ID, or "" if
// there is none.
func (p *Port) Identify(user uint32) string {
	l := p.Listener.(*localListener)
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.identify(user)
}

// SystemUserOf returns the Unix user ID of the client if the request arrived on a local socket.
func SystemUserOf(r *http.Request) (user uint32, ok bool) {
	if cred := connOf(acceptedOf(r)).local; cred != nil {
		return cred.Uid, true
	}
	return 0, false
}

// localListener accepts connections and records the user who opened each one.
type localListener struct {
	net.Listener
	aliases []string // symbolic links to the socket
	open    connSet[*conn]

	mu       sync.Mutex // ensures that a new connection cannot miss a Reidentify call
	identify func(user uint32) string
}

func (l *localListener) Accept() (net.Conn, error) {
	for {
		accepted, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		c := connOf(accepted)
		if cred, err := peerCredentials(c.Conn); err == nil {
			l.mu.Lock()
			defer l.mu.Unlock()
			c.local = (*localAddress)(&cred)
			c.user = l.identify(cred.Uid)
			c.reviewedIn = &l.open
			l.open.add(c)
			return c, nil
		}
		accepted.Close() // do not serve a client that cannot be identified
	}
}

func (l *localListener) Close() error {
	for _, path := range l.aliases {
		os.Remove(path) //nolint:errcheck // a leftover link is harmless
	}
	return l.Listener.Close()
}

// peerCredentials returns the credentials that the kernel recorded for the peer when it connected.
func peerCredentials(conn net.Conn) (cred unix.Ucred, err error) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return cred, errors.ErrUnsupported
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return cred, err
	}
	err = onDescriptor(raw, func(fd int) error {
		found, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
		if err == nil {
			cred = *found
		}
		return err
	})
	return cred, err
}

func onDescriptor(c syscall.RawConn, do func(fd int) error) error {
	var failed error
	err := c.Control(func(fd uintptr) { failed = do(int(fd)) })
	return errors.Join(err, failed)
}

type localAddress unix.Ucred

func (localAddress) Network() string  { return "unix" }
func (a localAddress) String() string { return fmt.Sprintf("uid=%d,pid=%d", a.Uid, a.Pid) }
