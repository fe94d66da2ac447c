package peer

import (
	"net/http"
	"testing"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func withHistory(h member.History) func(*Options, *receivers) {
	return func(o *Options, r *receivers) {
		o.TokenDigest = member.TokenDigest("token")
		r.Handlers.History = func() member.History { return h }
		r.Handlers.Members = func() []member.Member { return nil }
	}
}

func TestRaftRequestsWithDivergedHistoryAreRejected(t *testing.T) {
	own := member.History{Origin: member.Position{Index: 3, Revision: 800}, Applied: member.Position{Index: 20, Revision: 810}}
	s := newMember(t, 1, withHistory(own))
	for told, refused := range map[string]bool{
		"3:1,1000:900": true,  // bootstrapped empty
		"0:0,20:811":   true,  // the same entry with a different revision
		"3:800,25:812": false, // ahead
		"0:0,0:1":      false, // a joining member
		"":             false, // etcd
		"3:1,":         false,
	} {
		for path, verb := range map[string]string{"/raft": http.MethodPost, "/raft/snapshot": http.MethodPost, "/raft/stream/message/2": http.MethodGet} {
			request := testkit.Value(http.NewRequestWithContext(t.Context(), verb, s.url+path, nil))(t)
			s.self.setOwnHeaders(request.Header)
			request.Header.Set(headerFrom, "2")
			request.Header.Set(headerHistory, told)
			response := testkit.Value(s.posts.RoundTrip(request))(t)
			text := make([]byte, 64)
			n, _ := response.Body.Read(text)
			response.Body.Close()
			if (string(text[:n]) == ErrHistory.Error()+"\n") != refused {
				t.Errorf("%s with %q: %d %q", path, told, response.StatusCode, text[:n])
			}
		}
	}
	r, err := s.Client().Report(t.Context(), s.url)
	if err != nil || r.Cluster != testCluster || r.History != own || !r.HasToken("token") || r.HasToken("another") {
		t.Errorf("%+v, %v", r, err)
	}
}

func TestProgramFollowsTheLatestStreamRequest(t *testing.T) {
	a, b := newMember(t, 1, withHistory(member.History{})), newMember(t, 2, withHistory(member.History{}))
	if _, known := a.Program(2); known {
		t.Error("the program is known before the member has connected")
	}
	connectAll(t, a, b)
	a.awaitStreams(b)
	testkit.Must(t, b.end())
	if p, _ := a.Program(2); p != (member.Program{Version: member.EtcdVersion, Kvd: true}) {
		t.Errorf("after kvd has stopped: %+v", p)
	}

	request := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, a.url+"/raft/stream/message/2", nil))(t)
	request.Header = peerHeaders(2)
	request.Header.Set(headerTo, "1")
	request.Header.Set(headerVersion, "3.5.16")
	response := testkit.Value(a.posts.RoundTrip(request))(t)
	defer response.Body.Close()
	if p, _ := a.Program(2); p != (member.Program{Version: "3.5.16"}) {
		t.Errorf("after etcd has connected: %+v", p)
	}
}
