// Package notice describes what the self-healing mechanisms of a member have done, and why they are
// not acting. A mechanism posts a notice on the member's Board. From there it reaches the log, the
// status line, the metrics and the Status response, which kvctl and the web UI read.
package notice

import (
	"slices"
	"strings"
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
