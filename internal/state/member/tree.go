package member

import (
	"encoding/json"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// treeDump is the JSON form of etcd's v2 store, which now holds only the membership. etcd up to 3.6
// reads it from Raft snapshots, and 3.7 still writes it. kvd builds each dump from scratch, by
// simulating the writes that add the membership to an empty store. The indexes in the dump
// therefore count only those writes.
type treeDump struct {
	Root           *treeNode
	WatcherHub     treeHub
	CurrentIndex   uint64
	Stats          treeStats
	CurrentVersion int
}

type treeNode struct {
	Path          string
	CreatedIndex  uint64
	ModifiedIndex uint64
	ExpireTime    time.Time // always zero: nodes never expire
	Value         string
	Children      map[string]*treeNode // nil in a leaf
}

type treeHub struct{ EventHistory treeHistory }

type treeHistory struct {
	Queue      treeRing
	StartIndex uint64
	LastIndex  uint64
}

// treeRing is a fixed-size circular queue. An etcd that loads the dump continues to append to it.
type treeRing struct {
	Events   []*treeEvent
	Size     int
	Front    int
	Back     int
	Capacity int
}

type treeEvent struct {
	Action string        `json:"action"`
	Node   treeEventNode `json:"node"`
}

type treeEventNode struct {
	Key      string `json:"key"`
	Value    string `json:"value"`
	Modified uint64 `json:"modifiedIndex"`
	Created  uint64 `json:"createdIndex"`
}

// treeStats holds the counters of the v2 store. Most are always 0.
type treeStats struct {
	GetSuccess              uint64 `json:"getsSuccess"`
	GetFail                 uint64 `json:"getsFail"`
	SetSuccess              uint64 `json:"setsSuccess"`
	SetFail                 uint64 `json:"setsFail"`
	DeleteSuccess           uint64 `json:"deleteSuccess"`
	DeleteFail              uint64 `json:"deleteFail"`
	UpdateSuccess           uint64 `json:"updateSuccess"`
	UpdateFail              uint64 `json:"updateFail"`
	CreateSuccess           uint64 `json:"createSuccess"`
	CreateFail              uint64 `json:"createFail"`
	CompareAndSwapSuccess   uint64 `json:"compareAndSwapSuccess"`
	CompareAndSwapFail      uint64 `json:"compareAndSwapFail"`
	CompareAndDeleteSuccess uint64 `json:"compareAndDeleteSuccess"`
	CompareAndDeleteFail    uint64 `json:"compareAndDeleteFail"`
	ExpireCount             uint64 `json:"expireCount"`
	Watchers                uint64 `json:"watchers"`
}

const (
	ringLength = 1000
	treeFormat = 2
)

type treeRaftAttributes struct {
	PeerURLs []string `json:"peerURLs"`
	Learner  bool     `json:"isLearner,omitempty"`
}

type treeAttributes struct {
	Name       string   `json:"name,omitempty"`
	ClientURLs []string `json:"clientURLs,omitempty"`
}

func encodeTree(ms *membership) []byte {
	d := &treeDump{
		Root:           &treeNode{Path: "/", Children: map[string]*treeNode{}},
		CurrentVersion: treeFormat,
	}
	d.Root.dir("0", 0)
	d.Root.dir("1", 0)
	d.WatcherHub.EventHistory.Queue = treeRing{Events: make([]*treeEvent, ringLength), Capacity: ringLength}
	d.Stats.GetFail = 1 // etcd checks whether the store is empty
	for _, m := range ms.members {
		at := "/0/members/" + m.ID.String()
		d.create(at+"/raftAttributes", string(mustJSON(treeRaftAttributes{m.PeerURLs, m.Learner})))
		if m.ClientURLs != nil {
			d.set(at+"/attributes", string(mustJSON(treeAttributes{m.Name, m.ClientURLs})))
		}
	}
	for _, id := range ms.removed {
		d.create("/0/removed_members/"+id.String(), "")
	}
	if ms.version.Known() {
		d.set("/0/version", ms.version.String())
	}
	return mustJSON(d)
}

func (d *treeDump) create(path, value string) {
	d.Stats.CreateSuccess++
	d.write("create", path, value)
}

func (d *treeDump) set(path, value string) {
	d.Stats.SetSuccess++
	d.write("set", path, value)
}

// write adds a leaf, with the directories above it, and records the event.
func (d *treeDump) write(action, path, value string) {
	d.CurrentIndex++
	at := d.Root
	names := strings.Split(path[1:], "/")
	for _, name := range names[:len(names)-1] {
		at = at.dir(name, d.CurrentIndex)
	}
	at.Children[names[len(names)-1]] = &treeNode{
		Path: path, CreatedIndex: d.CurrentIndex, ModifiedIndex: d.CurrentIndex, Value: value,
	}
	d.WatcherHub.EventHistory.add(&treeEvent{action, treeEventNode{path, value, d.CurrentIndex, d.CurrentIndex}})
}

// dir returns the child directory with the given name, creating it at index if it does not exist.
func (n *treeNode) dir(name string, index uint64) *treeNode {
	child := n.Children[name]
	if child == nil {
		child = &treeNode{
			Path: strings.TrimSuffix(n.Path, "/") + "/" + name, CreatedIndex: index, ModifiedIndex: index,
			Children: map[string]*treeNode{},
		}
		n.Children[name] = child
	}
	return child
}

// add appends an event, overwriting the oldest one if the queue is full.
func (h *treeHistory) add(e *treeEvent) {
	q := &h.Queue
	q.Events[q.Back] = e
	q.Back = (q.Back + 1) % q.Capacity
	if q.Size == q.Capacity {
		q.Front = (q.Front + 1) % q.Capacity
	} else {
		q.Size++
	}
	h.StartIndex = q.Events[q.Front].Node.Modified
	h.LastIndex = e.Node.Modified
}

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
