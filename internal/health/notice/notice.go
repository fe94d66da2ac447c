// Package notice describes what the self-healing mechanisms of a member have done, and why they are
// not acting. A mechanism posts a notice on the member's Board. From there it reaches the log, the
// status line, the metrics and the Status response, which kvctl and the web UI read.
package notice

import (
	"slices"
	"strings"
	"sync"
	"time"
)

// Mechanism identifies a self-healing mechanism. Its values are metric labels and part of the
// Status response.
type Mechanism string

// The mechanisms.
const (
	AutoRejoin     Mechanism = "auto-rejoin"
	Autopilot      Mechanism = "autopilot"
	AddressChange  Mechanism = "address-change"
	LeaderPriority Mechanism = "leader-priority"
	Promotion      Mechanism = "promotion"   // a new member promotes itself from learner to voter
	SplitBrain     Mechanism = "split-brain" // only detects, so its state is always Blocked
)

// Mechanisms returns all mechanisms.
func Mechanisms() []Mechanism {
	return []Mechanism{AutoRejoin, Autopilot, AddressChange, LeaderPriority, Promotion, SplitBrain}
}

// State says whether a mechanism has acted. Its values are metric labels and part of the Status
// response.
type State string

// The states.
const (
	Blocked State = "blocked" // the mechanism has work to do, and cannot do it without an operator
	Waiting State = "waiting" // the mechanism has work to do, and waits for a condition
	Acted   State = "acted"   // the mechanism has recently changed something
)

// States returns all states, the most severe first.
func States() []State { return []State{Blocked, Waiting, Acted} }

// Notice is one report of a mechanism.
type Notice struct {
	Mechanism Mechanism `json:"mechanism"`
	State     State     `json:"state"`
	// Text says what happened or what stands in the way. For Blocked, it ends with the remedy.
	Text string `json:"text"`
}

// String returns the notice for operators.
func (n Notice) String() string { return string(n.Mechanism) + ": " + n.Text }

// MetadataKey is the gRPC metadata key that a client sets to receive notices in the errors of a
// Status response. Notices are not sent to other clients, which would report them as failures.
const MetadataKey = "kvd-notices"

// SpareStatus is the entry in the errors of a Status response that identifies a spare. Like a notice,
// it is sent only to a client that sets MetadataKey.
const SpareStatus = "kvd role: spare"

// Undersized is sent like SpareStatus, by a learner that cannot be promoted because its database or its
// index has reached its quota.
const Undersized = "this learner has too little memory or too small a quota for the cluster's data, and stays a learner; " +
	"give it the memory limit, quota-backend-bytes and quota-index-bytes of the other members and restart it, " +
	"or remove it with \"kvctl member remove\""

const statusPrefix = "kvd notice: "

// StatusError formats the notice for the errors field of a Status response.
func (n Notice) StatusError() string { return statusPrefix + string(n.State) + ": " + n.String() }

// ParseStatusError is the inverse of StatusError. It returns false for other errors. It accepts
// mechanisms and states that later versions add, and treats an unknown state as Waiting.
func ParseStatusError(text string) (Notice, bool) {
	rest, prefixed := strings.CutPrefix(text, statusPrefix)
	fields := strings.SplitN(rest, ": ", 3)
	if !prefixed || len(fields) < 3 {
		return Notice{}, false
	}
	n := Notice{Mechanism(fields[1]), State(fields[0]), fields[2]}
	if !slices.Contains(States(), n.State) {
		n.State = Waiting
	}
	return n, true
}

// ActionLifetime is how long a notice of an action stays on the Board.
const ActionLifetime = time.Hour

// Board holds the current notices of one member. For each mechanism, it keeps the latest action and
// at most one reason for not acting. It is safe for concurrent use. A nil Board discards notices.
type Board struct {
	posted func(Notice)

	mu      sync.Mutex
	pending map[Mechanism]Notice // Waiting or Blocked
	actions map[Mechanism]action
}

type action struct {
	Notice
	at time.Time
}

// NewBoard returns an empty Board. It calls posted for every action, and whenever a mechanism's
// reason for not acting changes. posted must not block.
func NewBoard(posted func(Notice)) *Board {
	return &Board{posted: posted, pending: map[Mechanism]Notice{}, actions: map[Mechanism]action{}}
}

// Post replaces the mechanism's reason for not acting, or records an action and clears that reason.
// A mechanism may post the same reason at every check. The text of a reason must therefore not
// contain a value that keeps changing, such as an elapsed time.
func (b *Board) Post(m Mechanism, state State, text string) {
	if b == nil {
		return
	}
	n := Notice{m, state, text}
	b.mu.Lock()
	repeated := b.pending[m] == n
	if state == Acted {
		b.actions[m] = action{n, time.Now()}
		delete(b.pending, m)
	} else {
		b.pending[m] = n
	}
	b.mu.Unlock()
	if !repeated {
		b.posted(n)
	}
}

// Clear removes the mechanism's reason for not acting, because it has nothing left to do.
func (b *Board) Clear(m Mechanism) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.pending, m)
}

// Current returns the notices, the most severe first.
func (b *Board) Current() (all []Notice) {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, state := range States() {
		for _, m := range Mechanisms() {
			if n := b.pending[m]; n.State == state {
				all = append(all, n)
			}
			if a := b.actions[m]; a.State == state && time.Since(a.at) < ActionLifetime {
				all = append(all, a.Notice)
			}
		}
	}
	return all
}
