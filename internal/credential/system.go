package credential

import (
	"bufio"
	"errors"
	"fmt"
	"math"
	"os/user"
	"strconv"
	"strings"
)

// overflowUID is the overflow UID, which the kernel reports for a user that is not mapped in this
// process's user namespace.
const overflowUID = 65534

// otherUsers is the table entry that matches every system user that is not listed.
const otherUsers = "*"

// imageUserComment marks the entries in the container image's /etc/passwd. They serve only the container
// engine, and match no name in the table. Most containers run as root, so the default root=root would
// make an administrator of every application that shares the socket.
const imageUserComment = "kvd image"

// SystemUsers maps the Unix users of this host to users of the cluster.
type SystemUsers struct {
	table  []systemUser
	others string // the cluster user for all unlisted system users; empty if there is none
	lookup func(name string) (*user.User, error)
}

type systemUser struct {
	system  string // name or UID
	cluster string
}

// ParseSystemUsers parses a list of SYSTEMUSER=USER entries. The error reports every invalid entry.
func ParseSystemUsers(table []string) (*SystemUsers, error) {
	s := &SystemUsers{lookup: user.Lookup}
	seen := map[string]bool{}
	var errs []error
	for _, entry := range table {
		system, cluster, ok := strings.Cut(entry, "=")
		switch {
		case !ok || system == "" || cluster == "":
			errs = append(errs, fmt.Errorf("%q is not of the form SYSTEMUSER=USER", entry))
			continue
		case seen[system]:
			errs = append(errs, fmt.Errorf("%s is given twice", system))
			continue
		}
		seen[system] = true
		if system == otherUsers {
			s.others = cluster
			continue
		}
		s.table = append(s.table, systemUser{system, cluster})
	}
	return s, errors.Join(errs...)
}

// Find returns the cluster user for a UID, or "" if there is none. It looks up names on every call,
// because the host's users may change.
func (s *SystemUsers) Find(id uint32) string {
	if id != overflowUID {
		for _, u := range s.table {
			if n, err := s.uidOf(u.system); err == nil && n == id {
				return u.cluster
			}
		}
	}
	return s.others
}

// uidOf returns the UID of a system user.
func (s *SystemUsers) uidOf(name string) (uint32, error) {
	if n, err := strconv.ParseUint(name, 10, 32); err == nil {
		return uint32(n), nil
	}
	found, err := s.lookup(name)
	if err != nil {
		return 0, err
	}
	if found.Name == imageUserComment {
		return 0, user.UnknownUserError(name)
	}
	n, err := strconv.ParseUint(found.Uid, 10, 32)
	return uint32(n), err
}

// Unmatchable returns the listed system users that no connection can match. The missing ones do not
// exist, and the hidden ones are not mapped in this process's user namespace. uidMap is the content
// of /proc/self/uid_map.
func (s *SystemUsers) Unmatchable(uidMap string) (missing, hidden []string) {
	for _, u := range s.table {
		n, err := s.uidOf(u.system)
		switch {
		case err != nil:
			missing = append(missing, u.system)
		case n == overflowUID || !mapped(uidMap, n):
			hidden = append(hidden, u.system)
		}
	}
	return missing, hidden
}

// mapped reports whether a UID is mapped in a user namespace. Each line of uidMap contains the
// first UID inside the namespace, the first UID outside, and the length of the range.
func mapped(uidMap string, id uint32) bool {
	lines := bufio.NewScanner(strings.NewReader(uidMap))
	for lines.Scan() {
		var inside, outside, count uint64
		n, _ := fmt.Sscan(lines.Text(), &inside, &outside, &count)
		inRange := uint64(id) >= inside && uint64(id)-inside < min(count, math.MaxUint32)
		if n == 3 && inRange {
			return true
		}
	}
	return false
}
