package peer

import (
	"net/http"
	"net/http/httptrace"
	"testing"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestAProbedConnectionIsKeptOnlyIfItLeadsToTheIntendedMember(t *testing.T) {
	b := newMember(t, 0xb)
	for intended, wantKept := range map[member.ID]bool{0xb: true, 0xc: false} {
		a := newMember(t, 0xa)
		p := newPeer(a.links, intended, newURLPicker([]string{b.url}))
		var kept bool
		ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{GotConn: func(c httptrace.GotConnInfo) { kept = c.Reused }})
		for range 2 {
			testkit.Value(p.sendProbe(ctx, a.posts, b.url))(t)
		}
		if kept != wantKept {
			t.Errorf("a probe for member %s has reached member %s; the connection was kept: %t", intended, b.id, kept)
		}
	}
}

func TestAProbeFromEtcdKeepsItsConnection(t *testing.T) {
	b := newMember(t, 0xb)
	response := testkit.Value(http.Get(b.url + "/raft/probing"))(t)
	defer response.Body.Close()
	if response.Close {
		t.Error("the member closes the connection of a probe that names no member")
	}
}
