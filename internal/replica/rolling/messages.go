package rolling

import "time"

// Reason is the condition that a member is waiting for before it may stop. The values are used as
// metric labels.
type Reason string

// The reasons for waiting.
const (
	ForLock    Reason = "lock"    // another member holds the restart lock
	ForQuorum  Reason = "quorum"  // the other voters would not have quorum
	ForAlarm   Reason = "alarm"   // the cluster has an active alarm
	ForCheck   Reason = "check"   // the configuration check has failed
	ForSystemd Reason = "systemd" // the request to restart the unit has failed
	ForStop    Reason = "stop"    // an operator has been allowed to stop this member
)

// Wait describes why a member may not stop yet. The zero value means that it may stop.
type Wait struct {
	Reason Reason `json:"reason,omitempty"`
	// Detail completes the phrase "waiting for …". It contains no configuration values.
	Detail string `json:"detail,omitempty"`
	// Output is the error from the failed check or systemd request. Only administrators and peers
	// see it.
	Output string `json:"output,omitempty"`
}

// Member is the restart-related state of a member.
type Member struct {
	ID     uint64 `json:"id"`
	Name   string `json:"name"`
	Leader bool   `json:"leader"`
	// Process identifies the member's process. It is empty if the member does not respond, or runs etcd.
	Process string `json:"process,omitempty"`
	// Unavailable is the reason why the member does not count toward quorum. It is empty if the
	// member counts.
	Unavailable string `json:"unavailable,omitempty"`
	// CannotWrite is true if the member has a hung disk or a stalled Raft log. Unavailable is then
	// set, too.
	CannotWrite bool `json:"cannot_write,omitempty"`
	// DialsFail lists the connected members to which this member's new connections keep failing.
	DialsFail []uint64 `json:"dials_fail,omitempty"`
	// Connected lists the members that this member is connected to.
	Connected []uint64 `json:"connected,omitempty"`
	// Supervised is true if systemd restarts the member after it exits.
	Supervised bool `json:"supervised"`
	Pending    bool `json:"pending"` // a restart has been requested
	Wait       Wait `json:"wait"`    // of the pending restart
	// Note, if set, explains why the restart does not wait for the other members.
	Note string `json:"note,omitempty"`
	// Role is nil if the member does not respond, or runs etcd.
	Role *Role `json:"role,omitempty"`
	// AbsentRoles holds the last known Role of the members that this member is not connected to. A member
	// that has joined since, or was down when they last reported, has no other way to learn them.
	AbsentRoles map[uint64]*Role `json:"absent_roles,omitempty"`
}

// ReadTimeout is how soon a voter must serve a linearizable read to count toward the quorum that remains after a stop.
const ReadTimeout = 2 * time.Second

// Role holds what autopilot and the leader priorities need to know about a member.
type Role struct {
	Autopilot bool `json:"autopilot,omitempty"`
	Spare     bool `json:"spare,omitempty"` // meaningless once the member is a voter
	Priority  uint `json:"leader_priority"`
	// Impaired is true if the member has recently resigned or had a slow disk.
	Impaired bool `json:"impaired,omitempty"`
	// Undersized is true for a learner whose quotas are too small for the cluster's data.
	Undersized bool `json:"too_small,omitempty"`
	// LacksCAKeys is true if the built-in CA issues the member's certificates, and it is not a signer.
	LacksCAKeys bool `json:"lacks_ca_keys,omitempty"`
}

// NotCaughtUp is the value of Member.Unavailable for a member that cannot complete a linearizable
// read.
const NotCaughtUp = "has not caught up with a leader"

// Request asks a member to restart as soon as that is safe, or cancels such a request.
type Request struct {
	// Process must identify the member's current process, so that a repeated request does not cause
	// a second restart.
	Process   string `json:"process"`
	SkipCheck bool   `json:"skip_check,omitempty"`
	Cancel    bool   `json:"cancel,omitempty"`
}

// Permission is the response to a request to stop a member.
type Permission struct {
	Name    string `json:"name"`
	Granted bool   `json:"granted"`
	Wait    Wait   `json:"wait"`
	// Seconds is how long the member holds the restart lock for the stop. If it is 0 although the
	// stop is granted, Note explains why no lock is needed.
	Seconds int64  `json:"seconds,omitempty"`
	Note    string `json:"note,omitempty"`
}
