package admission

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// backlogStep is how many bytes a backlog must grow or shrink before it reports the change to the
// budget, which all connections share.
const backlogStep = 16 << 10

// ResponseLimits configures a ResponseBudget.
type ResponseLimits struct {
	Bytes func() int64 // returns the current limit; nil means unlimited
	From  string       // where the limit comes from, for error messages
	// Stalled is called for each connection that is closed, with the size of its backlog. It may be
	// nil.
	Stalled func(client string, bytes int)
}

// ResponseBudget limits the memory of responses that are waiting for their clients to read them.
// Each connection reports its unsent bytes through a Backlog.
//
// A response already exists when it is counted, so the budget cannot make it wait. While the limit
// is exceeded, the budget instead takes two measures. It closes connections whose clients have
// stopped reading (see sweep). Because responses can accumulate faster than a stall is detected, it
// also drops large responses to callers that exceed their fair share (see Backlog.Fits).
//
// All methods are safe for concurrent use.
type ResponseBudget struct {
	limits ResponseLimits
	used   atomic.Int64 // written under mu
	common Account
	epoch  time.Time // origin of Backlog.progressAt

	mu       sync.Mutex
	backlogs map[*Backlog]struct{} // the backlogs that are currently charged
	accounts int64                 // number of accounts that own one of them
	sweeping bool                  // a sweep is scheduled
}

// NewResponseBudget returns a budget with the given limits.
func NewResponseBudget(l ResponseLimits) *ResponseBudget {
	if l.Bytes == nil {
		l.Bytes = func() int64 { return math.MaxInt64 }
	}
	return &ResponseBudget{limits: l, epoch: time.Now(), backlogs: map[*Backlog]struct{}{}}
}

// Used returns the bytes that are currently charged.
func (b *ResponseBudget) Used() int64 { return b.used.Load() }

// Exceeded reports whether usage is above the limit.
func (b *ResponseBudget) Exceeded() bool {
	used := b.used.Load()
	return used > 0 && used > b.limits.Bytes()
}

// DroppedMessage returns the error text that replaces a response that Backlog.Fits has rejected.
func (b *ResponseBudget) DroppedMessage() string {
	return fmt.Sprintf("etcdserver: the response was dropped (a write may have taken effect): "+
		"unread responses exceed %d bytes (%s), and this connection has more than its fair share; "+
		"send fewer requests at once (%d bytes are in use)", b.limits.Bytes(), b.limits.From, b.Used())
}

// UnreadError returns the error for a large request on a connection whose responses are being
// dropped.
func (b *ResponseBudget) UnreadError() error {
	return fmt.Errorf("unread responses exceed %d bytes (%s), and this connection is not reading its responses; "+
		"the request was not executed (%d bytes are in use)", b.limits.Bytes(), b.limits.From, b.Used())
}

// Client describes the connection of a Backlog. Its functions must be safe for concurrent use.
type Client struct {
	Address string
	Account func() *Account // returns the account to charge from now on; may be nil
	Close   func()          // closes the connection, which then sets its backlog to 0; may block
}

// Backlog tracks the unsent bytes of one connection. Its methods must not be called concurrently.
type Backlog struct {
	budget     *ResponseBudget
	client     Client
	reported   int          // bytes at the last update of the budget
	progressAt atomic.Int64 // when the client last read or the backlog formed, relative to budget.epoch

	// Guarded by budget.mu.
	account *Account
	counted int64
	evicted int64 // bytes charged when sweep closed the connection; set once
}

// NewBacklog returns the backlog of a connection.
func (b *ResponseBudget) NewBacklog(c Client) *Backlog {
	if c.Account == nil {
		c.Account = func() *Account { return nil }
	}
	return &Backlog{budget: b, client: c}
}

// Set records the number of unsent bytes, and whether the client has just read some. The last call
// must pass 0 bytes.
func (b *Backlog) Set(bytes int, moved bool) {
	if bytes >= backlogStep || b.reported > 0 {
		b.report(bytes, moved)
	}
}

func (b *Backlog) report(bytes int, moved bool) {
	budget := b.budget
	if moved || b.reported == 0 {
		b.progressAt.Store(int64(time.Since(budget.epoch)))
	}
	if bytes < backlogStep {
		bytes = 0
	} else if more := bytes - b.reported; -backlogStep < more && more < backlogStep {
		return
	}
	b.reported = bytes
	account := cmp.Or(b.client.Account(), &budget.common)
	budget.mu.Lock()
	defer budget.mu.Unlock()
	if b.evicted > 0 {
		return
	}
	if b.counted == 0 {
		b.account = account
		budget.backlogs[b] = struct{}{}
	}
	b.countLocked(int64(bytes))
	budget.sweepSoonLocked()
}

func (b *Backlog) countLocked(bytes int64) {
	budget, more := b.budget, bytes-b.counted
	if b.account.unsent == 0 {
		budget.accounts++
	}
	b.counted = bytes
	budget.used.Add(more)
	b.account.bytes.Add(more)
	b.account.unsent += more
	if b.account.unsent == 0 {
		budget.accounts--
	}
	if bytes == 0 {
		delete(budget.backlogs, b)
	}
}

// Fits reports whether a response of the given size may be queued. The waiting argument is the size
// of the droppable responses that are already queued on the connection. Fits returns false only if
// the budget is exceeded and both the caller and the connection hold more than half of an equal
// share. Once the limit is exceeded by a quarter, the connection is allowed only an eighth as much,
// including the new response.
func (b *Backlog) Fits(size, waiting int) bool {
	budget := b.budget
	if size <= MaxUncountedBytes || !budget.Exceeded() {
		return true
	}
	account := cmp.Or(b.client.Account(), &budget.common)
	limit := budget.limits.Bytes()
	budget.mu.Lock()
	defer budget.mu.Unlock()
	share := limit / 2 / int64(max(len(budget.backlogs), 1))
	if budget.used.Load()-limit > limit/4 {
		share /= 8
		waiting += size
	}
	callerFits := account.unsent+int64(size) <= limit/2/max(budget.accounts, 1)
	connectionFits := int64(waiting) <= share
	return callerFits || connectionFits
}

func (b *ResponseBudget) sweepSoonLocked() {
	if !b.sweeping && b.Exceeded() {
		b.sweeping = true
		time.AfterFunc(sweepInterval, b.sweep)
	}
}

// sweep closes stalled connections, starting with the one that has been stalled the longest. It
// continues until usage is down to half of the limit, because memory that stays full keeps the
// garbage collector busy.
func (b *ResponseBudget) sweep() {
	for _, backlog := range b.evictStalled() {
		if b.limits.Stalled != nil {
			b.limits.Stalled(backlog.client.Address, int(backlog.evicted))
		}
		go backlog.client.Close() // Closing a TLS connection may wait for the client.
	}
}

func (b *ResponseBudget) evictStalled() (evicted []*Backlog) {
	b.mu.Lock()
	defer b.mu.Unlock()
	exceeded := b.Exceeded()
	half := b.limits.Bytes() / 2
	progressAt := map[*Backlog]int64{}
	for backlog := range b.backlogs {
		if at := backlog.progressAt.Load(); time.Since(b.epoch)-time.Duration(at) >= stalledAfter {
			progressAt[backlog] = at
		}
	}
	oldestFirst := func(x, y *Backlog) int { return cmp.Compare(progressAt[x], progressAt[y]) }
	for _, backlog := range slices.SortedFunc(maps.Keys(progressAt), oldestFirst) {
		if exceeded && b.used.Load() > half {
			backlog.evicted = backlog.counted
			evicted = append(evicted, backlog)
			backlog.countLocked(0)
		}
	}
	b.sweeping = false
	b.sweepSoonLocked()
	return evicted
}
