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
	epoch  time.Time // origin of Backlog.movedAt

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
func (a *ResponseBudget) Used() int64 { return a.used.Load() }

// Exceeded reports whether usage is above the limit.
func (a *ResponseBudget) Exceeded() bool {
	used := a.used.Load()
	return used > 0 && used > a.limits.Bytes()
}

// DroppedMessage returns the error text that replaces a response that Backlog.Fits has rejected.
func (a *ResponseBudget) DroppedMessage() string {
	return fmt.Sprintf("etcdserver: the response was dropped (a write may have taken effect): "+
		"unread responses exceed %d bytes (%s), and this connection has more than its fair share; "+
		"send fewer requests at once (%d bytes are in use)", a.limits.Bytes(), a.limits.From, a.Used())
}

// UnreadError returns the error for a large request on a connection whose responses are being
// dropped.
func (a *ResponseBudget) UnreadError() error {
	return fmt.Errorf("unread responses exceed %d bytes (%s), and this connection is not reading its responses; "+
		"the request was not executed (%d bytes are in use)", a.limits.Bytes(), a.limits.From, a.Used())
}

// Client describes the connection of a Backlog. Its functions must be safe for concurrent use.
type Client struct {
	Address string
	Account func() *Account // returns the account to charge from now on; may be nil
	Close   func()          // closes the connection, which then sets its backlog to 0; may block
}

// Backlog tracks the unsent bytes of one connection. Its methods must not be called concurrently.
type Backlog struct {
	budget   *ResponseBudget
	client   Client
	reported int          // bytes at the last update of the budget
	movedAt  atomic.Int64 // when the client last read or the backlog formed, relative to budget.epoch

	// Guarded by budget.mu.
	account *Account
	counted int64
	evicted int64 // bytes charged when sweep closed the connection; set once
}

// NewBacklog returns the backlog of a connection.
func (a *ResponseBudget) NewBacklog(c Client) *Backlog {
	if c.Account == nil {
		c.Account = func() *Account { return nil }
	}
	return &Backlog{budget: a, client: c}
}

// Set records the number of unsent bytes, and whether the client has just read some. The last call
// must pass 0 bytes.
func (b *Backlog) Set(bytes int, moved bool) {
	if bytes >= backlogStep || b.reported > 0 {
		b.report(bytes, moved)
	}
}

func (b *Backlog) report(bytes int, moved bool) {
	a := b.budget
	if moved || b.reported == 0 {
		b.movedAt.Store(int64(time.Since(a.epoch)))
	}
	if bytes < backlogStep {
		bytes = 0
	} else if more := bytes - b.reported; -backlogStep < more && more < backlogStep {
		return
	}
	b.reported = bytes
	account := cmp.Or(b.client.Account(), &a.common)
	a.mu.Lock()
	defer a.mu.Unlock()
	if b.evicted > 0 {
		return
	}
	if b.counted == 0 {
		b.account = account
		a.backlogs[b] = struct{}{}
	}
	b.countLocked(int64(bytes))
	a.sweepSoonLocked()
}

func (b *Backlog) countLocked(bytes int64) {
	a, more := b.budget, bytes-b.counted
	if b.account.unsent == 0 {
		a.accounts++
	}
	b.counted = bytes
	a.used.Add(more)
	b.account.bytes.Add(more)
	b.account.unsent += more
	if b.account.unsent == 0 {
		a.accounts--
	}
	if bytes == 0 {
		delete(a.backlogs, b)
	}
}

// Fits reports whether a response of the given size may be queued. The waiting argument is the size
// of the droppable responses that are already queued on the connection. Fits returns false only if
// the budget is exceeded and both the caller and the connection hold more than half of an equal
// share. Once the limit is exceeded by a quarter, the connection is allowed only an eighth as much,
// including the new response.
func (b *Backlog) Fits(size, waiting int) bool {
	a := b.budget
	if size <= MaxUncountedBytes || !a.Exceeded() {
		return true
	}
	account := cmp.Or(b.client.Account(), &a.common)
	limit := a.limits.Bytes()
	a.mu.Lock()
	defer a.mu.Unlock()
	share := limit / 2 / int64(max(len(a.backlogs), 1))
	if a.used.Load()-limit > limit/4 {
		share /= 8
		waiting += size
	}
	callerFits := account.unsent+int64(size) <= limit/2/max(a.accounts, 1)
	connectionFits := int64(waiting) <= share
	return callerFits || connectionFits
}

func (a *ResponseBudget) sweepSoonLocked() {
	if !a.sweeping && a.Exceeded() {
		a.sweeping = true
		time.AfterFunc(sweepInterval, a.sweep)
	}
}

// sweep closes stalled connections, starting with the one that has been stalled the longest. It
// continues until usage is down to half of the limit, because memory that stays full keeps the
// garbage collector busy.
func (a *ResponseBudget) sweep() {
	for _, b := range a.evictStalled() {
		if a.limits.Stalled != nil {
			a.limits.Stalled(b.client.Address, int(b.evicted))
		}
		go b.client.Close() // Closing a TLS connection may wait for the client.
	}
}

func (a *ResponseBudget) evictStalled() (evicted []*Backlog) {
	a.mu.Lock()
	defer a.mu.Unlock()
	exceeded := a.Exceeded()
	half := a.limits.Bytes() / 2
	movedAt := map[*Backlog]int64{}
	for b := range a.backlogs {
		if at := b.movedAt.Load(); time.Since(a.epoch)-time.Duration(at) >= stalledAfter {
			movedAt[b] = at
		}
	}
	oldestFirst := func(x, y *Backlog) int { return cmp.Compare(movedAt[x], movedAt[y]) }
	for _, b := range slices.SortedFunc(maps.Keys(movedAt), oldestFirst) {
		if exceeded && a.used.Load() > half {
			b.evicted = b.counted
			evicted = append(evicted, b)
			b.countLocked(0)
		}
	}
	a.sweeping = false
	a.sweepSoonLocked()
	return evicted
}
