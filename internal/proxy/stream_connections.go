package proxy

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"kvd/internal/rpc"
)

// openTimeout is how long a connection may take to open a stream before it is taken for full.
const openTimeout = time.Second

var (
	errNotConnected = status.Error(codes.Unavailable, "there is no connection for streams")
	errNoRoom       = status.Error(codes.Unavailable, "the member takes no stream on a connection of its own: look at its max-concurrent-streams")
)

// streamConnections are an endpoint's connections for streams that last: watches and renewals. Calls have another one.
// A member bounds how many streams a connection has, and gRPC lets those beyond wait without a word, with all calls. So
// there are as many connections as it takes. Nor do events wait behind a long answer.
type streamConnections struct {
	dial func() (*grpc.ClientConn, error)

	mu     sync.Mutex
	all    []*streamConnection
	limit  int // streams that the member takes on a connection; 0: no bound has been met
	closed bool
}

type streamConnection struct {
	*grpc.ClientConn
	streams int // that are open, or are to be
	open    int
}

// newStream opens a stream, which leaves its place when ctx ends.
func (c *streamConnections) newStream(ctx context.Context, desc *grpc.StreamDesc, name string) (grpc.ClientStream, error) {
	for {
		conn, err := c.reserve()
		if err != nil {
			return nil, err
		}
		limited, cancel := context.WithCancel(ctx)
		late := time.AfterFunc(openTimeout, cancel)
		out, err := conn.NewStream(limited, desc, name, grpc.WaitForReady(true))
		inTime := late.Stop()
		if err == nil && inTime {
			c.opened(conn)
			context.AfterFunc(limited, func() { c.release(conn, true) })
			return out, nil
		}
		cancel()
		stuck, connected := !inTime && ctx.Err() == nil, conn.GetState() == connectivity.Ready
		full := stuck && connected && c.isFull(conn)
		c.release(conn, false)
		switch {
		case full:
			continue
		case stuck && connected:
			return nil, errNoRoom
		case stuck:
			return nil, errNotConnected
		case err == nil: // it came too late for the caller
			return nil, status.FromContextError(ctx.Err()).Err()
		}
		return nil, err
	}
}

// reserve returns a connection with room, as far as is known.
func (c *streamConnections) reserve() (*streamConnection, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, errNotConnected
	}
	for _, conn := range c.all {
		if c.limit == 0 || conn.streams < c.limit {
			conn.streams++
			return conn, nil
		}
	}
	made, err := c.dial()
	if err != nil {
		return nil, err
	}
	conn := &streamConnection{ClientConn: made, streams: 1}
	c.all = append(c.all, conn)
	return conn, nil
}

func (c *streamConnections) opened(conn *streamConnection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	conn.open++
}

// isFull reports whether a connection that opens no stream has others. Then it learns the member's bound from them.
func (c *streamConnections) isFull(conn *streamConnection) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn.open > 0 {
		c.limit = conn.open
	}
	return conn.open > 0
}

// release gives a place back. An unused connection is closed, if there is another.
func (c *streamConnections) release(conn *streamConnection, wasOpen bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	conn.streams--
	if wasOpen {
		conn.open--
	}
	if at := slices.Index(c.all, conn); conn.streams == 0 && len(c.all) > 1 && at >= 0 {
		c.all = slices.Delete(c.all, at, at+1)
		conn.Close()
	}
}

// reconnect has connections that were lost made anew at once: the member is there again.
func (c *streamConnections) reconnect() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.all {
		conn.ResetConnectBackoff()
	}
}

// close closes all of them, and those to come.
func (c *streamConnections) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, conn := range c.all {
		conn.Close()
	}
}

// newStream opens a stream at the endpoint.
func (e *endpoint) newStream(ctx context.Context, name string) (grpc.ClientStream, error) {
	desc := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
	if name == rpc.Watch || name == rpc.LeaseKeepAlive {
		return e.streams.newStream(ctx, desc, name)
	}
	return e.conn.NewStream(ctx, desc, name)
}

// openStream opens a stream at a member.
func (es *endpoints) openStream(ctx context.Context, name string) (grpc.ClientStream, *endpoint, error) {
	var tried []*endpoint
	for {
		e, err := es.choose(ctx, tried, es.dialTimeout)
		if err != nil {
			return nil, nil, err
		}
		out, err := e.newStream(ctx, name)
		if err == nil {
			return out, e, nil
		}
		if err = cancelledByMember(ctx, err); status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			return nil, nil, err
		}
		es.eject(e, err)
		tried = append(tried, e)
		if es.pick(tried) == nil {
			return nil, nil, err
		}
	}
}
