package apiclient

import (
	"errors"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

func connect(t *testing.T, m *fakeetcd.Member) *clientv3.Client {
	t.Helper()
	c := testkit.Value(Credentials{}.Dial(t.Context(), []string{fakeetcd.Start(t, m).Addr}))(t)
	t.Cleanup(func() { c.Close() })
	return c
}

func TestMemberIDPrefersAnIDToAName(t *testing.T) {
	c := connect(t, &fakeetcd.Member{Members: []*pb.Member{
		{ID: 1, Name: "a"}, {ID: 0xa, Name: "one"}, {ID: 2, Name: "db1"}, {ID: 3, Name: "twin"}, {ID: 4, Name: "twin"},
	}})
	for word, want := range map[string]uint64{"a": 0xa, "one": 0xa, "db1": 2, "ff": 0xff} {
		if got, err := MemberID(t.Context(), c, word); err != nil || got != want {
			t.Errorf("%q resolves to %x, want %x: %v", word, got, want, err)
		}
	}
	if _, err := MemberID(t.Context(), c, "twin"); err == nil {
		t.Error("an ambiguous name was resolved")
	}
	if _, err := MemberID(t.Context(), c, "other"); !errors.As(err, new(UnknownNameError)) {
		t.Errorf("an unknown name gives %v", err)
	}
}

func TestClientURLsIncludeMembersWhoseRoleIsUnknown(t *testing.T) {
	members := []*pb.Member{{ID: 1, ClientURLs: []string{"a", "b"}}, {ID: 2, ClientURLs: []string{"c"}, IsLearner: true}}
	if got := ClientURLs(members, nil); !slices.Equal(got, []string{"a", "b", "c"}) {
		t.Errorf("got %q", got)
	}
}
