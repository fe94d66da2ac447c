package peer

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// wrapped wraps a sentinel error as a handler does.
func wrapped(err error) error { return fmt.Errorf("do something to 5: %w", err) }

// fakeHandlers responds with the values that the test sets.
type fakeHandlers struct {
	hash      member.Hash
	versions  Versions
	downgrade bool
	members   []member.Member
	ttl       int64
	err       error
	token     string
}

func (f *fakeHandlers) handlers() Handlers {
	return Handlers{
		Members:   func() []member.Member { return f.members },
		Versions:  func() Versions { return f.versions },
		Downgrade: func(context.Context) (bool, error) { return f.downgrade, f.err },
		HashKV: func(_ context.Context, rev int64) (member.Hash, error) {
			h := f.hash
			h.At = rev
			return h, f.err
		},
		Promote: func(ctx context.Context, _ member.ID) ([]member.Member, error) {
			f.token = Token(ctx)
			return f.members, f.err
		},
		Renew: func(context.Context, lease.ID) (int64, error) { return f.ttl, f.err },
		TimeToLive: func(_ context.Context, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error) {
			r := &pb.LeaseTimeToLiveResponse{Header: &pb.ResponseHeader{}, ID: int64(id), TTL: f.ttl, GrantedTTL: 2 * f.ttl}
			if keys {
				r.Keys = [][]byte{[]byte("k")}
			}
			return r, f.err
		},
	}
}

func newMemberWithHandlers(t *testing.T, f *fakeHandlers) *testMember {
	return newMember(t, 0xb, func(_ *Options, p *receivers) { p.Handlers = f.handlers() })
}

func TestHandlerResponsesMatchEtcd(t *testing.T) {
	two := []member.Member{
		{ID: 8025458187174840792, PeerURLs: []string{"http://127.0.0.1:1"}, Name: "m1", ClientURLs: []string{"http://127.0.0.1:2"}},
		{ID: 9, PeerURLs: []string{"http://127.0.0.1:3"}, Learner: true},
	}
	const list = `[{"id":8025458187174840792,"peerURLs":["http://127.0.0.1:1"],"name":"m1","clientURLs":["http://127.0.0.1:2"]},` +
		`{"id":9,"peerURLs":["http://127.0.0.1:3"],"isLearner":true}]` + "\n"
	const id, plain, jsonType = "c1", "text/plain; charset=utf-8", "application/json"
	d := &fakeHandlers{}
	b := newMemberWithHandlers(t, d)
	other := http.Header{}
	other.Set(headerCluster, "ff")
	for name, c := range map[string]struct {
		verb, path string
		header     http.Header
		body       string
		handlers   fakeHandlers
		status     int
		text       string
		content    string
		cluster    string
	}{
		"members":                         {"GET", "/members", nil, "", fakeHandlers{members: two}, 200, list, jsonType, id},
		"no members":                      {"GET", "/members", nil, "", fakeHandlers{}, 200, "[]\n", jsonType, id},
		"members posted":                  {"POST", "/members", nil, "", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"versions":                        {"GET", "/version", nil, "", fakeHandlers{versions: Versions{"3.7.5", "3.7.0", "3.7.0"}}, 200, `{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}`, jsonType, ""},
		"versions not known":              {"GET", "/version", nil, "", fakeHandlers{versions: Versions{Server: "3.7.5"}}, 200, `{"etcdserver":"3.7.5","etcdcluster":"not_decided","storage":"unknown"}`, jsonType, ""},
		"versions posted":                 {"POST", "/version", nil, "", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"downgraded":                      {"GET", "/downgrade/enabled", nil, "", fakeHandlers{downgrade: true}, 200, "true", "text/plain", id},
		"not downgraded":                  {"GET", "/downgrade/enabled", nil, "", fakeHandlers{}, 200, "false", "text/plain", id},
		"downgrade not known":             {"GET", "/downgrade/enabled", nil, "", fakeHandlers{err: errors.New("no leader")}, 500, "failed linearized read: no leader\n", plain, id},
		"downgrade posted":                {"POST", "/downgrade/enabled", nil, "", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"hash":                            {"GET", "/members/hashkv", nil, `{"revision":4}`, fakeHandlers{hash: member.Hash{Hash: 7, Revision: 9, Compacted: -1}}, 200, `{"header":{"revision":9},"hash":7,"compact_revision":-1,"hash_revision":4}`, jsonType, id},
		"hash of a cluster":               {"GET", "/members/hashkv", peerHeaders(0xa), `{}`, fakeHandlers{hash: member.Hash{Hash: 7, Revision: 9}}, 200, `{"header":{"revision":9},"hash":7}`, jsonType, id},
		"hash of another cluster":         {"GET", "/members/hashkv", other, `{}`, fakeHandlers{}, 412, "cluster ID mismatch\n", plain, ""},
		"hash of nothing":                 {"GET", "/members/hashkv", nil, "", fakeHandlers{}, 400, "error unmarshalling request\n", plain, ""},
		"hash of too much":                {"GET", "/members/hashkv", nil, strings.Repeat("x", 100<<10), fakeHandlers{}, 400, "error reading body\n", plain, ""},
		"hash compacted":                  {"GET", "/members/hashkv", nil, "{}", fakeHandlers{err: wrapped(mvcc.ErrCompacted)}, 400, "mvcc: required revision has been compacted\n", plain, ""},
		"hash of the future":              {"GET", "/members/hashkv", nil, "{}", fakeHandlers{err: wrapped(mvcc.ErrFuture)}, 400, "mvcc: required revision is a future revision\n", plain, ""},
		"hash broken":                     {"GET", "/members/hashkv", nil, "{}", fakeHandlers{err: errors.New("oh")}, 400, "oh\n", plain, ""},
		"hash posted":                     {"POST", "/members/hashkv", nil, "{}", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"promote":                         {"POST", "/members/promote/9", nil, "", fakeHandlers{members: two}, 200, list, jsonType, id},
		"promote, asked for":              {"GET", "/members/promote/9", nil, "", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"promote nobody":                  {"POST", "/members/promote/zz", nil, "", fakeHandlers{}, 404, "member zz not found in cluster\n", plain, id},
		"promote a stranger":              {"POST", "/members/promote/9", nil, "", fakeHandlers{err: wrapped(member.ErrNotFound)}, 404, "membership: ID not found\n", plain, id},
		"promote a voter":                 {"POST", "/members/promote/9", nil, "", fakeHandlers{err: wrapped(member.ErrNotLearner)}, 412, "membership: can only promote a learner member\n", plain, id},
		"promote too early":               {"POST", "/members/promote/9", nil, "", fakeHandlers{err: wrapped(ErrNotReady)}, 412, "etcdserver: can only promote a learner member which is in sync with leader\n", plain, id},
		"promote in vain":                 {"POST", "/members/promote/9", nil, "", fakeHandlers{err: errors.New("oh")}, 500, `{"message":"Internal Server Error"}`, jsonType, id},
		"renew":                           {"POST", "/leases", nil, "\x08\x05", fakeHandlers{ttl: 3}, 200, "\x10\x05\x18\x03", "application/protobuf", ""},
		"renew nonsense":                  {"POST", "/leases", nil, "\xff", fakeHandlers{}, 400, "error unmarshalling request\n", plain, ""},
		"renew too much":                  {"POST", "/leases", nil, strings.Repeat("\x08", 64<<10+1), fakeHandlers{}, 413, "request body too large\n", plain, ""},
		"renew, asked for":                {"GET", "/leases", nil, "", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"renew what is not there":         {"POST", "/leases", nil, "\x08\x05", fakeHandlers{err: wrapped(lease.ErrNotFound)}, 404, "lease not found\n", plain, ""},
		"renew behind":                    {"POST", "/leases", nil, "\x08\x05", fakeHandlers{err: wrapped(ErrBehind)}, 408, "waiting for node to catch up its applied index has timed out\n", plain, ""},
		"renew at a follower":             {"POST", "/leases", nil, "\x08\x05", fakeHandlers{err: wrapped(ErrNotLeader)}, 400, "not a primary lessor\n", plain, ""},
		"renew in vain":                   {"POST", "/leases", nil, "\x08\x05", fakeHandlers{err: errors.New("oh")}, 400, "oh\n", plain, ""},
		"time to live":                    {"POST", "/leases/internal", nil, "\x0a\x02\x08\x05", fakeHandlers{ttl: 3}, 200, "\x0a\x08\x0a\x00\x10\x05\x18\x03\x20\x06", "application/protobuf", ""},
		"time to live with keys":          {"POST", "/leases/internal", nil, "\x0a\x04\x08\x05\x10\x01", fakeHandlers{ttl: 3}, 200, "\x0a\x0b\x0a\x00\x10\x05\x18\x03\x20\x06\x2a\x01k", "application/protobuf", ""},
		"time to live, nonsense":          {"POST", "/leases/internal", nil, "\x0a\x09", fakeHandlers{}, 400, "error unmarshalling request\n", plain, ""},
		"time to live, nonsense inside":   {"POST", "/leases/internal", nil, "\x0a\x01\xff", fakeHandlers{}, 400, "error unmarshalling request\n", plain, ""},
		"time to live, asked for":         {"GET", "/leases/internal", nil, "", fakeHandlers{}, 405, "Method Not Allowed\n", plain, ""},
		"time to live of what is not":     {"POST", "/leases/internal", nil, "\x0a\x02\x08\x05", fakeHandlers{err: wrapped(lease.ErrNotFound)}, 404, "lease not found\n", plain, ""},
		"time to live behind":             {"POST", "/leases/internal", nil, "\x0a\x02\x08\x05", fakeHandlers{err: wrapped(ErrBehind)}, 408, "waiting for node to catch up its applied index has timed out\n", plain, ""},
		"time to live at a late follower": {"POST", "/leases/internal", nil, "\x0a\x02\x08\x05", fakeHandlers{err: wrapped(ErrNotLeader)}, 500, "not a primary lessor\n", plain, ""},
	} {
		*d = c.handlers
		status, header, text := request(t, c.verb, b.url+c.path, c.header, strings.NewReader(c.body))
		if status != c.status || text != c.text || header.Get("Content-Type") != c.content || header.Get(headerCluster) != c.cluster {
			t.Errorf("%s: %d %q %q %q; want %d %q %q %q", name, status, text, header.Get("Content-Type"), header.Get(headerCluster),
				c.status, c.text, c.content, c.cluster)
		}
		allow := map[string]string{"GET": "POST", "POST": "GET"}[c.verb]
		if strings.HasPrefix(c.path, "/leases") {
			allow = ""
		}
		if status == 405 && header.Get("Allow") != allow {
			t.Errorf("%s: Allow is %q", name, header.Get("Allow"))
		}
	}
}

func TestClientDecodesHandlerResponses(t *testing.T) {
	d := &fakeHandlers{
		members:  []member.Member{{ID: 5, PeerURLs: []string{"http://127.0.0.1:1"}, Name: "m"}},
		versions: Versions{Server: "3.7.5"}, hash: member.Hash{Hash: 7, Revision: 9, Compacted: -1, Unverified: true}, ttl: 3, downgrade: true,
	}
	b := newMemberWithHandlers(t, d)
	c := NewClient(ClientOptions{})
	defer c.Close()
	ctx := t.Context()
	urls := []string{"http://127.0.0.1:1", b.url + "/"} // The first URL is unreachable.
	cluster, members, err := c.Members(ctx, b.url)
	if err != nil || cluster != testCluster || len(members) != 1 || members[0].Name != "m" {
		t.Errorf("members are %v, %v, %v", cluster, members, err)
	}
	if v, err := c.Versions(ctx, b.url); err != nil || v != d.versions {
		t.Errorf("versions are %v, %v", v, err)
	}
	if enabled, err := c.DowngradeEnabled(ctx, b.url); err != nil || !enabled {
		t.Errorf("downgrade is %v, %v", enabled, err)
	}
	if h, err := c.HashKV(ctx, urls, testCluster, 4); err != nil || h != (member.Hash{Hash: 7, Revision: 9, Compacted: -1, At: 4, Unverified: true}) {
		t.Errorf("the hash is %v, %v", h, err)
	}
	if m, err := c.Promote(ctx, urls, 5, "secret"); err != nil || len(m) != 1 || d.token != "secret" {
		t.Errorf("promoted: %v, %v, with token %q", m, err, d.token)
	}
	if ttl, err := c.Renew(ctx, urls, 5); err != nil || ttl != 3 {
		t.Errorf("renewed: %d, %v", ttl, err)
	}
	if left, err := c.TimeToLive(ctx, urls, 5, true); err != nil ||
		!proto.Equal(left, &pb.LeaseTimeToLiveResponse{Header: &pb.ResponseHeader{}, ID: 5, TTL: 3, GrantedTTL: 6, Keys: [][]byte{[]byte("k")}}) {
		t.Errorf("time to live: %v, %v", left, err)
	}
	if _, err := c.HashKV(ctx, urls, 0xff, 4); !errors.Is(err, ErrMismatch) {
		t.Errorf("hash of another cluster: %v", err)
	}
}

func TestClientDistinguishesErrors(t *testing.T) {
	d := &fakeHandlers{}
	b := newMemberWithHandlers(t, d)
	c, ctx, urls := b.Client(), t.Context(), []string{b.url, "http://127.0.0.1:1"}
	query := map[string]func() error{
		"hash":         func() error { _, err := c.HashKV(ctx, urls, testCluster, 0); return err },
		"promote":      func() error { _, err := c.Promote(ctx, urls, 5, ""); return err },
		"renew":        func() error { _, err := c.Renew(ctx, urls[:1], 5); return err },
		"time to live": func() error { _, err := c.TimeToLive(ctx, urls[:1], 5, false); return err },
	}
	for what, sentinels := range map[string][]error{
		"hash":         {mvcc.ErrCompacted, mvcc.ErrFuture},
		"promote":      {member.ErrNotFound, member.ErrNotLearner, ErrNotReady},
		"renew":        {lease.ErrNotFound, ErrBehind, ErrNotLeader},
		"time to live": {lease.ErrNotFound, ErrBehind, ErrNotLeader},
	} {
		for _, want := range sentinels {
			d.err = wrapped(want)
			if err := query[what](); !errors.Is(err, want) {
				t.Errorf("%s: %v, want %v", what, err, want)
			}
		}
		d.err = errors.New("another one")
		if err := query[what](); err == nil || slices.ContainsFunc(sentinels, func(s error) bool { return errors.Is(err, s) }) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if _, err := c.DowngradeEnabled(ctx, b.url); err == nil {
		t.Error("a downgrade that is not known is none")
	}
}

// In each case, the server gives the same invalid response to every request.
func TestClientRejectsInvalidResponses(t *testing.T) {
	c, ctx := NewClient(ClientOptions{}), t.Context()
	defer c.Close()
	for name, response := range map[string]http.HandlerFunc{
		"nothing":    func(http.ResponseWriter, *http.Request) {},
		"nonsense":   func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("\xff{")) },
		"a redirect": func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/elsewhere", http.StatusFound) },
		"an error":   func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "oh", http.StatusTeapot) },
		"no end": func(w http.ResponseWriter, _ *http.Request) {
			for chunk := make([]byte, 1<<20); ; {
				if _, err := w.Write(chunk); err != nil {
					return
				}
			}
		},
		"a cut": func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
	} {
		server := httptest.NewServer(response)
		defer server.Close()
		url, urls := server.URL, []string{server.URL}
		for what, query := range map[string]func() error{
			"members":      func() error { _, _, err := c.Members(ctx, url); return err },
			"versions":     func() error { _, err := c.Versions(ctx, url); return err },
			"downgrade":    func() error { _, err := c.DowngradeEnabled(ctx, url); return err },
			"hash":         func() error { _, err := c.HashKV(ctx, urls, testCluster, 0); return err },
			"promote":      func() error { _, err := c.Promote(ctx, urls, 5, ""); return err },
			"renew":        func() error { _, err := c.Renew(ctx, urls, 5); return err },
			"time to live": func() error { _, err := c.TimeToLive(ctx, urls, 5, false); return err },
		} {
			if name == "no end" && what != "versions" && what != "renew" {
				continue // This case is slow.
			}
			if query() == nil {
				t.Errorf("%s: %s was accepted as a response", what, name)
			}
		}
	}
	if _, err := c.Promote(ctx, nil, 5, ""); err == nil {
		t.Error("the promotion without a handler succeeded")
	}
}

// A hash reads all data, so the caller's context sets its time limit.
func TestHashRequestMayExceedRequestTimeout(t *testing.T) {
	const patience, endless = 50 * time.Millisecond, 2
	s := newMember(t, 0xa, func(_ *Options, p *receivers) {
		p.Handlers.HashKV = func(ctx context.Context, rev int64) (member.Hash, error) {
			if rev == endless {
				<-ctx.Done()
				return member.Hash{}, ctx.Err()
			}
			time.Sleep(4 * patience)
			return member.Hash{Hash: 7}, nil
		}
	})
	c := NewClient(ClientOptions{})
	defer c.Close()
	c.timeout = patience
	if h, err := c.HashKV(t.Context(), []string{s.url}, testCluster, 1); err != nil || h.Hash != 7 {
		t.Errorf("%v, %v", h, err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if _, err := c.HashKV(ctx, []string{s.url}, testCluster, endless); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("past its time: %v", err)
	}
}

// No memory budget covers these connections, and a burst of lease renewals opens 64 of them.
func TestConnectionsForForwardedRequestsAreSmall(t *testing.T) {
	const connections = 20
	leader := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Connection", "close")
	}))
	defer leader.Close()
	c := NewClient(ClientOptions{})
	defer c.Close()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range connections {
		testkit.Value(c.Renew(t.Context(), []string{leader.URL}, 0))(t)
	}
	runtime.ReadMemStats(&after)
	if each := (after.TotalAlloc - before.TotalAlloc) / connections; each >= 2*connBufferBytes {
		t.Errorf("a connection allocates %d bytes", each)
	}
}
