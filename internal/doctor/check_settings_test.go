package doctor

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestDifferencesBetweenMembersAreReported(t *testing.T) {
	limits := func(values ...string) func(*examination) {
		return func(e *examination) {
			for i, v := range values {
				e.Members[i].facts.Settings = map[string]string{"max-learners": v}
			}
		}
	}
	lists := func(first ...*pb.Member) func(*examination) {
		return func(e *examination) {
			usual := formatMemberList([]*pb.Member{{ID: 1, PeerURLs: []string{"a"}}, {ID: 2, PeerURLs: []string{"b"}}})
			e.lists = map[uint64]string{1: formatMemberList(first), 2: usual, 3: usual}
		}
	}
	one := &pb.Member{ID: 1, PeerURLs: []string{"a"}}
	for name, c := range map[string]struct {
		change   func(*examination)
		severity Severity // "": no finding
		found    string
	}{
		"equal settings":         {change: limits("2", "2", "2")},
		"defaults beside etcd":   {change: limits("1", "1")},
		"a setting differs":      {limits("2", "1", "1"), Warning, "max-learners differs between members: 1 on m2, m3; 2 on m1"},
		"raised beside etcd":     {limits("2", "2"), Note, "max-learners is not the default, and m3 does not report its value"},
		"a quota of etcd":        {func(e *examination) { e.Members[2].Status.DbSizeQuota = 5 }, Warning, "quota-backend-bytes differs between members: 2147483648 on m1, m2; 5 on m3"},
		"lists in another order": {change: lists(&pb.Member{ID: 2, PeerURLs: []string{"b"}}, one)},
		"a member is missing":    {lists(one), Problem, "the member lists differ: [1=a, 2=b] on m2, m3; [1=a] on m1"},
		"a vote is missing": {
			lists(one, &pb.Member{ID: 2, PeerURLs: []string{"b"}, IsLearner: true}),
			Problem, "the member lists differ: [1=a, 2=b (learner)] on m1; [1=a, 2=b] on m2, m3",
		},
	} {
		e, r := healthyExamination(3), &report{}
		c.change(e)
		e.checkMemberLists(r)
		e.checkSettings(r)
		switch {
		case c.severity == "" && len(r.findings) == 0:
		case len(r.findings) != 1 || r.findings[0].Severity != c.severity || r.findings[0].Found != c.found:
			t.Errorf("%s: %v", name, r.findings)
		}
	}
}
