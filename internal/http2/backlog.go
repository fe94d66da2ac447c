package http2

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// stalledAfter is how long a client must have taken nothing of what waits for it, to count
	// as not reading.
	stalledAfter = 5 * time.Second
	// sweepInterval is how often such clients are looked for while the budget is exceeded.
	sweepInterval = 500 * time.Millisecond
	// backlogStep is by how much a backlog changes before the budget, which all connections share,
	// is touched.
	backlogStep = 16 << 10
)

// ErrNoMemory means that an answer was dropped, as its client has more than its share of
// Options.MaxUnsentBytes waiting. The stream is still open, to say so.
var ErrNoMemory = errors.New("http2: too many answers wait to be read")

// unsentBudget counts what waits to be written on all connections.
type unsentBudget struct {
	used     atomic.Int64 // bytes
	holders  atomic.Int64 // connections that have a part in used
	sweeping atomic.Bool  // a timer runs that calls Server.sweep
}

// backlog is what waits to be written on one connection. Guarded by Conn.mu.
type backlog struct {
	reported  int       // bytes that count in the budget
	writing   int       // bytes of the write that is under way
	droppable int       // the sum of Stream.droppable
	movedAt   time.Time // when the client last took data, or the backlog began; set while reported > 0
}

// countBacklog brings the budget up to date. Moved says that the client has taken data. Needs c.mu.
func (c *Conn) countBacklog(moved bool) {
	if n := c.out.unsent + len(c.out.buf) + c.backlog.writing; n >= backlogStep || c.backlog.reported > 0 {
		c.reportBacklog(n, moved)
	}
}

func (c *Conn) reportBacklog(n int, moved bool) {
	b, s := &c.backlog, c.server
	if n < backlogStep || c.writeFailed {
		n = 0
	}
	if moved || b.reported == 0 {
		b.movedAt = time.Now()
	}
	more := n - b.reported
	switch {
	case more == 0:
		return
	case n == 0:
		s.unsent.holders.Add(-1)
	case b.reported == 0:
		s.unsent.holders.Add(1)
	case -backlogStep < more && more < backlogStep:
		return
	}
	b.reported = n
	s.unsent.used.Add(int64(more))
	s.sweepSoon()
}

// mustDrop reports whether an answer may not join those that wait: the budget is exceeded, and this
// connection has more than half of its equal share. Small answers take no more than their
// requests, which have a budget of their own. Needs c.mu.
func (c *Conn) mustDrop(a *Answer) bool {
	s := c.server
	if !a.Droppable || c.backlog.droppable == 0 || !s.overBudget() {
		return false
	}
	size := a.Data.Len()
	if a.Encoder != nil {
		size = a.Encoder.Size()
	}
	return size > requestOverhead && int64(c.backlog.droppable) > s.o.MaxUnsentBytes/2/max(s.unsent.holders.Load(), 1)
}

func (s *Server) overBudget() bool {
	return s.o.MaxUnsentBytes > 0 && s.unsent.used.Load() > s.o.MaxUnsentBytes
}

// sweepSoon has sweep called if the budget is exceeded. It ends by itself: connections that
// have ended take nothing.
func (s *Server) sweepSoon() {
	if s.overBudget() && s.unsent.sweeping.CompareAndSwap(false, true) {
		time.AfterFunc(sweepInterval, s.sweep)
	}
}

// sweep closes connections whose clients do not read, the one that has not for the longest
// first, until the others are within the budget.
func (s *Server) sweep() {
	s.unsent.sweeping.Store(false)
	s.sweepSoon() // now, as closing may wait for a client of TLS
	for _, stalled := range s.stalledConns() {
		if !s.overBudget() {
			return
		}
		if bytes := stalled.conn.dropBacklog(stalled.since); bytes > 0 {
			if s.o.Stalled != nil {
				s.o.Stalled(stalled.conn.net.RemoteAddr(), bytes)
			}
			stalled.conn.close()
		}
	}
}

type stalledConn struct {
	conn  *Conn
	since time.Time
}

// stalledConns returns the connections whose clients do not read, the longest first.
func (s *Server) stalledConns() []stalledConn {
	var all []stalledConn
	for _, c := range s.openConns() {
		c.mu.Lock()
		if c.backlog.reported > 0 && time.Since(c.backlog.movedAt) >= stalledAfter {
			all = append(all, stalledConn{c, c.backlog.movedAt})
		}
		c.mu.Unlock()
	}
	slices.SortFunc(all, func(a, b stalledConn) int { return a.since.Compare(b.since) })
	return all
}

// dropBacklog ends all writing, unless the client has read since. It returns how many bytes
// have left the budget.
func (c *Conn) dropBacklog(since time.Time) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	bytes := c.backlog.reported
	if bytes == 0 || !c.backlog.movedAt.Equal(since) {
		return 0
	}
	c.writeFailed = true
	c.countBacklog(false)
	return bytes
}
