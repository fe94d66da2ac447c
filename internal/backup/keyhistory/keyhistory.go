// Package keyhistory defines the output of the hidden command "kvd backup history", which kvctl and
// the web UI run as a child process. The command reads a key from standard input, and writes one
// [Line] of JSON for each of its versions, deletions and gaps, oldest first.
package keyhistory

import "time"

// The values of Line.Change.
const (
	Created = "created"
	Changed = "changed"
	Deleted = "deleted"
	// Gap is a period for which the backup lacks some or all of the log, so changes may be missing.
	Gap = "gap"
)

// The values of Line.Cause.
const (
	CauseRequest      = "request"       // a request to delete keys
	CauseLeaseRevoked = "lease-revoked" // Line.User revoked the key's lease
	CauseLeaseEnded   = "lease-ended"   // the key's lease expired or was revoked; the log does not show which
	CauseUnknown      = "unknown"
)

// The values of Line.UserUnknown.
const (
	AuthDisabled = "auth-disabled" // authentication was disabled
	Recorded     = "recorded"      // "kvd backup run" wrote the backup from watch events, which name no user
	NotInLog     = "not-in-log"    // the change is known only from the key history in a snapshot
	LeaseEnded   = "lease-ended"   // see CauseLeaseEnded
)

// The values of Line.Status. A change that leads to the last state in the list has no status.
const (
	// Discarded means that a recovery or a restore has undone the change. Its revision may have been used again.
	Discarded = "discarded"
	// Unconfirmed means that the backup does not show whether a later generation has kept the change.
	Unconfirmed = "unconfirmed"
)

// Line is a change of a key, or a gap. A gap has only Change, Time, Since, Absent and Reason.
type Line struct {
	Change   string `json:"change"`
	Revision int64  `json:"revision,string,omitempty"`
	Status   string `json:"status,omitempty"`

	// Time is when the change was applied, to within about two seconds. If Bound is set, the change
	// was applied at some point between Since and Time. A gap is such a period too.
	Time  time.Time `json:"time"`
	Since time.Time `json:"since,omitzero"` // zero if there is no lower bound
	Bound bool      `json:"time_is_bound,omitempty"`

	User        string `json:"user,omitempty"`         // untrusted text
	UserUnknown string `json:"user_unknown,omitempty"` // why User is empty
	Cause       string `json:"cause,omitempty"`        // only for a deletion

	Created int64  `json:"created,string,omitempty"`
	Version int64  `json:"version,omitempty"`
	Lease   int64  `json:"lease_id,string,omitempty"` // for a deletion, the lease whose end caused it
	Value   []byte `json:"value_base64,omitempty"`

	Absent bool   `json:"absent,omitempty"` // the key existed before the gap, but not after it
	Reason string `json:"reason,omitempty"` // why a part of the backup in the gap is unreadable, if one is
}
