package member

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// TestMembershipGoldenScript runs testdata/membership.txt. Each block has commands, a line of dashes, and the
// expected output. A change is validated, and then applied and committed.
func TestMembershipGoldenScript(t *testing.T) {
	text := testkit.Value(os.ReadFile("testdata/membership.txt"))(t)
	s := &script{t: t, mem: memstore.New(), views: map[string]View{}}
	s.reload()
	for i, block := range strings.Split(strings.TrimSpace(string(text)), "\n\n") {
		commands, want, ok := strings.Cut(block+"\n", "\n----\n")
		if !ok {
			t.Fatalf("block %d has no dashes", i+1)
		}
		var got strings.Builder
		for _, line := range strings.Split(commands, "\n") {
			if !strings.HasPrefix(line, "#") {
				got.WriteString(s.output(strings.Fields(line)))
			}
		}
		if got.String() != want {
			t.Errorf("after\n%s\nthe output is\n%s\nwant\n%s", commands, got.String(), want)
		}
	}
}

type script struct {
	t       *testing.T
	mem     *memstore.Store
	members *Members
	views   map[string]View
}

func (s *script) reader() store.Reader {
	r := testkit.Value(s.mem.Read())(s.t)
	return r
}

func (s *script) reload() {
	var err error
	if s.members, err = Load(s.reader()); err != nil {
		s.t.Fatal(err)
	}
}

func (s *script) output(c []string) string {
	var rows store.Batch
	out := s.do(c, &rows)
	testkit.Must(s.t, s.mem.Commit(store.ConsistentIndex{}, &rows))
	return out
}

func (s *script) do(c []string, rows *store.Batch) string {
	types := map[string]raftpb.ConfChangeType{
		"add": raftpb.ConfChangeAddNode, "add-learner": raftpb.ConfChangeAddLearnerNode, "promote": raftpb.ConfChangeAddNode,
		"update": raftpb.ConfChangeUpdateNode, "remove": raftpb.ConfChangeRemoveNode,
	}
	switch c[0] {
	case "add", "add-learner", "promote", "update", "remove": // id url...
		id := s.id(c[1])
		return s.change(Change{
			Type: types[c[0]], ID: id, Promote: c[0] == "promote",
			Member: Member{ID: id, PeerURLs: c[2:], Learner: c[0] == "add-learner"},
		}, rows)
	case "publish": // id name url...
		if err := s.members.SetAttributes(s.id(c[1]), c[2], c[3:], rows); err != nil {
			return err.Error() + "\n"
		}
	case "version":
		v := testkit.Value(ParseVersion(c[1]))(s.t)
		s.members.SetVersion(v, rows)
	case "downgrade":
		s.members.SetDowngrade(Downgrade{Target: c[1], Enabled: true}, rows)
	case "downgrade-cancel":
		s.members.SetDowngrade(Downgrade{}, rows)
	case "reload":
		s.reload()
	case "view":
		s.views[c[1]] = s.members.View()
	case "show":
		v := s.members.View()
		if len(c) > 1 {
			v = s.views[c[1]]
		}
		return show(v)
	case "rows":
		return rowsOf(s.reader())
	case "confstate":
		cs := s.members.ConfState()
		return fmt.Sprintf("voters %v, learners %v\n", cs.GetVoters(), cs.GetLearners())
	default:
		s.t.Fatalf("unknown command %v", c)
	}
	return ""
}

// change encodes c as a Raft entry and parses it again, as the state machine receives it, and then
// applies it.
func (s *script) change(c Change, rows *store.Batch) string {
	c = testkit.Value(ParseChange(c.Entry(1)))(s.t)
	if err := s.members.Validate(c, 1); err != nil {
		return err.Error() + "\n"
	}
	s.members.Apply(c, rows)
	return ""
}

func (s *script) id(text string) ID {
	n := testkit.Value(strconv.ParseUint(text, 16, 64))(s.t)
	return ID(n)
}

func show(v View) string {
	var out strings.Builder
	for _, m := range v.Members() {
		fmt.Fprintf(&out, "%s", m.ID)
		if m.Started() {
			fmt.Fprintf(&out, " %s", m.Name)
		}
		if m.Learner {
			out.WriteString(" (learner)")
		}
		fmt.Fprintf(&out, " %v %v\n", m.PeerURLs, m.ClientURLs)
	}
	fmt.Fprintf(&out, "removed %v, version %s, downgrade %v\n", v.RemovedIDs(), v.ClusterVersion(), v.Downgrade())
	return out.String()
}

func rowsOf(r store.Reader) string {
	var out strings.Builder
	for _, bucket := range []store.Bucket{store.Members, store.MembersRemoved, store.Cluster, store.Meta} {
		r.Scan(bucket, nil, nil, func(key, value []byte) bool {
			if string(key) != "consistent_index" {
				fmt.Fprintf(&out, "%s/%s = %s\n", bucket, key, value)
			}
			return true
		})
	}
	return out.String()
}

func TestValidateReturnsEachRejection(t *testing.T) {
	s := &script{t: t, mem: memstore.New()}
	s.reload()
	for _, c := range []string{"add 1 a1 a2", "add 2 b", "add 3 c", "remove 3", "add-learner 4 d"} {
		if out := s.output(strings.Fields(c)); out != "" {
			t.Fatal(out)
		}
	}
	learner := Member{ID: 9, PeerURLs: []string{"x"}, Learner: true}
	for name, c := range map[string]struct {
		change Change
		limit  int
		want   error
	}{
		"add":                      {Change{Type: raftpb.ConfChangeAddNode, ID: 9, Member: Member{ID: 9, PeerURLs: []string{"x"}}}, 1, nil},
		"add without URLs":         {Change{Type: raftpb.ConfChangeAddNode, ID: 9, Member: Member{ID: 9}}, 1, nil},
		"add a removed one":        {Change{Type: raftpb.ConfChangeAddNode, ID: 3, Member: Member{ID: 3, PeerURLs: []string{"x"}}}, 1, ErrRemoved},
		"add one that is there":    {Change{Type: raftpb.ConfChangeAddNode, ID: 1, Member: Member{ID: 1, PeerURLs: []string{"x"}}}, 1, ErrExists},
		"add, URL taken":           {Change{Type: raftpb.ConfChangeAddNode, ID: 9, Member: Member{ID: 9, PeerURLs: []string{"x", "a2"}}}, 1, ErrURLExists},
		"add learner":              {Change{Type: raftpb.ConfChangeAddLearnerNode, ID: 9, Member: learner}, 2, nil},
		"add learner beyond limit": {Change{Type: raftpb.ConfChangeAddLearnerNode, ID: 9, Member: learner}, 1, ErrTooManyLearners},
		"add learner, URL taken":   {Change{Type: raftpb.ConfChangeAddLearnerNode, ID: 9, Member: Member{ID: 9, PeerURLs: []string{"d"}, Learner: true}}, 1, ErrURLExists},
		"promote":                  {Change{Type: raftpb.ConfChangeAddNode, ID: 4, Promote: true}, 0, nil},
		"promote unknown":          {Change{Type: raftpb.ConfChangeAddNode, ID: 9, Promote: true}, 1, ErrNotFound},
		"promote a voter":          {Change{Type: raftpb.ConfChangeAddNode, ID: 1, Promote: true}, 1, ErrNotLearner},
		"promote a removed one":    {Change{Type: raftpb.ConfChangeAddNode, ID: 3, Promote: true}, 1, ErrRemoved},
		"remove":                   {Change{Type: raftpb.ConfChangeRemoveNode, ID: 1}, 1, nil},
		"remove unknown":           {Change{Type: raftpb.ConfChangeRemoveNode, ID: 9}, 1, ErrNotFound},
		"remove twice":             {Change{Type: raftpb.ConfChangeRemoveNode, ID: 3}, 1, ErrRemoved},
		"update":                   {Change{Type: raftpb.ConfChangeUpdateNode, ID: 1, Member: Member{ID: 1, PeerURLs: []string{"a2", "y"}}}, 1, nil},
		"update unknown":           {Change{Type: raftpb.ConfChangeUpdateNode, ID: 9, Member: Member{ID: 9}}, 1, ErrNotFound},
		"update removed":           {Change{Type: raftpb.ConfChangeUpdateNode, ID: 3, Member: Member{ID: 3}}, 1, ErrRemoved},
		"update, URL taken":        {Change{Type: raftpb.ConfChangeUpdateNode, ID: 1, Member: Member{ID: 1, PeerURLs: []string{"b"}}}, 1, ErrURLExists},
	} {
		err := s.members.Validate(c.change, c.limit)
		if !errors.Is(err, c.want) || (err == nil) != (c.want == nil) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}

func TestLastVoterCannotBeRemoved(t *testing.T) {
	s := &script{t: t, mem: memstore.New()}
	s.reload()
	for _, c := range []string{"add 1 a", "add 2 b", "add-learner 4 d", "remove 2"} {
		if out := s.output(strings.Fields(c)); out != "" {
			t.Fatal(out)
		}
	}
	if err := s.members.Validate(Change{Type: raftpb.ConfChangeRemoveNode, ID: 1}, 1); !errors.Is(err, ErrNotEnoughStarted) {
		t.Errorf("the last voter is removed: %v", err)
	}
	if err := s.members.Validate(Change{Type: raftpb.ConfChangeRemoveNode, ID: 4}, 1); err != nil {
		t.Errorf("the learner is not: %v", err)
	}
}

func TestLoadErrorNamesCorruptRow(t *testing.T) {
	for want, r := range map[string]struct {
		bucket     store.Bucket
		key, value string
	}{
		`load members: member ID "zz"`:              {store.Members, "zz", "{}"},
		"load member 5: ":                           {store.Members, "5", "{"},
		"load member 5: the row refers to member 6": {store.Members, "5", `{"id":6}`},
		`load removed members: member ID "?"`:       {store.MembersRemoved, "?", "removed"},
		`load cluster version: version "3.x.1`:      {store.Cluster, "clusterVersion", "3.x.1"},
		"load downgrade: ":                          {store.Cluster, "downgrade", "[]"},
	} {
		m := memstore.New()
		var b store.Batch
		b.Put(r.bucket, []byte(r.key), []byte(r.value))
		testkit.Must(t, m.Commit(store.ConsistentIndex{}, &b))
		reader := testkit.Value(m.Read())(t)
		if _, err := Load(reader); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}
