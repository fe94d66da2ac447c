package health

import (
	"sync"
	"time"
)

// Mechanism identifies a self-healing mechanism. Its values are metric labels and part of a Report.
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

// State says whether a mechanism has acted. Its values are metric labels and part of a Report.
type State string

// The states.
const (
	Blocked State = "blocked" // the mechanism has work to do, and cannot do it without an operator
	Waiting State = "waiting" // the mechanism has work to do, and waits for a condition
	Acted   State = "acted"   // the mechanism has recently changed something
)

// States returns all states, the most severe first.
func States() []State { return []State{Blocked, Waiting, Acted} }

// Notice says what a self-healing mechanism has done, or why it is not acting. The mechanism posts it on the member's
// Board, from which it reaches the log, the status line, the metrics and the Report.
type Notice struct {
	Mechanism Mechanism `json:"mechanism"`
	State     State     `json:"state"`
	// Text says what happened or what stands in the way. For Blocked, it ends with the remedy.
	Text string `json:"text"`
}

// String returns the notice for operators.
func (n Notice) String() string { return string(n.Mechanism) + ": " + n.Text }

// Code returns the row of Table that judges a notice in this state, unless the state is Acted. A state that a later
// version has added counts as Waiting.
func (s State) Code() Code {
	if s == Blocked {
		return HealingBlocked
	}
	return HealingWaits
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
