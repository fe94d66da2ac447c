package survey

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"syscall"
	"testing"
	"time"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// voters returns running voters with the given IDs.
func voters(ids ...member.ID) (all Members) {
	for _, id := range ids {
		all = append(all, Member{Member: member.Member{ID: id, Name: fmt.Sprint("n", id)}, Presence: Up})
	}
	return all
}

func TestMembershipDeterminesThePhaseOfARecord(t *testing.T) {
	for _, forSpare := range []bool{false, true} {
		for _, tieBreaker := range []bool{false, true} {
			before := voters(1, 2, 3)
			record := NewRecord(before, before[2], tieBreaker, forSpare)
			down := slices.Clone(before)
			down[2].Presence = Down
			for want, members := range map[Phase][]Members{Pending: {down}, Open: {voters(1, 2)}, Closed: {before, voters(1, 2, 4), voters(1), voters(1, 4)}} {
				for _, all := range members {
					v := Cluster{Members: all, Record: record}.Vacancy()
					isComplete := want == Closed || v.ForSpare == forSpare && v.TieBreaker == tieBreaker
					if v.Phase != want || !isComplete || v.Awaits("n3") != (want == Open && !forSpare) || v.Awaits("n2") {
						t.Errorf("for a spare: %t, tie-breaker: %t, voters %v: got %+v, want phase %d", forSpare, tieBreaker, all.IDs(), v, want)
					}
				}
			}
		}
	}
}

func TestRecordsAreValidTTLsThatOlderVersionsReadCorrectly(t *testing.T) {
	// This is the stored format: autopilot grants this TTL before it removes a third voter.
	if got := SpareRecord([]member.ID{2, 1}); got != 1<<30+365837882 {
		t.Errorf("the record of a spare is %d", got)
	}
	const etcdMaxTTL = 9_000_000_000
	if got := fieldBase + 2*tieBreakerBit - 1; got > etcdMaxTTL {
		t.Errorf("etcd rejects the TTL %d", got)
	}
}

func TestLearnerThatAnOlderVersionAddedForAVoterIsAVacancy(t *testing.T) {
	urls := []string{"http://n3:2380"}
	for _, wasVoter := range []bool{false, true} {
		learner := member.Member{ID: Origin{time.Unix(1_800_000_000, 0), wasVoter}.ID(urls), PeerURLs: urls, Learner: true}
		v := Cluster{Members: append(voters(1, 2), Member{Member: learner})}.Vacancy()
		if (v.Phase == Open) != wasVoter || v.MayAwait(Member{Member: learner}) != wasVoter {
			t.Errorf("was a voter: %t; got %+v", wasVoter, v)
		}
	}
}

func TestLearnersDoNotCountTowardQuorum(t *testing.T) {
	all := voters(1, 2, 3, 4, 5)
	all[1].Presence, all[2].Presence = Down, Unknown
	all[3].Learner, all[4].Learner = true, true
	if all.FormQuorum(Member.IsUp) {
		t.Error("one of three voters and two learners are a quorum")
	}
	all[2].Presence, all[3].Presence, all[4].Presence = Up, Down, Down
	if !all.FormQuorum(Member.IsUp) {
		t.Error("two of three voters are no quorum")
	}
}

func TestNewestLogHasTheHighestTermAndThenTheHighestIndex(t *testing.T) {
	at := func(name string, cluster member.ClusterID, term, index uint64) Member {
		return Member{
			Member: member.Member{Name: name}, Presence: Up, Report: member.Report{Cluster: cluster},
			PeerStatus: &peer.MemberStatus{Log: peer.LogEnd{Term: term, Index: index}},
		}
	}
	old := at("old", 1, 0, 0)
	old.PeerStatus, old.Report.History.Applied.Index = nil, 101
	for _, c := range []struct {
		others Members
		want   string // empty for this member, whose log ends at entry 100 of term 5
	}{
		{Members{at("equal", 1, 5, 100), at("longer but stale", 1, 4, 200), at("foreign", 2, 9, 900), {Presence: Down}}, ""},
		{Members{at("longer", 1, 5, 101)}, "longer"},
		{Members{at("newer", 1, 6, 90), at("longer", 1, 5, 101)}, "newer"},
		{Members{old}, "old"},
	} {
		if got, _ := c.others.Newest(1, peer.LogEnd{Term: 5, Index: 100}); got.Name != c.want {
			t.Errorf("of %v, the newest is %q, want %q", c.others, got.Name, c.want)
		}
	}
}

// serve runs a member of cluster 7 that has no leader and reports the given list.
func serve(t *testing.T, id member.ID, list *[]member.Member) []string {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", "7")
		if r.URL.Path == "/members" {
			json.NewEncoder(w).Encode(*list)
		} else {
			json.NewEncoder(w).Encode(peer.MemberStatus{Member: id})
		}
	}))
	t.Cleanup(server.Close)
	return []string{server.URL}
}

func TestHostsIdentifiesMembersByTheirResponses(t *testing.T) {
	var current []member.Member
	three, four := serve(t, 3, &current), serve(t, 4, &current)
	closed := func() []string { return []string{"http://" + testkit.FreeAddress(t)} }
	current = []member.Member{{ID: 1, PeerURLs: closed()}, {ID: 2, PeerURLs: closed()}, {ID: 3, PeerURLs: three}, {ID: 4, PeerURLs: four}}
	// Member 3 has taken the address of member 2, and member 4 has joined.
	outdated := []member.Member{current[0], {ID: 2, PeerURLs: three}, {ID: 3, PeerURLs: closed()}}
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	all := Hosts(t.Context(), client, Observer{Cluster: 7, ID: 1, Members: outdated}, nil)
	if up, down := all.Where(Member.IsUp).IDs(), all.Where(Member.IsDown).IDs(); !slices.Equal(up, []member.ID{3, 4}) || !slices.Equal(down, []member.ID{2}) {
		t.Errorf("up are %v, and down are %v", up, down)
	}
}

func TestHostsFindsAMemberThatHasSwappedAddressesWithTheObserver(t *testing.T) {
	var current []member.Member
	former := serve(t, 2, &current)
	own := serve(t, 3, &current) // Member 3 appears if this URL is probed.
	current = []member.Member{{ID: 1, PeerURLs: own}, {ID: 2, PeerURLs: former}, {ID: 3, PeerURLs: own}}
	closed := []string{"http://" + testkit.FreeAddress(t)}
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	for want, formerURLs := range map[Presence][]string{Up: former, Down: closed} {
		outdated := []member.Member{{ID: 1, PeerURLs: formerURLs}, {ID: 2, PeerURLs: own}}
		all := Hosts(t.Context(), client, Observer{Cluster: 7, ID: 1, Members: outdated, URLs: own}, nil)
		if len(all) != 1 || all[0].ID != 2 || all[0].Presence != want {
			t.Errorf("got %+v, want member 2 with the presence %d", all, want)
		}
	}
}

func TestHostsCountsOnlyAnotherMemberAtTheObserversFormerAddress(t *testing.T) {
	closed := func() []string { return []string{"http://" + testkit.FreeAddress(t)} }
	gateway := httptest.NewServer(http.NotFoundHandler())
	defer gateway.Close()
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	current := []member.Member{{ID: 1}, {ID: 2}}
	for name, c := range map[string]struct {
		cluster member.ClusterID
		former  []string
		want    Presence
	}{
		"member 2":                  {7, serve(t, 2, &current), Up},
		"the observer, through NAT": {7, serve(t, 1, &current), Down},
		"an unlisted server":        {7, serve(t, 3, &current), Down},
		"another cluster":           {8, serve(t, 2, &current), Down},
		"a gateway":                 {7, []string{gateway.URL}, Down},
	} {
		outdated := []member.Member{{ID: 1, PeerURLs: c.former}, {ID: 2, PeerURLs: closed()}}
		all := Hosts(t.Context(), client, Observer{Cluster: c.cluster, ID: 1, Members: outdated, URLs: closed()}, nil)
		if len(all) != 1 || all[0].ID != 2 || all[0].Presence != c.want {
			t.Errorf("%s: got %+v, want only member 2, with the presence %d", name, all, c.want)
		}
	}
}

func TestOpenPortWithoutAResponseIsUnknown(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	if m := Probe(t.Context(), client, []member.Member{{PeerURLs: []string{server.URL}}})[0]; !m.IsUnknown() || m.Err == nil {
		t.Errorf("got %+v", m)
	}
}

// fakeClient responds as members of cluster 7. Each URL names the member's condition.
type fakeClient struct{}

func (fakeClient) Report(_ context.Context, url string) (member.Report, error) {
	switch url {
	case "down":
		return member.Report{}, syscall.ECONNREFUSED
	case "has removed the caller":
		return member.Report{}, peer.ErrRemoved
	case "foreign":
		return member.Report{Cluster: 8}, nil
	}
	return member.Report{Cluster: 7}, nil
}

func (fakeClient) DowngradeEnabled(_ context.Context, url string) (bool, error) {
	if url == "leaderless" {
		return false, context.DeadlineExceeded
	}
	return false, nil
}

func TestWithQuorumTriesEveryURLAndCountsARemoval(t *testing.T) {
	lost := []string{"down", "foreign", "leaderless"}
	all := MembersOf([]member.Member{
		{Name: "a", PeerURLs: lost},
		{Name: "b", PeerURLs: slices.Concat(lost, []string{"healthy"})},
		{Name: "c", PeerURLs: []string{"has removed the caller", "down"}},
	})
	const want = "b at healthy and c at has removed the caller"
	if got := WithQuorum(t.Context(), fakeClient{}, 7, all).String(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
