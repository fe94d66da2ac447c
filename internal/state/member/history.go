package member

import "fmt"

// BootstrapTerm is the term of the entries that add a cluster's initial members. Every leader has a
// later term.
const BootstrapTerm = 1

// Position pairs the index of a Raft log entry with the keyspace's revision after that entry. An
// Index of 0 means unknown: a joining member has applied nothing yet, regardless of what its
// cluster contains.
type Position struct {
	Index    uint64 `json:"index"`
	Revision int64  `json:"revision"`
}

// Known reports whether the position is known.
func (p Position) Known() bool { return p.Index > 0 }

// HasData reports whether a key has ever been written. An empty keyspace is at revision 1.
func (p Position) HasData() bool { return p.Revision > 1 }

// Contradicts reports whether no single Raft log can contain both positions. An entry raises the
// revision by at most one, so positions from the same log never contradict each other, however far
// apart they are.
func (p Position) Contradicts(q Position) bool {
	if !p.Known() || !q.Known() {
		return false
	}
	if p.Index > q.Index {
		p, q = q, p
	}
	return q.Revision < p.Revision || uint64(q.Revision-p.Revision) > q.Index-p.Index
}

func (p Position) String() string { return fmt.Sprintf("revision %d at entry %d", p.Revision, p.Index) }

// History distinguishes clusters that have the same IDs but different data. IDs are derived from
// the peer URLs and a token, so a cluster that was bootstrapped empty and any cluster that is
// restored in its place can have the same IDs.
type History struct {
	Origin  Position `json:"origin"`  // after the entries that add the initial members
	Applied Position `json:"applied"` // the member's last applied entry
}

// Restored reports whether the cluster is known to have begun with the data of a snapshot.
func (h History) Restored() bool { return h.Origin.HasData() }

// Blank reports whether the cluster was bootstrapped empty and this member has not applied any
// write to a key since.
func (h History) Blank() bool { return h.Origin.Known() && !h.Restored() && !h.Applied.HasData() }

// Contradicts reports whether the data of two members cannot come from the same Raft log.
func (h History) Contradicts(other History) bool {
	return h.Origin.Contradicts(other.Origin) || h.Origin.Contradicts(other.Applied) ||
		h.Applied.Contradicts(other.Origin) || h.Applied.Contradicts(other.Applied)
}

// String describes the history for an operator.
func (h History) String() string {
	text := "bootstrapped empty"
	switch {
	case !h.Origin.Known():
		return h.Applied.String()
	case h.Restored():
		text = fmt.Sprintf("restored at revision %d", h.Origin.Revision)
	}
	if h.Applied.Index > h.Origin.Index {
		text += ", " + h.Applied.String()
	}
	return text
}
