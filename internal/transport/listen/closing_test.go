package listen

import (
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
)

// slowCloseConn counts how often it is closed while another connection is being closed.
type slowCloseConn struct {
	net.Conn
	closing, together *atomic.Int64
}

func (c slowCloseConn) Close() error {
	if c.closing.Add(1) > 1 {
		c.together.Add(1)
	}
	runtime.Gosched()
	c.closing.Add(-1)
	return nil
}

func TestPoolClosesOneSocketAtATime(t *testing.T) {
	const clients = 1000
	p := newPool(poolOptions{limit: clients})
	var closing, together atomic.Int64
	var leaving sync.WaitGroup
	now := make(chan struct{})
	for range clients {
		c := &conn{Conn: slowCloseConn{closing: &closing, together: &together}, pool: p}
		p.admit(c, nil)
		leaving.Go(func() { <-now; c.Close() })
	}
	close(now)
	leaving.Wait()
	if together.Load() > 0 || len(p.conns) > 0 {
		t.Errorf("%d sockets were closed while another was, %d are left", together.Load(), len(p.conns))
	}
}
