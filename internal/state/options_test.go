package state

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func TestMachineHasNoUnreviewedOptions(t *testing.T) {
	var fields func(prefix string, of reflect.Type) []string
	fields = func(prefix string, of reflect.Type) (names []string) {
		for _, f := range reflect.VisibleFields(of) {
			if f.Type.Kind() == reflect.Struct && f.Type.Name() == "Options" {
				names = append(names, fields(prefix+f.Name+".", f.Type)...)
				continue
			}
			names = append(names, prefix+f.Name)
		}
		return names
	}
	reviewed := []string{
		// These affect no outcome.
		"Keys.CacheBytes", "Keys.RecentRevisions", "Keys.RecentBytes", "Keys.BulkKeys", "Keys.PackAbove", "Keys.Workers",
		"MinLeaseTTL", "MaxLearners", // for legacy entries only
	}
	for _, name := range fields("", reflect.TypeFor[Options]()) {
		if !slices.Contains(reviewed, name) {
			t.Errorf("Options.%s is new. If it can change the outcome of an entry, let the proposer decide instead; see DESIGN.md", name)
		}
	}
}

func loadWith(t *testing.T, disk *memstore.Store, o Options) *Machine {
	t.Helper()
	reader := testkit.Value(disk.Read())(t)
	defer reader.Close()
	return testkit.Value(Load(reader, disk.Read, o))(t)
}

// applyNext applies an entry as a follower does, which decodes it from the log.
func applyNext(t *testing.T, m *Machine, e Entry) Outcome {
	t.Helper()
	if e.Request != nil {
		var err error
		e.Request, _, err = Decode(testkit.Value(Encode(e.Request, nil))(t))
		testkit.Must(t, err)
	}
	applied, _ := m.Applied()
	e.Index, e.Term = applied+1, 1
	return m.Apply(e)
}

func addLearner(id member.ID, limit int) Entry {
	c := member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: id, Member: member.Member{ID: id, Learner: true}, MaxLearners: limit}
	return Entry{Change: c.Entry(1)}
}

func TestOptionsDoNotAffectEntryOutcome(t *testing.T) {
	for _, o := range []Options{{}, {MinLeaseTTL: 1, MaxLearners: -1}, {MinLeaseTTL: 75, MaxLearners: 9}} {
		disk := memstore.New()
		m := loadWith(t, disk, o)
		for _, e := range []Entry{addLearner(1, 2), addLearner(2, 2), addLearner(3, 2), {Request: NewGrant(7, 3)}} {
			applyNext(t, m, e)
		}
		testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: 4, Term: 1}, m.TakeBatch()))
		for _, v := range []*View{m.View(), loadWith(t, disk, o).View()} {
			if got := fmt.Sprint(v.Members.ConfState().Learners, v.Leases.All()); got != "[1 2] [{7 3 0}]" {
				t.Errorf("with %+v the learners and leases are %s", o, got)
			}
		}
	}
}

func TestLegacyGrantGetsTheLocalMinimum(t *testing.T) {
	m := loadWith(t, memstore.New(), Options{MinLeaseTTL: 8})
	out := applyNext(t, m, Entry{Request: &Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 3}}})
	if ttl := out.Reply.(*GrantReply).TTL; ttl != 8 {
		t.Errorf("the TTL is %d, want 8 as on the member that wrote the entry", ttl)
	}
}

func TestRejectedLegacyLearnerIsNotReplayedWithAHigherLimit(t *testing.T) {
	disk := memstore.New()
	m := loadWith(t, disk, Options{MaxLearners: 1})
	log := []Entry{addLearner(1, 0), addLearner(2, 0)}
	for i, e := range log {
		applyNext(t, m, e)
		if rows := m.TakeBatch(); rows != nil { // a member commits only when it has rows
			testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: uint64(i + 1), Term: 1}, rows))
		}
	}
	m = loadWith(t, disk, Options{MaxLearners: 2})
	applied, _ := m.Applied()
	for _, e := range log[applied:] {
		applyNext(t, m, e)
	}
	if learners := m.Members().ConfState().Learners; len(learners) != 1 {
		t.Errorf("after a crash the learners are %v", learners)
	}
}

func TestEntryOfAnUnknownMemberNamesTheRemedy(t *testing.T) {
	m := loadWith(t, memstore.New(), Options{})
	out := applyNext(t, m, Entry{Request: &Request{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{Member_ID: 5}}})
	if !errors.Is(out.Fatal, ErrUnknownMember) {
		t.Fatalf("got %v", out.Fatal)
	}
	testkit.Contains(t, out.Fatal.Error(), "kvd member rejoin")
}

func TestUnknownCommandIsFatal(t *testing.T) {
	m := loadWith(t, memstore.New(), Options{})
	out := applyNext(t, m, Entry{Request: &Request{}})
	if !errors.As(out.Fatal, new(*UnknownCommandError)) {
		t.Errorf("got %+v", out)
	}
}

func TestOnlyTheFirstPublicationWithoutDataSetsTheBootstrapTime(t *testing.T) {
	first := time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)
	publish := func(id member.ID, at time.Time) Entry {
		encoded := testkit.Value(Encode(NewPublication(id, "name", []string{"http://host:2379"}, at), nil))(t)
		r, _, err := Decode(encoded)
		testkit.Must(t, err)
		return Entry{Request: r}
	}
	byEtcd := publish(1, first)
	byEtcd.Request.ClusterMemberAttrSet.ProtoReflect().SetUnknown(nil)
	for name, c := range map[string]struct {
		before Entry
		want   time.Time
	}{
		"a new cluster":        {publish(1, first.Add(time.Millisecond)), first},
		"etcd published first": {byEtcd, time.Time{}},
		"restored data":        {Entry{Request: &Request{Put: &pb.PutRequest{Key: []byte("key")}}}, time.Time{}},
	} {
		disk := memstore.New()
		m := loadWith(t, disk, Options{})
		for _, e := range []Entry{addLearner(1, 2), addLearner(2, 2), c.before, publish(2, first.Add(time.Hour))} {
			applyNext(t, m, e)
		}
		testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: 4, Term: 1}, m.TakeBatch()))
		for _, v := range []*View{m.View(), loadWith(t, disk, Options{}).View()} {
			if got := v.Members.BootstrapTime(); !got.Equal(c.want) {
				t.Errorf("%s: the bootstrap time is %s, want %s", name, got, c.want)
			}
		}
	}
}
