package provision

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestRestoredClusterGetsNewBackupTargetsAndJoiningHostsFollow(t *testing.T) {
	dir := "file://" + t.TempDir() + "/kvd"
	original := []string{dir, "s3://bucket/kvd/?region=r", "s3://bucket"}
	first := newBackupMove(original, time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)).to
	second := newBackupMove(first, time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)).to
	want := []string{dir + "-restored-20270102T030405Z", "s3://bucket/kvd-restored-20270102T030405Z?region=r", "s3://bucket/restored-20270102T030405Z"}
	for _, got := range [][]string{second, movedTargets(original, second), movedTargets(first, second)} {
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	if own := []string{"s3://elsewhere/kvd"}; !slices.Equal(movedTargets(own, second), own) {
		t.Error("an unrelated target has moved")
	}
}

func TestRevisionOfEtcdMemberIsReadFromHashResponse(t *testing.T) {
	etcd := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/members/hashkv" {
			http.NotFound(w, r)
			return
		}
		io.WriteString(w, `{"header":{"revision":31},"hash":1084519789,"compact_revision":-1,"hash_revision":31}`)
	}))
	defer etcd.Close()
	survivor := survey.Member{Member: member.Member{PeerURLs: []string{etcd.URL}}, Report: member.Report{Cluster: 42}}
	if got := partialSetup(&config.Config{}).revisionOf(t.Context(), survivor); got != 31 {
		t.Errorf("the revision is %d, want 31", got)
	}
}

func TestRecoveryNamesTheSurvivorWithTheNewestLog(t *testing.T) {
	all := numberedMembers(5)
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", "7")
		if r.URL.Path == "/members" {
			json.NewEncoder(w).Encode(all[:4])
		} else {
			json.NewEncoder(w).Encode(peer.MemberStatus{Member: 2, Removed: []member.ID{5}, Log: peer.LogEnd{Term: 6, Index: 10}})
		}
	}))
	defer other.Close()
	for i := range all {
		all[i].PeerURLs = []string{"http://" + testkit.FreeAddress(t)}
	}
	all[1].PeerURLs = []string{other.URL}
	r := &recovery{setup: partialSetup(&config.Config{})}
	r.local = localState{id: 1, cluster: 7, members: all, log: peer.LogEnd{Term: 4, Index: 90}}
	testkit.Contains(t, fmt.Sprint(r.checkSurvivor(t.Context())), "the best survivor is", other.URL)
	r.local.log.Term = 6
	testkit.Must(t, r.checkSurvivor(t.Context()))
	r.local.id = 5
	testkit.Contains(t, fmt.Sprint(r.checkSurvivor(t.Context())), other.URL, "has continued without this member")
	// A recovery has removed member 5, and this member has since joined the side that still lists it.
	r.local = localState{id: 6, cluster: 7, members: []member.Member{all[1], all[4], {ID: 6}}}
	testkit.Contains(t, fmt.Sprint(r.checkSurvivor(t.Context())), other.URL, "has continued without this member")
}

func TestHostHasTakenAnAddressOnlyIfItHasLostItsOwn(t *testing.T) {
	const lacked, held = "http://203.0.113.1:2380", "http://127.0.0.1:2380"
	for name, c := range map[string]struct {
		own, other string
		isTaken    bool
	}{
		"swap":                    {lacked, held, true},
		"NAT":                     {lacked, "http://203.0.113.2:2380", false},
		"NAT, and a second port":  {lacked, "http://127.0.0.1:2381", false},
		"two members on one host": {"http://127.0.0.2:2380", held, false},
		"host name":               {lacked, "http://localhost:2380", false},
	} {
		l := localState{id: 1, members: []member.Member{{ID: 1, PeerURLs: []string{c.own}}, {ID: 2, PeerURLs: []string{c.other}}}}
		if got := l.takenURLs(); slices.Equal(got, []string{c.other}) != c.isTaken || slices.Contains(got, c.own) {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
