// Package member tracks the cluster's membership, validates changes to it, and encodes it in etcd's
// formats: database rows, Raft log entries and the v2 store dump. It does not communicate with
// members and does not know which of them are running.
//
// Only the state machine may modify Members, and any goroutine may use a View.
package member

import (
	"cmp"
	"crypto/fips140"
	"crypto/sha1" // etcd makes its IDs with it
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/state/quorum"
)

// ID identifies a member for the lifetime of the cluster. Zero means no member.
type ID uint64

// String returns the ID in hexadecimal without leading zeros, as used in logs, headers and rows.
func (id ID) String() string { return strconv.FormatUint(uint64(id), 16) }

// ParseID parses the output of ID.String.
func ParseID(s string) (ID, error) {
	n, err := strconv.ParseUint(s, 16, 64)
	if err != nil {
		return 0, fmt.Errorf("member ID %q: %w", s, err)
	}
	return ID(n), nil
}

// ClusterID identifies a cluster. It is derived once, from the IDs of the initial members.
type ClusterID uint64

// String returns the ID in hexadecimal without leading zeros.
func (id ClusterID) String() string { return strconv.FormatUint(uint64(id), 16) }

// NewID derives the ID of an initial member. The exact spelling of the URLs affects the result, but
// their order does not.
func NewID(peerURLs []string, token string) ID {
	return ID(deriveID(strings.Join(slices.Sorted(slices.Values(peerURLs)), "") + token))
}

// AddedID derives the ID of a member that is added to a running cluster. now is truncated to whole
// seconds.
func AddedID(peerURLs []string, now time.Time) ID {
	return NewID(peerURLs, strconv.FormatInt(now.Unix(), 10))
}

// ClusterIDOf derives the cluster ID from the IDs of the initial members.
func ClusterIDOf(ids []ID) ClusterID {
	b := make([]byte, 0, 8*len(ids))
	for _, id := range slices.Sorted(slices.Values(ids)) {
		b = binary.BigEndian.AppendUint64(b, uint64(id))
	}
	return ClusterID(deriveID(string(b)))
}

// deriveID derives an ID as etcd does. An ID has no security function, so SHA-1 is acceptable even in
// FIPS 140-only mode.
func deriveID(s string) uint64 {
	var sum [sha1.Size]byte
	fips140.WithoutEnforcement(func() { sum = sha1.Sum([]byte(s)) })
	return binary.BigEndian.Uint64(sum[:8])
}

// Member is the record of a member, with the same JSON encoding as in etcd. Its slices are
// immutable.
type Member struct {
	ID         ID       `json:"id"`
	PeerURLs   []string `json:"peerURLs"`
	Learner    bool     `json:"isLearner,omitempty"`
	Name       string   `json:"name,omitempty"`       // empty until the member has published its attributes
	ClientURLs []string `json:"clientURLs,omitempty"` // empty until then, too
}

// Started reports whether the member has a name, which means that it has run or is one of the
// initial members.
func (m Member) Started() bool { return m.Name != "" }

// Voters returns the members that are not learners, in a new slice.
func Voters(members []Member) []Member {
	return slices.DeleteFunc(slices.Clone(members), func(m Member) bool { return m.Learner })
}

// FormQuorum reports whether the voters for which counts returns true are a quorum of the members.
// Learners never count.
func FormQuorum(members []Member, counts func(Member) bool) bool {
	voters := Voters(members)
	counted := 0
	for _, m := range voters {
		if counts(m) {
			counted++
		}
	}
	return counted >= quorum.Size(len(voters))
}

// Downgrade is a request to downgrade the cluster by one minor version.
type Downgrade struct {
	Target  string `json:"target-version"` // such as 3.6.0; empty without a downgrade
	Enabled bool   `json:"enabled"`
}

func byID(m Member, id ID) int { return cmp.Compare(m.ID, id) }
