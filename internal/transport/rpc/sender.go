package rpc

// A Sender has four states. Each arrow is labeled with the function that makes the transition:
//
//	        Ready              runTurn            Ready
//	 idle ────────▶ ready ──────────────▶ busy ──────────▶ again
//	  ▲               ▲                    │                 │
//	  │               └── work: enqueue ───┼─── runTurn ends ┘   (keeps the state until its next turn)
//	  └─────────────── runTurn ends ───────┘
//
// A "turn" is one call of the sender's callback.
//
//  1. A sender is enqueued only by the goroutine that moved it out of idle, or by the goroutine
//     whose turn left it in the again state. It is therefore in at most one group, and its turns
//     never overlap.
//  2. A Ready call during a turn is never lost, because that turn can no longer end in idle.
//  3. Senders of the same connection join one group until a worker takes it (see SendPool.next).
//     The worker claims each turn by incrementing sendGroup.begun, and flushes once after the last
//     turn.
//  4. A worker is stuck if two consecutive runs of checkStuckWorkers find it in the same turn.
//     checkStuckWorkers then closes the worker's group by storing beyondTurns, and starts a
//     goroutine for every waiting sender (runDedicated). The sender that blocked runs its next
//     probationTurns turns in its own goroutine, so it cannot block a worker again in that time.

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
)

const (
	// maxSendWait is the interval between checks for stuck workers. A blocked stream delays other
	// streams by at most twice this long.
	maxSendWait = 10 * time.Millisecond
	// streamsPerWorker is the number of waiting streams that justifies another worker.
	streamsPerWorker = 128
	// probationTurns is the number of turns that a stream runs in its own goroutine after it has
	// blocked a worker.
	probationTurns = 1000
	// maxSpareGroups limits the number of groups kept for reuse, and maxSpareStreams limits the
	// capacity of each.
	maxSpareGroups, maxSpareStreams = 64, 1024
)

// SendPool shares a few worker goroutines among many streams that send occasionally. It runs at
// most GOMAXPROCS workers, not counting blocked ones, and only while streams are waiting. The zero
// value is ready to use.
//
// The pool exists to batch writes. When one goroutine sends to many streams in a row, each
// connection's writer finds several messages at a time. If each stream woke its own goroutine,
// nearly every message would need a separate write.
//
// A send can block for as long as its client is not reading. Streams that wait behind such a send
// get their own goroutines after about maxSendWait.
//
// The lock is taken when a sender is enqueued, but not for each turn. A worker takes a whole group
// at once, because two CPUs that contend for a lock on every turn are slower than one CPU.
type SendPool struct {
	mu       sync.Mutex
	waiting  int          // streams in groups that no worker has taken
	groups   []*sendGroup // FIFO queue; the groups before head have been taken
	head     int
	byConn   map[any]*sendGroup
	spare    []*sendGroup // finished groups, kept for reuse
	workers  []*sendWorker
	watchdog *time.Timer
	watching bool // the watchdog timer is running
}

// Sender represents one stream in a SendPool. See Join. A Sender must not be copied.
type Sender struct {
	state     atomic.Uint32
	probation atomic.Int32 // remaining turns that must run in a dedicated goroutine
	pool      *SendPool
	conn      any
	turn      func()
	flush     func()
}

// States of a Sender.
const (
	senderIdle  uint32 = iota
	senderReady        // waiting for a turn
	senderBusy         // in a turn
	senderAgain        // in a turn, and needs another one
)

// sendGroup holds the waiting streams of one connection.
type sendGroup struct {
	conn    any
	streams []*Sender    // does not grow once a worker has taken it
	begun   atomic.Int64 // number of turns started; the final flush counts as one more
}

// beyondTurns exceeds the size of any group. Storing it in sendGroup.begun stops the worker from
// running the group's remaining turns.
const beyondTurns = 1 << 40

// sendWorker is the state of one worker goroutine.
type sendWorker struct {
	group *sendGroup
	seen  int64 // the value of group.begun at the last watchdog check
	stuck bool  // the worker blocked on a client and was removed from the pool
}

// Join adds a stream to a pool. It must be called before any other method. conn is a comparable
// value that identifies the connection. Streams of the same connection are served consecutively.
//
// After each Ready call, the pool calls turn at least once. Any goroutine may make that call, but
// calls never overlap. turn should return after a bounded number of messages, and call Ready first
// if more remain. The data that turn reads must be guarded by a lock or be atomic.
func (s *Sender) Join(p *SendPool, conn any, turn func()) {
	s.pool = p
	s.conn = conn
	s.turn = turn
	s.flush = func() {}
}

// JoinQueueing is like Join, for a stream whose turn only queues messages. The pool flushes the
// connection once after serving all streams in the group.
func (s *Sender) JoinQueueing(p *SendPool, stream Stream, turn func()) {
	s.pool = p
	s.conn = PeerOf(stream.Context())
	s.turn = turn
	s.flush = stream.Flush
}

// Ready signals that the stream has something to send. It does not block.
func (s *Sender) Ready() {
	for {
		switch s.state.Load() {
		case senderIdle:
			if s.state.CompareAndSwap(senderIdle, senderReady) {
				s.pool.enqueue(s)
				return
			}
		case senderBusy:
			if s.state.CompareAndSwap(senderBusy, senderAgain) {
				return
			}
		default:
			return
		}
	}
}

// runTurn runs one turn. It reports whether the stream needs another turn, which the caller must
// then schedule.
func (s *Sender) runTurn() (more bool) {
	s.state.Store(senderBusy)
	s.turn()
	return !s.state.CompareAndSwap(senderBusy, senderIdle)
}

// runDedicated runs a stream's turns in the calling goroutine until the stream has nothing to send.
func (s *Sender) runDedicated() {
	for more := true; more; more = s.runTurn() {
		if s.probation.Load() > 0 {
			s.probation.Add(-1)
		}
	}
	s.flush()
}

// enqueue schedules a turn for a stream.
func (p *SendPool) enqueue(s *Sender) {
	if s.probation.Load() > 0 {
		go s.runDedicated()
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	g := p.byConn[s.conn]
	if g == nil {
		if p.byConn == nil {
			p.byConn = map[any]*sendGroup{}
		}
		if last := len(p.spare) - 1; last >= 0 {
			g = p.spare[last]
			p.spare = p.spare[:last]
		} else {
			g = &sendGroup{}
		}
		g.conn = s.conn
		p.byConn[s.conn] = g
		p.append(g)
	}
	g.streams = append(g.streams, s)
	p.waiting++
	n := len(p.workers)
	if n == 0 || p.waiting > n*streamsPerWorker && n < runtime.GOMAXPROCS(0) {
		w := &sendWorker{}
		p.workers = append(p.workers, w)
		go p.work(w)
	}
	if n > 0 && !p.watching { // A stream that has the pool to itself can delay no other.
		p.watching = true
		firstCheck := clock.UntilPoll(maxSendWait)
		if p.watchdog == nil {
			p.watchdog = time.AfterFunc(firstCheck, p.checkStuckWorkers)
		} else {
			p.watchdog.Reset(firstCheck)
		}
	}
}

func (p *SendPool) append(g *sendGroup) {
	if p.head > len(p.groups)/2 { // reuse the slots of groups that were taken
		n := copy(p.groups, p.groups[p.head:])
		clear(p.groups[n:])
		p.groups = p.groups[:n]
		p.head = 0
	}
	p.groups = append(p.groups, g)
}

// work is the worker loop. It returns when no streams are waiting.
func (p *SendPool) work(w *sendWorker) {
	for p.next(w) {
		g := w.group
		for n := g.begun.Add(1); n <= int64(len(g.streams)); n = g.begun.Add(1) {
			if s := g.streams[n-1]; s.runTurn() {
				p.enqueue(s)
			}
		}
		g.streams[0].flush()
	}
}

// next assigns the next group to a worker. It returns false if the worker must exit.
func (p *SendPool) next(w *sendWorker) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.stuck { // other goroutines have taken over its work
		return false
	}
	p.recycle(w.group)
	w.group = nil
	if p.head == len(p.groups) {
		p.groups = p.groups[:0]
		p.head = 0
		p.workers = slices.DeleteFunc(p.workers, func(other *sendWorker) bool { return other == w })
		return false
	}
	w.group = p.groups[p.head]
	w.seen = 0
	p.groups[p.head] = nil
	p.head++
	delete(p.byConn, w.group.conn)
	p.waiting -= len(w.group.streams)
	return true
}

// recycle keeps a finished group for reuse. Otherwise every burst of messages would allocate new
// groups.
func (p *SendPool) recycle(g *sendGroup) {
	if g == nil || cap(g.streams) > maxSpareStreams || len(p.spare) >= maxSpareGroups {
		return
	}
	clear(g.streams)
	g.conn = nil
	g.streams = g.streams[:0]
	g.begun.Store(0)
	p.spare = append(p.spare, g)
}

// checkStuckWorkers removes blocked workers from the pool. If it finds any, it starts a goroutine
// for every waiting stream, because any of them might be queued behind a blocked worker.
func (p *SendPool) checkStuckWorkers() {
	p.mu.Lock()
	defer p.mu.Unlock()
	var behind []*Sender
	anyStuck := false
	p.workers = slices.DeleteFunc(p.workers, func(w *sendWorker) bool {
		if w.group == nil { // the worker has not started yet
			return false
		}
		n := w.group.begun.Load()
		turns := int64(len(w.group.streams))
		if n == 0 || n > turns+1 || n != w.seen || !w.group.begun.CompareAndSwap(n, beyondTurns) {
			w.seen = n
			return false
		}
		w.stuck = true
		anyStuck = true
		if n <= turns { // otherwise the worker is in the final flush, and the group has no turns left
			w.group.streams[n-1].probation.Store(probationTurns)
			behind = append(behind, w.group.streams[n:]...)
		}
		return true
	})
	if anyStuck {
		for _, g := range p.groups[p.head:] {
			behind = append(behind, g.streams...)
		}
		for _, s := range behind {
			go s.runDedicated()
		}
		p.groups = nil
		p.head = 0
		p.waiting = 0
		clear(p.byConn)
	}
	p.watching = len(p.workers) > 0
	if p.watching {
		p.watchdog.Reset(maxSendWait)
	}
}
