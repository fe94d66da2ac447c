// Package usage defines the types that members and clients share for resource accounting: the
// report of each caller's usage, and the limits of a role. Counting and enforcement happen in the
// server, not in this package.
package usage

import (
	"cmp"
	"slices"
)

// Method is the RPC that returns a member's Report. Its request is an Empty, and its response is a
// BytesValue that contains JSON. etcd returns Unimplemented.
const Method = "/kvd.Usage/Report"

// Report is the resource usage of one member's callers.
type Report struct {
	Member  string       `json:"member"`  // member ID in hexadecimal
	Seconds float64      `json:"seconds"` // the period that the counters cover
	Callers []Caller     `json:"callers"`
	Limits  []LimitUsage `json:"limits,omitempty"` // of all roles
}

// LimitUsage is the current usage of one limit of a role.
type LimitUsage struct {
	Role string `json:"role"`
	Limit
	Used     int64  `json:"used"`
	User     string `json:"user,omitempty"` // for a per-user limit, the user with the highest usage
	Rejected int64  `json:"rejected"`       // counter of rejected requests
}

// sameLimit reports whether both refer to the same limit, ignoring its value.
func (u LimitUsage) sameLimit(other LimitUsage) bool {
	return u.Role == other.Role && u.Kind == other.Kind && u.Prefix == other.Prefix
}

// SumLimits combines the reports of several members. For each limit, it returns the highest usage
// and the total number of rejections.
func SumLimits(reports []Report) (all []LimitUsage) {
	for _, r := range reports {
		earlier := len(all)
		for _, u := range r.Limits {
			i := slices.IndexFunc(all[:earlier], u.sameLimit)
			if i < 0 {
				all = append(all, u)
				continue
			}
			rejected := all[i].Rejected + u.Rejected
			if u.Used > all[i].Used {
				all[i] = u
			}
			all[i].Rejected = rejected
		}
	}
	return all
}

// Caller is the usage of one user, or of one client host for unauthenticated requests.
type Caller struct {
	User string `json:"user,omitempty"`
	Host string `json:"host,omitempty"`

	// Counters.
	Calls         int64   `json:"calls"` // each message on a stream counts as a call
	ReceivedBytes int64   `json:"received_bytes"`
	SentBytes     int64   `json:"sent_bytes"`
	BusySeconds   float64 `json:"busy_seconds"`       // time spent serving its requests and applying its commands
	Rejected      int64   `json:"rejected,omitempty"` // requests rejected by the limits of its roles

	// Gauges of the resources that the caller currently holds.
	Connections int64 `json:"connections"`
	Watches     int64 `json:"watches"`
	Leases      int64 `json:"leases"`
	MemoryBytes int64 `json:"memory_bytes"`
}

// Name returns the user name, or else the host.
func (c Caller) Name() string { return cmp.Or(c.User, c.Host) }

// identity returns a map key that distinguishes a user from a host with the same name.
func (c Caller) identity() [2]string { return [2]string{c.User, c.Host} }

// Since returns the difference between r and an earlier report from the same member. It omits
// callers that were idle in between and hold no resources. If the member has restarted, it returns
// r.
func (r Report) Since(earlier Report) Report {
	if r.Seconds <= earlier.Seconds {
		return r
	}
	before := map[[2]string]Caller{}
	for _, c := range earlier.Callers {
		before[c.identity()] = c
	}
	since := Report{Member: r.Member, Seconds: r.Seconds - earlier.Seconds, Callers: []Caller{}}
	for _, c := range r.Callers {
		if b := before[c.identity()]; b.Calls <= c.Calls { // otherwise the caller's counters were reset
			c.Calls -= b.Calls
			c.ReceivedBytes -= b.ReceivedBytes
			c.SentBytes -= b.SentBytes
			c.BusySeconds -= b.BusySeconds
			c.Rejected -= b.Rejected
		}
		if c != (Caller{User: c.User, Host: c.Host}) {
			since.Callers = append(since.Callers, c)
		}
	}
	for _, u := range r.Limits {
		if i := slices.IndexFunc(earlier.Limits, u.sameLimit); i >= 0 && earlier.Limits[i].Rejected <= u.Rejected {
			u.Rejected -= earlier.Limits[i].Rejected
		}
		since.Limits = append(since.Limits, u)
	}
	Sort(since.Callers)
	return since
}

// Sum adds up the reports of several members by caller.
func Sum(reports []Report) []Caller {
	all := []Caller{}
	at := map[[2]string]int{}
	for _, r := range reports {
		for _, c := range r.Callers {
			i, known := at[c.identity()]
			if !known {
				at[c.identity()] = len(all)
				all = append(all, c)
				continue
			}
			sum := &all[i]
			sum.Calls += c.Calls
			sum.ReceivedBytes += c.ReceivedBytes
			sum.SentBytes += c.SentBytes
			sum.BusySeconds += c.BusySeconds
			sum.Rejected += c.Rejected
			sum.Connections += c.Connections
			sum.Watches += c.Watches
			sum.Leases += c.Leases
			sum.MemoryBytes += c.MemoryBytes
		}
	}
	Sort(all)
	return all
}

// Sort sorts callers by busy time, highest first.
func Sort(callers []Caller) {
	slices.SortFunc(callers, func(a, b Caller) int {
		return cmp.Or(cmp.Compare(b.BusySeconds, a.BusySeconds), cmp.Compare(b.SentBytes, a.SentBytes), cmp.Compare(a.Name(), b.Name()))
	})
}
