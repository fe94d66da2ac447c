// Package admission implements admission control. It limits the concurrency and the memory that
// clients can demand of a process, and shares both fairly among callers.
//
//   - InflightLimiter limits the number of running requests.
//   - RequestBudget, RangeBudget and ResponseBudget limit the memory of incoming requests, of
//     responses that are being built, and of responses that wait to be sent.
//   - FairSemaphore and Processors limit expensive work.
//   - RateLimiter limits a caller's write rate.
//
// The package only counts and decides, and is independent of the protocol. The transports apply
// backpressure, abort requests and close connections, and package api estimates the cost of
// requests. DESIGN.md describes how the parts fit together.
package admission

import "sync/atomic"

// Memory holds the budgets that all transports of a process share.
type Memory struct {
	Requests  *RequestBudget
	Responses *ResponseBudget
}

// Complete replaces nil budgets with unlimited ones.
func (m Memory) Complete() Memory {
	if m.Requests == nil {
		m.Requests = NewRequestBudget(RequestLimits{})
	}
	if m.Responses == nil {
		m.Responses = NewResponseBudget(ResponseLimits{})
	}
	return m
}

// MaxUncountedBytes is the size up to which a message is not charged to a budget. The limit on open
// requests bounds the memory of such messages.
const MaxUncountedBytes = 2 << 10

// An Account tracks the slots and memory that one caller holds, so that a full budget can be shared
// fairly. The zero value is ready to use. RequestBudget and ResponseBudget accept a nil Account,
// and charge a common account instead.
type Account struct {
	bytes    atomic.Int64    // in RequestBudget and ResponseBudget
	admitted [numLanes]int64 // guarded by RequestBudget.mu
	unsent   int64           // guarded by ResponseBudget.mu
	running  atomic.Int64    // slots in InflightLimiter
	ranges   atomic.Int64    // bytes in RangeBudget
}

// Idle reports whether the caller holds no slot and no memory.
func (a *Account) Idle() bool { return a.running.Load()|a.bytes.Load()|a.ranges.Load() == 0 }

// Bytes returns the memory of the caller's requests and unsent responses.
func (a *Account) Bytes() int64 { return a.bytes.Load() }
