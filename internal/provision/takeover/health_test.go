package takeover

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// fakeMember is the only member of cluster 7. It has the ID 1.
type fakeMember struct {
	fakeetcd.Unimplemented
	state     rolling.Member
	alarms    []*pb.AlarmMember
	record    survey.Record
	hash      *pb.HashKVResponse
	version   string
	dropsNext atomic.Bool
}

func newFakeMember() *fakeMember { return &fakeMember{state: rolling.Member{ID: 1, Process: "p"}} }

func (m *fakeMember) Alarm(context.Context, *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	return &pb.AlarmResponse{Alarms: m.alarms}, nil
}

func (m *fakeMember) LeaseTimeToLive(context.Context, *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	return &pb.LeaseTimeToLiveResponse{GrantedTTL: int64(m.record)}, nil
}

func (m *fakeMember) UserList(context.Context, *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	if m.dropsNext.Swap(false) {
		return nil, errors.New("raft proposal dropped")
	}
	return &pb.AuthUserListResponse{}, nil
}

// ServeHTTP serves the peer port.
func (m *fakeMember) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("X-Etcd-Cluster-ID", "7")
	json.NewEncoder(w).Encode(map[string]any{
		"/members":        []member.Member{{ID: 1, Name: "one", PeerURLs: []string{"http://" + r.Host}}},
		"/members/hashkv": m.hash,
		"/kvd/restart":    m.state,
		"/version":        map[string]string{"etcdserver": m.version},
	}[r.URL.Path])
}

// start serves both ports, and returns a client that is connected to them.
func (m *fakeMember) start(t *testing.T) *clusterClient {
	t.Helper()
	server := httptest.NewServer(m)
	t.Cleanup(server.Close)
	cc := &clusterClient{config: &config.Config{}, id: 7, self: 1, peers: peer.NewClient(peer.ClientOptions{})}
	t.Cleanup(cc.close)
	cc.config.Advertise.Peer = testkit.Value(config.ParseURLs(server.URL))(t)
	cc.client = testkit.Value(apiclient.Credentials{}.Dial(t.Context(), []string{fakeetcd.Start(t, m).URL()}))(t)
	testkit.Value(cc.refresh(t.Context()))(t)
	return cc
}

func TestHealthCheckReportsEachReasonNotToStop(t *testing.T) {
	testkit.Must(t, newFakeMember().start(t).checkHealth(t.Context()))
	for want, change := range map[string]func(*fakeMember){
		"(it is starting)":                 func(m *fakeMember) { m.state.Unavailable = "is starting" },
		"member 2 responds at its address": func(m *fakeMember) { m.state.ID = 2 },
		"the alarm NOSPACE is active":      func(m *fakeMember) { m.alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_NOSPACE}} },
		"is waiting for a spare":           func(m *fakeMember) { m.record = survey.SpareRecord([]member.ID{1}) },
	} {
		m := newFakeMember()
		change(m)
		err := m.start(t).checkHealth(t.Context())
		if err == nil {
			t.Fatalf("the check passed; want %q", want)
		}
		testkit.Contains(t, err.Error(), want)
	}
}

func TestUnresponsivePeerURLLeavesTimeForTheNext(t *testing.T) {
	t.Parallel()
	cc := newFakeMember().start(t)
	cc.peers.Close()
	cc.peers = peer.NewClient(peer.ClientOptions{Election: time.Minute}) // Its own timeout exceeds requestTimeout.
	frozen := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	defer frozen.Close()
	m := cc.members[0]
	m.PeerURLs = append([]string{frozen.URL}, m.PeerURLs...)
	testkit.Must(t, cc.checkServes(t.Context(), m))
}

func TestOnlyComparableHashesShowDivergence(t *testing.T) {
	own := member.Hash{Hash: 100, At: 9, Compacted: 3}
	for want, theirs := range map[error]*pb.HashKVResponse{
		nil:          {Hash: 100, CompactRevision: 3},
		errDiverged:  {Hash: 101, CompactRevision: 3},
		errCompacted: {Hash: 101, CompactRevision: 5},
	} {
		m := newFakeMember()
		m.hash = theirs
		cc := m.start(t)
		if err := cc.compareWith(t.Context(), cc.members[0], own); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestFirstSuccessPrefersTheErrorOfAServer(t *testing.T) {
	results := map[string]error{"denied": rpctypes.ErrPermissionDenied, "closed": errors.New("connection refused")}
	var tried []string
	request := func(_ context.Context, url string) error {
		tried = append(tried, url)
		return results[url]
	}
	err := firstSuccess(t.Context(), []string{"denied", "closed", "denied"}, request)
	if !errors.Is(err, rpctypes.ErrPermissionDenied) || !slices.Equal(tried, []string{"denied", "closed"}) {
		t.Errorf("got %v after trying %v", err, tried)
	}
	testkit.Must(t, firstSuccess(t.Context(), []string{"denied", "healthy", "closed"}, request))
	if firstSuccess(t.Context(), nil, request) == nil {
		t.Error("an empty list of URLs counts as a success")
	}
}

func TestConnectOutlastsALeadershipTransfer(t *testing.T) {
	t.Parallel()
	m := newFakeMember()
	cc := m.start(t)
	cc.config.Advertise.Client = testkit.Value(config.ParseURLs(cc.client.Endpoints()[0]))(t)
	cc.client.Close()
	m.dropsNext.Store(true)
	testkit.Must(t, cc.connect(t.Context()))
}

func TestTakeoverDoesNotBeginAMixThatCanDiverge(t *testing.T) {
	const rejected, noted, silent = "rejected", "noted", "silent"
	const kvdMember = "kvd"
	for _, c := range []struct {
		versions                string // the local member's comes first
		authEnabled, isAccepted bool
		want                    string
	}{
		{"3.5.16 3.5.16 3.5.16", true, false, rejected},
		{"3.6.11 3.6.11 3.6.10", true, false, rejected},
		{"3.7.5 3.6.10", true, false, rejected},
		{"3.5.16 3.5.16 3.5.16", true, true, noted},
		{"3.5.16 3.5.16 kvd", true, false, noted},
		{"3.5.16 3.5.16 3.5.16", false, false, silent},
		{"3.5.16", true, false, silent},
		{"3.5.16 kvd kvd", true, false, silent},
		{"3.5.16 3.5.30 3.5.30", true, false, silent},
	} {
		versions := strings.Fields(c.versions)
		cc := &clusterClient{self: 1, peers: peer.NewClient(peer.ClientOptions{})}
		t.Cleanup(cc.close)
		for i, version := range versions {
			m := survey.Member{Member: member.Member{ID: member.ID(i + 1)}}
			if version == kvdMember {
				version = member.EtcdVersion
				m.RestartState.Process = "p"
			}
			server := httptest.NewServer(&fakeMember{version: version})
			t.Cleanup(server.Close)
			m.PeerURLs = []string{server.URL}
			cc.states = append(cc.states, m)
		}
		observed := &plan{record: &record{EtcdVersion: versions[0]}, config: servingMember(t).etcd, cluster: cc, authEnabled: c.authEnabled}
		observed.observeMix(t.Context(), c.isAccepted)
		p, err := decideTakeover(observed)
		if (err != nil) != (c.want == rejected) || (len(p.notes) > 0) != (c.want == noted) {
			t.Errorf("%+v: got %v and the notes %q", c, err, p.notes)
		}
		allowsOffline := checkVersions(peer.Versions{Server: versions[0]}, nil, true) == nil
		if err != nil && strings.Contains(err.Error(), "--offline") != allowsOffline {
			t.Errorf("%+v: --offline is allowed: %t, but the error is: %v", c, allowsOffline, err)
		}
	}
}
