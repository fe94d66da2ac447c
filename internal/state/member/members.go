package member

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/storage/store"
)

// Errors for rejected membership changes.
var (
	ErrRemoved         = errors.New("membership: ID removed")
	ErrExists          = errors.New("membership: ID exists")
	ErrNotFound        = errors.New("membership: ID not found")
	ErrURLExists       = errors.New("membership: peerURL exists")
	ErrNotLearner      = errors.New("membership: can only promote a learner member")
	ErrTooManyLearners = errors.New("membership: too many learner members in cluster")
)

// DefaultMaxLearners is the default of max-learners, in kvd and in etcd.
const DefaultMaxLearners = 1

// Keys and values of rows other than the member records.
const (
	versionKey   = "clusterVersion" // in the cluster bucket
	downgradeKey = "downgrade"      // in the cluster bucket
	confStateKey = "confState"      // in the meta bucket
	removedValue = "removed"

	predecessorsKey = "kvd_predecessors" // in the meta bucket; cluster IDs, separated by spaces
)

// Members holds the members, the cluster version and the downgrade.
type Members struct {
	current *membership // immutable; every change replaces it
}

// membership is one immutable version of the contents of Members.
type membership struct {
	members   []Member // sorted by ID
	removed   []ID     // sorted; an ID is never reused
	version   Version
	downgrade Downgrade

	predecessors []ClusterID // the clusters that this one has replaced in restores
	bootstrapped time.Time   // see View.BootstrapTime
}

// Load reads the membership, which is empty before the cluster is bootstrapped.
func Load(r store.Reader) (*Members, error) {
	loaded := &membership{}
	var err error
	r.Scan(store.Members, nil, nil, func(key, value []byte) bool {
		var m Member
		if m, err = parseRow(key, value); err == nil {
			loaded.members = append(loaded.members, m)
		}
		return err == nil
	})
	if err != nil {
		return nil, err
	}
	r.Scan(store.MembersRemoved, nil, nil, func(key, _ []byte) bool {
		var id ID
		if id, err = ParseID(string(key)); err == nil {
			loaded.removed = append(loaded.removed, id)
		}
		return err == nil
	})
	if err != nil {
		return nil, fmt.Errorf("load removed members: %w", err)
	}
	if v := r.Value(store.Cluster, []byte(versionKey)); v != nil {
		loaded.version, err = ParseVersion(string(v))
		if err != nil {
			return nil, fmt.Errorf("load cluster version: %w", err)
		}
	}
	if v := r.Value(store.Cluster, []byte(downgradeKey)); v != nil {
		if err := json.Unmarshal(v, &loaded.downgrade); err != nil {
			return nil, fmt.Errorf("load downgrade: %w", err)
		}
	}
	for text := range strings.FieldsSeq(string(r.Value(store.Meta, []byte(predecessorsKey)))) {
		id, err := ParseID(text)
		if err != nil {
			return nil, fmt.Errorf("load the cluster's predecessors: %w", err)
		}
		loaded.predecessors = append(loaded.predecessors, ClusterID(id))
	}
	if v := r.Value(store.Meta, []byte(store.BootstrapTimeKey)); v != nil {
		if err := loaded.bootstrapped.UnmarshalText(v); err != nil {
			return nil, fmt.Errorf("load the cluster's bootstrap time: %w", err)
		}
	}
	// the rows are sorted as text, not numerically
	slices.SortFunc(loaded.members, func(a, b Member) int { return byID(a, b.ID) })
	slices.Sort(loaded.removed)
	return &Members{current: loaded}, nil
}

// parseRow reads a member's row. The key decides which member it is, and the value must
// agree.
func parseRow(key, value []byte) (Member, error) {
	id, err := ParseID(string(key))
	if err != nil {
		return Member{}, fmt.Errorf("load members: %w", err)
	}
	m := Member{ID: id}
	if err := json.Unmarshal(value, &m); err != nil {
		return Member{}, fmt.Errorf("load member %s: %w", id, err)
	}
	if m.ID != id {
		return Member{}, fmt.Errorf("load member %s: the row refers to member %s", id, m.ID)
	}
	return m, nil
}

// View returns an immutable snapshot of the membership in constant time.
func (ms *Members) View() View { return View{ms.current} }

// Validate returns an error if a change must not be applied. maxLearners applies only if the change
// does not carry its own limit.
func (ms *Members) Validate(c Change, maxLearners int) error {
	return ms.View().Validate(c, maxLearners)
}

// Validate is like Members.Validate, for the membership in the view.
func (v View) Validate(c Change, maxLearners int) error {
	if err := v.membership.validate(c, cmp.Or(c.MaxLearners, maxLearners)); err != nil {
		return fmt.Errorf("change member %s: %w", c.ID, err)
	}
	return nil
}

func (m *membership) validate(c Change, maxLearners int) error {
	if _, removed := slices.BinarySearch(m.removed, c.ID); removed {
		return ErrRemoved
	}
	existing, known := m.member(c.ID)
	switch {
	case c.Promote:
		if !known {
			return ErrNotFound
		}
		if !existing.Learner {
			return ErrNotLearner
		}
	case c.Type == raftpb.ConfChangeAddNode || c.Type == raftpb.ConfChangeAddLearnerNode:
		if known {
			return ErrExists
		}
		if m.urlTaken(c) {
			return ErrURLExists
		}
		if c.Type == raftpb.ConfChangeAddLearnerNode && c.Member.Learner && m.learners() >= maxLearners {
			return ErrTooManyLearners
		}
	default:
		if !known {
			return ErrNotFound
		}
		if c.Type == raftpb.ConfChangeUpdateNode && m.urlTaken(c) {
			return ErrURLExists
		}
		if c.Type == raftpb.ConfChangeRemoveNode && !existing.Learner && len(m.members)-m.learners() == 1 {
			// Without a voter, Raft would panic on every member, at every startup.
			return fmt.Errorf("it is the last voter: %w", ErrNotEnoughStarted)
		}
	}
	return nil
}

// urlTaken reports whether another member already has one of the change's peer URLs. URLs are
// compared as strings.
func (m *membership) urlTaken(c Change) bool {
	return slices.ContainsFunc(m.members, func(other Member) bool {
		return other.ID != c.ID && ShareURL(other.PeerURLs, c.Member.PeerURLs)
	})
}

func (m *membership) learners() (n int) {
	for _, member := range m.members {
		if member.Learner {
			n++
		}
	}
	return n
}

func (m *membership) member(id ID) (Member, bool) {
	at, ok := slices.BinarySearchFunc(m.members, id, byID)
	if !ok {
		return Member{}, false
	}
	return m.members[at], true
}

// Apply applies a change that Validate has accepted.
func (ms *Members) Apply(c Change, rows *store.Batch) {
	m, known := ms.current.member(c.ID)
	switch {
	case c.Type == raftpb.ConfChangeRemoveNode:
		ms.remove(c.ID, rows)
	case c.Promote:
		if !known {
			return
		}
		m.Learner = false
		ms.put(m, rows)
	case c.Type == raftpb.ConfChangeUpdateNode:
		if !known {
			return
		}
		m.PeerURLs = c.Member.PeerURLs
		ms.put(m, rows)
	default:
		ms.put(c.Member, rows)
	}
	ms.WriteConfState(rows)
}

// WriteConfState writes the row that holds the Raft configuration.
func (ms *Members) WriteConfState(rows *store.Batch) {
	rows.Put(store.Meta, []byte(confStateKey), mustJSON(confStateRow{
		Voters: ms.ConfState().Voters, Learners: ms.ConfState().Learners,
	}))
}

// confStateRow is etcd's JSON encoding of a raftpb.ConfState in the meta bucket. kvd does not read
// it at startup, because it can be derived from the members.
type confStateRow struct {
	Voters    []uint64 `json:"voters,omitempty"`
	Learners  []uint64 `json:"learners,omitempty"`
	AutoLeave bool     `json:"auto_leave"`
}

func (ms *Members) put(m Member, rows *store.Batch) {
	next := *ms.current
	at, known := slices.BinarySearchFunc(next.members, m.ID, byID)
	next.members = slices.Clone(next.members)
	if known {
		next.members[at] = m
	} else {
		next.members = slices.Insert(next.members, at, m)
	}
	ms.current = &next
	rows.Put(store.Members, []byte(m.ID.String()), mustJSON(m))
}

func (ms *Members) remove(id ID, rows *store.Batch) {
	next := *ms.current
	next.members = slices.DeleteFunc(slices.Clone(next.members), func(m Member) bool { return m.ID == id })
	if at, removed := slices.BinarySearch(next.removed, id); !removed {
		next.removed = slices.Insert(slices.Clone(next.removed), at, id)
	}
	ms.current = &next
	rows.Delete(store.Members, []byte(id.String()))
	rows.Put(store.MembersRemoved, []byte(id.String()), []byte(removedValue))
}

// SetAttributes records the name and the client URLs that a member has published. It changes
// nothing and returns ErrRemoved if the member has been removed since, or ErrNotFound if the member
// never existed.
func (ms *Members) SetAttributes(id ID, name string, clientURLs []string, rows *store.Batch) error {
	m, known := ms.current.member(id)
	if !known {
		err := ErrNotFound
		if ms.Removed(id) {
			err = ErrRemoved
		}
		return fmt.Errorf("set attributes of member %s: %w", id, err)
	}
	m.Name = name
	m.ClientURLs = clientURLs
	ms.put(m, rows)
	return nil
}

// SetVersion sets the cluster version.
func (ms *Members) SetVersion(v Version, rows *store.Batch) {
	next := *ms.current
	next.version = v
	ms.current = &next
	rows.Put(store.Cluster, []byte(versionKey), []byte(v.String()))
}

// SetDowngrade begins or ends a downgrade.
func (ms *Members) SetDowngrade(d Downgrade, rows *store.Batch) {
	next := *ms.current
	next.downgrade = d
	ms.current = &next
	rows.Put(store.Cluster, []byte(downgradeKey), mustJSON(d))
}

// SetBootstrapTime records when the cluster began without data.
func (ms *Members) SetBootstrapTime(t time.Time, rows *store.Batch) {
	next := *ms.current
	next.bootstrapped = t
	ms.current = &next
	rows.Put(store.Meta, []byte(store.BootstrapTimeKey), []byte(t.Format(time.RFC3339)))
}

// WritePredecessors replaces the row that names the clusters that a restored cluster replaces. Only a restore
// writes it, and snapshots carry it to later members.
func WritePredecessors(ids []ClusterID, rows *store.Batch) {
	if len(ids) == 0 {
		rows.Delete(store.Meta, []byte(predecessorsKey))
		return
	}
	var texts []string
	for _, id := range slices.Compact(slices.Sorted(slices.Values(ids))) {
		texts = append(texts, id.String())
	}
	rows.Put(store.Meta, []byte(predecessorsKey), []byte(strings.Join(texts, " ")))
}

// The following methods mirror those of View, for use by the state machine.

// Members returns all members, sorted by ID. The caller must not modify them.
func (ms *Members) Members() []Member { return ms.current.members }

// Member returns the member with the given ID, and whether it exists.
func (ms *Members) Member(id ID) (Member, bool) { return ms.current.member(id) }

// Removed reports whether the ID belongs to a member that has been removed.
func (ms *Members) Removed(id ID) bool { return ms.View().Removed(id) }

// ClusterVersion returns the version that all members support, or the zero Version until they have
// agreed on one.
func (ms *Members) ClusterVersion() Version { return ms.current.version }

// ConfState returns the Raft configuration, which is derived from the members.
func (ms *Members) ConfState() *raftpb.ConfState { return ms.View().ConfState() }

// Tree returns the membership as the v2 store dump that etcd's Raft snapshots contain.
func (ms *Members) Tree() []byte { return ms.View().Tree() }

// View is an immutable snapshot of Members. It is safe for concurrent use.
type View struct{ membership *membership }

// Members returns all members, sorted by ID. The caller must not modify them.
func (v View) Members() []Member { return v.membership.members }

// Member returns the member with the given ID, and whether it exists.
func (v View) Member(id ID) (Member, bool) { return v.membership.member(id) }

// Removed reports whether the ID belongs to a member that has been removed.
func (v View) Removed(id ID) bool {
	_, removed := slices.BinarySearch(v.membership.removed, id)
	return removed
}

// RemovedIDs returns the IDs of all removed members, ascending. The caller must not
// change them.
func (v View) RemovedIDs() []ID { return v.membership.removed }

// Predecessors returns the IDs of the clusters that this one has replaced in restores. The caller must not
// change them.
func (v View) Predecessors() []ClusterID { return v.membership.predecessors }

// BootstrapTime returns when the cluster began without data, in whole seconds. It tells the cluster from an earlier one
// that had the same configuration, and therefore the same ID. A recovery or a restore keeps it. It is the zero time if
// the first member to publish its attributes ran etcd, or kvd 1.15.0 or earlier.
func (v View) BootstrapTime() time.Time { return v.membership.bootstrapped }

// Succeeds reports whether this cluster has replaced the given one in a restore.
func (v View) Succeeds(id ClusterID) bool { return slices.Contains(v.membership.predecessors, id) }

// ClusterVersion returns the version that all members support, or the zero Version until they have
// agreed on one.
func (v View) ClusterVersion() Version { return v.membership.version }

// Downgrade returns the state of the cluster downgrade.
func (v View) Downgrade() Downgrade { return v.membership.downgrade }

// ConfState returns the Raft configuration, which is derived from the members.
func (v View) ConfState() *raftpb.ConfState {
	cs := &raftpb.ConfState{AutoLeave: new(bool)}
	for _, m := range v.membership.members {
		if m.Learner {
			cs.Learners = append(cs.Learners, uint64(m.ID))
		} else {
			cs.Voters = append(cs.Voters, uint64(m.ID))
		}
	}
	return cs
}

// Tree returns the membership as the v2 store dump that etcd's Raft snapshots contain.
func (v View) Tree() []byte { return encodeTree(v.membership) }
