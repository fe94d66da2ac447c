package member

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"kvd/internal/base/etcdversion"
)

// Version is major.minor.patch. The zero Version means unknown.
type Version struct{ Major, Minor, Patch uint }

// EtcdVersion is the etcd version whose behavior, API, files and flags kvd implements. Clients and
// other members see this version.
const EtcdVersion = "3.7.5"

// ParseVersion parses major.minor.patch or major.minor. A missing patch number is 0.
func ParseVersion(s string) (Version, error) {
	parts := strings.Split(s, ".")
	if len(parts) == 2 {
		parts = append(parts, "0")
	}
	if len(parts) != 3 {
		return Version{}, fmt.Errorf("version %q: want major.minor.patch", s)
	}
	var n [3]uint
	for i, part := range parts {
		v, err := strconv.ParseUint(part, 10, 32)
		if err != nil {
			return Version{}, fmt.Errorf("version %q: %w", s, err)
		}
		n[i] = uint(v)
	}
	return Version{n[0], n[1], n[2]}, nil
}

// String returns major.minor.patch.
func (v Version) String() string {
	return fmt.Sprintf("%d.%d.%d", v.Major, v.Minor, v.Patch)
}

// Known reports whether v is a known version.
func (v Version) Known() bool { return v != Version{} }

// Compare returns a negative number if v is older than w, and zero if they are equal.
func (v Version) Compare(w Version) int {
	return cmp.Or(cmp.Compare(v.Major, w.Major), cmp.Compare(v.Minor, w.Minor), cmp.Compare(v.Patch, w.Patch))
}

// Line returns the version with its patch number set to 0. A cluster agrees only on major.minor.
func (v Version) Line() Version { return Version{Major: v.Major, Minor: v.Minor} }

// Program describes the server that a member runs.
type Program struct {
	Version string // the etcd version that it reports
	Kvd     bool   // false for etcd
}

// Held reports whether v is a cluster version that only an operator raises; see etcdversion.Held.
func (v Version) Held() bool { return etcdversion.Held(v.String()) }

// RowsAreReliable reports whether all members of a cluster with this version keep their membership
// rows up to date. etcd up to 3.5 reads the membership from the Raft log and its snapshots, and
// does not notice when the rows are wrong.
func (v Version) RowsAreReliable() bool { return v.Compare(Version{Major: 3, Minor: 6}) >= 0 }

// ReleaseLine returns the major and minor version in text, which may name a prerelease. It returns
// the zero Version if text is invalid.
func ReleaseLine(text string) Version {
	release, _, _ := strings.Cut(text, "-")
	v, _ := ParseVersion(release)
	return v.Line()
}
