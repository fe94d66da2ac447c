package tcpproxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/transport/localhost"
)

// errOwnAddress means that an endpoint is the proxy's own address.
var errOwnAddress = errors.New("the endpoint points back to this gateway")

// keepAlive detects peers that have disappeared without closing the connection.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 30 * time.Second, Interval: 10 * time.Second, Count: 3}

// memberTimeout is how long data sent to a member may remain unacknowledged. By default, the kernel
// would retransmit for about 15 minutes. The client would wait all that time, because its own
// connection to the gateway is healthy.
const memberTimeout = 30 * time.Second

// serve forwards one client connection to a member.
func (p *Proxy) serve(ctx context.Context, client *net.TCPConn) {
	if !p.track(client) {
		return
	}
	defer p.closeTracked(client)
	_ = client.SetKeepAliveConfig(keepAlive) // on failure, a dead client is only detected later
	member := p.connectAny(ctx)
	if member == nil || !p.track(member) {
		return
	}
	defer p.closeTracked(member)
	copyBoth(client, member)
}

// connectAny tries endpoints until one accepts the connection. It tries the inactive endpoints
// after all active ones have failed. It returns nil if none can be reached.
func (p *Proxy) connectAny(ctx context.Context) *net.TCPConn {
	var tried []*target
	for {
		t := p.targets.pick(tried)
		if t == nil {
			if ctx.Err() == nil && !p.allDown.Swap(true) { // log only once, because all clients fail and keep retrying
				p.log.Warn("rejecting client connections because no endpoint is reachable", "endpoints", len(tried))
			}
			return nil
		}
		conn, err := p.connect(ctx, t)
		if err == nil {
			p.activated(t)
			return conn
		}
		if ctx.Err() != nil {
			return nil
		}
		p.failed(t, err)
		tried = append(tried, t)
	}
}

// connect connects to an endpoint. If the endpoint is inactive and requires certificate
// verification, connect verifies it first.
func (p *Proxy) connect(ctx context.Context, t *target) (*net.TCPConn, error) {
	if t.verify && !p.targets.isActive(t) {
		if err := p.check(ctx, t); err != nil {
			return nil, err
		}
	}
	return p.dial(ctx, t.address())
}

// dial connects to an address, unless it is the proxy's own. The check runs for every connection,
// because a name can resolve to a different address at any time.
func (p *Proxy) dial(ctx context.Context, address string) (*net.TCPConn, error) {
	control := func(_, address string, c syscall.RawConn) error {
		if at, err := netip.ParseAddrPort(address); err == nil && p.isOwnAddress(at) {
			return errOwnAddress
		}
		return c.Control(func(fd uintptr) { // on failure, a dead member is only detected later
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(memberTimeout.Milliseconds()))
		})
	}
	d := net.Dialer{Timeout: p.o.DialTimeout, KeepAliveConfig: keepAlive, Control: control}
	d.Resolver, _ = p.resolver.(*net.Resolver) // any other Resolver is used only for discovery and address checks
	conn, err := localhost.Dial(ctx, &d, "tcp", address)
	if err != nil {
		return nil, err
	}
	return conn.(*net.TCPConn), nil
}

// isOwnAddress reports whether a connection to an address would reach this proxy.
func (p *Proxy) isOwnAddress(at netip.AddrPort) bool {
	if at.Port() != p.own.Port() {
		return false
	}
	ip := at.Addr().Unmap().WithZone("")
	own := p.own.Addr().Unmap().WithZone("")
	if ip == own || ip.IsUnspecified() {
		return true
	}
	if !own.IsUnspecified() {
		return false
	}
	return ip.IsLoopback() || isLocal(ip)
}

// isLocal reports whether an address belongs to this host.
func isLocal(ip netip.Addr) bool {
	all, err := net.InterfaceAddrs()
	return err == nil && slices.ContainsFunc(all, func(a net.Addr) bool {
		p, err := netip.ParsePrefix(a.String())
		return err == nil && p.Addr().Unmap() == ip
	})
}

// rejectOwnAddress returns an error if any endpoint resolves to the proxy's own address.
func (p *Proxy) rejectOwnAddress(ctx context.Context, found []*target) error {
	for _, t := range found {
		for _, at := range p.addressesOf(ctx, t) {
			if p.isOwnAddress(at) {
				return fmt.Errorf("endpoint %s resolves to %s, where this gateway listens (%s), "+
					"so every connection would loop; list only members as endpoints", t.address(), at, p.own)
			}
		}
	}
	return nil
}

// addressesOf returns the current addresses of a target. It returns none if the name does not
// resolve, and dialing the target then fails.
func (p *Proxy) addressesOf(ctx context.Context, t *target) []netip.AddrPort {
	ctx, cancel := context.WithTimeout(ctx, p.o.DialTimeout)
	defer cancel()
	ips, err := localhost.Lookup(ctx, p.resolver, t.host)
	if err != nil {
		return nil
	}
	var all []netip.AddrPort
	for _, ip := range ips {
		all = append(all, netip.AddrPortFrom(ip.Unmap(), t.port))
	}
	return all
}

// copyBoth copies data in both directions until both have reached EOF or one fails. One direction
// may continue after the other has been closed.
func copyBoth(a, b *net.TCPConn) {
	var both sync.WaitGroup
	pass := func(to, from *net.TCPConn) {
		if _, err := io.Copy(to, from); err != nil || to.CloseWrite() != nil {
			a.Close()
			b.Close()
		}
	}
	both.Go(func() { pass(a, b) })
	pass(b, a)
	both.Wait()
}
