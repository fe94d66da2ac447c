package listen

import (
	"cmp"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// maxUnsent limits the bytes that a socket buffers in addition to the data in flight. The
	// kernel's default would allow 4 MiB. Data in flight is not limited, so throughput to a distant
	// client is unaffected.
	maxUnsent = 64 << 10
	// measureInterval is how often the sockets that may hold data are measured.
	measureInterval = 50 * time.Millisecond
	// maxLingering limits the closed sockets that are kept because they still have data to send.
	// Their descriptors count toward reservedFiles.
	maxLingering = 32
)

// BufferOptions configure Buffers.
type BufferOptions struct {
	Limit   int64  // bytes
	From    string // the setting that determines Limit, for log messages
	Evicted func() // called for each connection that is reset; may be nil
	Log     *slog.Logger
}

// Buffers limits the kernel memory used by the send and receive buffers of accepted sockets. A
// cgroup is charged for that memory just as for the heap. Above the limit, Buffers resets
// connections of the client that uses the most memory, starting with the connection that has been
// inactive the longest. A nil *Buffers imposes no limit.
//
// A socket's buffers cannot fill while a read is pending and no write is in progress. A socket that
// stays in that state with empty buffers is therefore not measured, and no timer runs when there is
// no socket to measure.
type Buffers struct {
	o BufferOptions

	// Every read and write adds its socket to this list, so the list is lock-free. With a lock, a
	// goroutine that was paused while holding it, for example by the garbage collector, would block
	// all clients.
	listed    atomic.Pointer[buffer] // sockets to measure next, linked through buffer.next
	measuring atomic.Bool            // the timer is set or measure is running

	mu        sync.Mutex
	lingering []*buffer // closed sockets with unsent data, oldest first
}

// NewBuffers returns a Buffers with the given options, or nil if there is no limit.
func NewBuffers(o BufferOptions) *Buffers {
	if o.Limit == 0 {
		return nil
	}
	return &Buffers{o: o}
}

// buffer tracks the kernel memory of one socket. The methods that are called from the socket type
// accept a nil receiver.
type buffer struct {
	owner  *Buffers
	client string
	socket *socket // nil for a lingering socket
	fd     int     // the descriptor of a lingering socket, or -1 once closed; guarded by Buffers.mu

	reading, writing atomic.Bool
	active           atomic.Bool // a read has finished or a write has started since the last measurement
	listed           atomic.Bool
	next             *buffer // owned by the goroutine that set b.listed, and then by Buffers.measure

	// Owned by Buffers.measure.
	bytes      int64
	idleRounds int // measurements since the last activity
}

// add starts tracking a connection. The connection must not be in use yet.
func (bs *Buffers) add(c *conn) {
	s, ok := c.Conn.(*socket)
	if bs == nil || !ok {
		return
	}
	onDescriptor(s.raw, func(fd int) error { //nolint:errcheck // Unix sockets lack the option, but their buffers are small
		return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent)
	})
	s.buffer = &buffer{owner: bs, client: c.client, socket: s}
	s.buffer.list()
}

func (b *buffer) beginRead() {
	if b != nil {
		b.reading.Store(true)
	}
}

func (b *buffer) endRead() {
	if b != nil {
		b.reading.Store(false)
		b.touch()
	}
}

func (b *buffer) beginWrite() {
	if b != nil {
		b.writing.Store(true)
		b.touch()
	}
}

func (b *buffer) endWrite() {
	if b != nil {
		b.writing.Store(false)
	}
}

func (b *buffer) touch() {
	if !b.active.Load() {
		b.active.Store(true)
	}
	b.list()
}

// list schedules the socket for the next measurement.
func (b *buffer) list() {
	if b.listed.Load() || b.listed.Swap(true) {
		return
	}
	for {
		b.next = b.owner.listed.Load()
		if b.owner.listed.CompareAndSwap(b.next, b) {
			b.owner.measureSoon()
			return
		}
	}
}

// linger keeps a duplicate descriptor of a socket that is being closed with unsent data. Otherwise
// the kernel could hold that data for minutes, with no way to measure or free it.
func (b *buffer) linger() {
	if b == nil {
		return
	}
	onDescriptor(b.socket.raw, func(fd int) error { //nolint:errcheck // on error, the socket is closed normally
		if unsent, err := unix.IoctlGetInt(fd, unix.SIOCOUTQNSD); err != nil || unsent == 0 {
			return err
		}
		kept, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
		if err != nil {
			return err
		}
		b.owner.keep(&buffer{owner: b.owner, client: b.client, fd: kept})
		return unix.Shutdown(fd, unix.SHUT_WR) // the client sees EOF, as it would after a close
	})
}

func (bs *Buffers) keep(b *buffer) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if len(bs.lingering) >= maxLingering {
		bs.closeDrainedLocked()
	}
	if len(bs.lingering) >= maxLingering {
		bs.lingering[0].resetLingeringLocked()
	}
	bs.lingering = append(bs.lingering, b)
	bs.measureSoon()
}

func (bs *Buffers) closeDrainedLocked() {
	for _, b := range slices.Clone(bs.lingering) {
		if _, out := socketMemory(b.fd); out == 0 {
			b.closeLocked()
		}
	}
}

func (bs *Buffers) measureSoon() {
	if !bs.measuring.Load() && !bs.measuring.Swap(true) {
		time.AfterFunc(measureInterval, bs.measure)
	}
}

// measure adds up the memory of the listed sockets, and resets some of them if the total exceeds
// the limit.
func (bs *Buffers) measure() {
	bs.mu.Lock()
	bs.closeDrainedLocked()
	holding := slices.Clone(bs.lingering)
	for _, b := range holding {
		b.recordUsage(socketMemory(b.fd))
	}
	bs.mu.Unlock()

	for next := bs.listed.Swap(nil); next != nil; {
		b := next
		next = b.next
		b.next = nil
		b.listed.Store(false) // clear this first, so that any later activity lists the socket again
		mayFill := !b.reading.Load() || b.writing.Load()
		if onDescriptor(b.socket.raw, func(fd int) error { b.recordUsage(socketMemory(fd)); return nil }) != nil {
			continue // the socket is closed
		}
		if b.bytes > 0 {
			holding = append(holding, b)
		}
		if b.bytes > 0 || mayFill {
			b.list()
		}
	}
	bs.evict(holding)

	bs.mu.Lock()
	defer bs.mu.Unlock()
	bs.measuring.Store(false) // clear this first, so that a socket listed from now on sets the timer
	if bs.listed.Load() != nil || len(bs.lingering) > 0 {
		bs.measureSoon()
	}
}

func (b *buffer) recordUsage(in, out int64) {
	b.bytes = in + out
	b.idleRounds++
	if b.active.Swap(false) {
		b.idleRounds = 0
	}
}

// evict does nothing if the total is within the limit. Otherwise it resets sockets until the total
// is at most three quarters of the limit.
func (bs *Buffers) evict(holding []*buffer) {
	var total int64
	for _, b := range holding {
		total += b.bytes
	}
	if total <= bs.o.Limit {
		return
	}
	slices.SortFunc(holding, func(a, b *buffer) int { return cmp.Or(b.idleRounds-a.idleRounds, cmp.Compare(b.bytes, a.bytes)) })
	held := map[string]int64{}
	sockets := map[string][]*buffer{}
	for _, b := range holding {
		held[b.client] += b.bytes
		sockets[b.client] = append(sockets[b.client], b)
	}
	clients := slices.Collect(maps.Keys(held))
	largest := func() string {
		return slices.MaxFunc(clients, func(a, b string) int { return cmp.Compare(held[a], held[b]) })
	}
	bs.o.Log.Warn("socket buffers exceed their memory limit; resetting connections of the client that uses the most",
		"bytes", total, "limit", bs.o.Limit, "limit-from", bs.o.From, "client", largest())
	for total > bs.o.Limit*3/4 {
		client := largest()
		b := sockets[client][0]
		sockets[client] = sockets[client][1:]
		held[client] -= b.bytes
		total -= b.bytes
		b.reset()
	}
}

// reset closes the socket and makes the kernel discard its buffers. The socket's server sees the
// resulting error.
func (b *buffer) reset() {
	if b.socket == nil {
		b.owner.mu.Lock()
		defer b.owner.mu.Unlock()
		b.resetLingeringLocked()
		return
	}
	onDescriptor(b.socket.raw, discardOnClose) //nolint:errcheck // fails only if the socket is closed
	b.owner.countEvicted()
	b.socket.streamConn.Close() // must not hold mu: Close waits for users of the descriptor, such as linger
}

func (b *buffer) resetLingeringLocked() {
	if b.fd >= 0 {
		discardOnClose(b.fd) //nolint:errcheck // the socket is closed regardless
		b.owner.countEvicted()
		b.closeLocked()
	}
}

func discardOnClose(fd int) error {
	return unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
}

func (bs *Buffers) countEvicted() {
	if bs.o.Evicted != nil {
		bs.o.Evicted()
	}
}

// closeLocked closes a lingering socket and stops tracking it.
func (b *buffer) closeLocked() {
	unix.Close(b.fd) //nolint:errcheck // the connection has ended
	b.fd = -1
	b.owner.lingering = slices.DeleteFunc(b.owner.lingering, func(other *buffer) bool { return other == b })
}

// socketMemory returns the kernel memory used by a socket's receive and send buffers, or zeros if the
// kernel does not report it.
func socketMemory(fd int) (in, out int64) {
	var info [unix.SK_MEMINFO_VARS]uint32
	size := uint32(unsafe.Sizeof(info))
	unix.RawSyscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_SOCKET, unix.SO_MEMINFO, //nolint:errcheck // info stays 0
		uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
	in = int64(info[unix.SK_MEMINFO_RMEM_ALLOC])
	out = int64(max(info[unix.SK_MEMINFO_WMEM_QUEUED], info[unix.SK_MEMINFO_WMEM_ALLOC]))
	return in, out
}
