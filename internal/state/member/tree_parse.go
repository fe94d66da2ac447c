package member

import (
	"encoding/json"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"

	"go.etcd.io/raft/v3/raftpb"
)

// Tree is the content of the v2 store dump in a Raft snapshot.
type Tree struct {
	Members *Members
	V2Key   string // one of the keys that clients have stored through the v2 API; empty if there are none
}

// EmptyTree returns the tree before the first entry of the Raft log.
func EmptyTree() Tree { return Tree{Members: &Members{current: &membership{}}} }

// ParseTree decodes the v2 store dump of a Raft snapshot. The snapshot's Raft configuration
// determines which members are learners. ParseTree returns an error if the dump and the
// configuration list different members.
func ParseTree(s *raftpb.Snapshot) (Tree, error) {
	var d struct{ Root *treeNode }
	if err := json.Unmarshal(s.GetData(), &d); err != nil {
		return Tree{}, fmt.Errorf("decode the v2 store: %w", err)
	}
	t := EmptyTree()
	conf := s.GetMetadata().GetConfState()
	t.V2Key = strings.TrimPrefix(d.Root.child("1").firstLeaf(), "/1")
	loaded := t.Members.current
	cluster := d.Root.child("0")
	for _, id := range slices.Sorted(slices.Values(slices.Concat(conf.GetVoters(), conf.GetLearners()))) {
		m, err := parseTreeMember(ID(id), cluster.child("members").child(ID(id).String()))
		if err != nil {
			return Tree{}, err
		}
		m.Learner = slices.Contains(conf.GetLearners(), id)
		loaded.members = append(loaded.members, m)
	}
	if listed := len(cluster.child("members").children()); listed != len(loaded.members) {
		return Tree{}, fmt.Errorf("the v2 store lists %d members, but the Raft configuration has %d", listed, len(loaded.members))
	}
	for _, n := range cluster.child("removed_members").children() {
		id, err := ParseID(path.Base(n.Path))
		if err != nil {
			return Tree{}, fmt.Errorf("decode the removed members in the v2 store: %w", err)
		}
		loaded.removed = append(loaded.removed, id)
	}
	slices.Sort(loaded.removed)
	loaded.version = d.Root.version()
	return t, nil
}

// TreeVersion returns the cluster version in a v2 store dump, or the zero Version if the dump has
// none or is invalid.
func TreeVersion(data []byte) Version {
	var d struct{ Root *treeNode }
	if json.Unmarshal(data, &d) != nil {
		return Version{}
	}
	return d.Root.version()
}

// version returns the cluster version below the root node n, or the zero Version.
func (n *treeNode) version() (v Version) {
	if leaf := n.child("0").child("version"); leaf != nil {
		v, _ = ParseVersion(leaf.Value)
	}
	return v
}

// parseTreeMember decodes a member's directory. Its leaves use the JSON field names of Member.
func parseTreeMember(id ID, dir *treeNode) (Member, error) {
	m := Member{ID: id}
	if dir.child("raftAttributes") == nil {
		return m, fmt.Errorf("member %s is in the Raft configuration, but not in the v2 store", id)
	}
	for _, leaf := range dir.children() {
		if err := json.Unmarshal([]byte(leaf.Value), &m); err != nil {
			return m, fmt.Errorf("decode %s in the v2 store: %w", leaf.Path, err)
		}
	}
	return m, nil
}

// child returns the named child, or nil. n may be nil.
func (n *treeNode) child(name string) *treeNode {
	if n == nil {
		return nil
	}
	return n.Children[name]
}

// children returns the children, sorted by name. n may be nil.
func (n *treeNode) children() (all []*treeNode) {
	if n == nil {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(n.Children)) {
		if child := n.Children[name]; child != nil {
			all = append(all, child)
		}
	}
	return all
}

// firstLeaf returns the path of the first leaf below n, or "" if there is none.
func (n *treeNode) firstLeaf() string {
	for _, child := range n.children() {
		if child.Children == nil {
			return child.Path
		}
		if leaf := child.firstLeaf(); leaf != "" {
			return leaf
		}
	}
	return ""
}
