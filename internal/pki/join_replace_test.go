package pki

import (
	"strings"
	"testing"
	"time"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestJoinReplacesOnlyDeadMemberWithSameName(t *testing.T) {
	f := newJoinFixture(t)
	f.cluster.all = append(f.cluster.all,
		member.Member{ID: 2, Name: "two", PeerURLs: []string{"https://127.0.0.1:2"}},
		member.Member{ID: 3, Name: "three", PeerURLs: []string{"https://127.0.0.1:3"}})
	token, _ := f.createToken(t, time.Hour, 1)
	g := newJoinClient(t, token, "three")
	preview := func(replaces member.ID, obstacle string, down ...member.ID) {
		t.Helper()
		f.cluster.mu.Lock()
		f.cluster.down = down
		f.cluster.mu.Unlock()
		var p *Preview
		testkit.Eventually(t, "a preview", func() bool {
			p, _ = g.Preview(t.Context()) // A stall makes the request time out.
			return p != nil
		})
		if p.Replaces != replaces || !strings.Contains(p.Obstacle, obstacle) || (p.Obstacle == "") != (obstacle == "") {
			t.Errorf("with %v down: %+v", down, p)
		}
	}
	request := func(replaces member.ID, wantRemoved bool) {
		t.Helper()
		g.Replaces = replaces
		response, err := join(t, g)
		if known := f.cluster.Known(); known.Removed(2) || known.Removed(3) != wantRemoved || (err == nil && response.Certificates != nil) != wantRemoved {
			t.Errorf("replacing %v: %+v, %v; the cluster is %v", replaces, response, err, known)
		}
	}
	preview(0, "already exists and is running")
	request(3, false)
	preview(3, "no quorum without two at https://127.0.0.1:2 and three", 2, 3)
	request(2, false) // That member has another name.
	preview(3, "", 3)
	request(0, false) // The user has not agreed.
	request(3, true)
	request(3, true)
}
