package compat

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A documented is one difference that docs/reference/compatibility.md or DIFFERENCES.md lists: what a client
// observes at etcd, and what it observes at kvd. S is the server or cluster.
type documented[S any] struct {
	name      string
	etcd, kvd string // prefixes of the observations
	observe   func(t *testing.T, s S) string
}

// checkDocumented runs the cases in order, for etcd and kvd at the same time. The cases of each
// side share the result of one call to start.
func checkDocumented[S any](t *testing.T, start func(*testing.T, oracle.Binary) S, cases []documented[S]) {
	t.Helper()
	var sides sync.WaitGroup
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t)} {
		sides.Go(func() {
			t.Run(bin.Name, func(t *testing.T) {
				s := start(t, bin)
				for _, c := range cases {
					want := c.kvd
					if isEtcd(bin) {
						want = c.etcd
					}
					if got := c.observe(t, s); !strings.HasPrefix(got, want) {
						t.Errorf("%s: got %q, want %q", c.name, got, want)
					}
				}
			})
		})
	}
	sides.Wait()
}

// checkEach runs cases in parallel that start their own servers.
func checkEach(t *testing.T, cases []documented[oracle.Binary]) {
	t.Helper()
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			checkDocumented(t, itself, []documented[oracle.Binary]{c})
		})
	}
}

func isEtcd(bin oracle.Binary) bool { return bin.Name == "etcd" }

// responseWait is how long to wait for something that only kvd does. A busy machine can neither make
// etcd do it nor keep kvd from doing it.
func responseWait(bin oracle.Binary) time.Duration {
	if isEtcd(bin) {
		return 300 * time.Millisecond
	}
	return testkit.Timeout
}

// soon returns the next result, or "no response" if there is none within responseWait.
func soon(bin oracle.Binary, results <-chan string) string {
	select {
	case result := <-results:
		return result
	case <-time.After(responseWait(bin)):
		return "no response"
	}
}

// inBackground starts a call and returns the channel for its result.
func inBackground(call func() string) <-chan string {
	result := make(chan string, 1)
	go func() { result <- call() }()
	return result
}

// outcome describes the status of a call.
func outcome[R any](_ R, err error) string {
	s := status.Convert(err)
	return strings.TrimSpace(s.Code().String() + " " + s.Message())
}

// nextWatchResponse describes what etcd's Go client delivers next.
func nextWatchResponse(t *testing.T, watch clientv3.WatchChan) string {
	t.Helper()
	select {
	case r, open := <-watch:
		if !open {
			return "closed without an error"
		}
		return fmt.Sprintf("%d events, error %v", len(r.Events), r.Err())
	case <-time.After(testkit.Timeout):
		return "no response"
	}
}

// A served is a running server with clients.
type served struct {
	*oracle.Member
	*side
	client *clientv3.Client
}

func servedWith(o oracle.Options) func(*testing.T, oracle.Binary) *served {
	return func(t *testing.T, bin oracle.Binary) *served {
		m := oracle.Start(t, bin, o)
		return &served{m, newSide(t, m), m.Client()}
	}
}

// must sends requests that have to succeed, and returns the last response.
func (s *served) must(t *testing.T, ops ...op) (last proto.Message) {
	t.Helper()
	for _, o := range ops {
		a := s.send(o)
		if a.msg == nil {
			t.Fatalf("%s: %s", o, a)
		}
		last = a.msg
	}
	return last
}

// try sends a request and describes its status.
func (s *served) try(o op) string {
	a := s.send(o)
	return strings.TrimSpace(a.code.String() + " " + a.text)
}

func (s *served) grant(t *testing.T) int64 {
	t.Helper()
	return int64(testkit.Value(s.client.Grant(t.Context(), 600))(t).ID)
}

func (s *served) count(ctx context.Context, t *testing.T, prefix string) int64 {
	t.Helper()
	r := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)), CountOnly: true}
	return testkit.Value(pb.NewKVClient(s.conn).Range(ctx, r))(t).Count
}

func (s *served) awaitKeys(ctx context.Context, t *testing.T, prefix string, n int64) {
	t.Helper()
	testkit.Eventually(t, fmt.Sprint(n, " keys under ", prefix), func() bool { return s.count(ctx, t, prefix) == n })
}

func (s *served) lock(ctx context.Context, name string, lease int64) string {
	return outcome(v3lockpb.NewLockClient(s.conn).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: lease}))
}

func (s *served) campaign(ctx context.Context, name string, lease int64) string {
	r := &v3electionpb.CampaignRequest{Name: []byte(name), Lease: lease}
	return outcome(v3electionpb.NewElectionClient(s.conn).Campaign(ctx, r))
}

// loseKeyWhileWaiting revokes a waiter's lease, and describes the response to the waiter.
func (s *served) loseKeyWhileWaiting(t *testing.T, name string, claim func(context.Context, string, int64) string) string {
	holder, waiter := s.grant(t), s.grant(t)
	claim(t.Context(), name, holder)
	result := inBackground(func() string { return claim(t.Context(), name, waiter) })
	s.awaitKeys(t.Context(), t, name+"/", 2)
	s.must(t, lease("LeaseRevoke", &pb.LeaseRevokeRequest{ID: waiter}))
	if got := soon(s.Binary, result); got != "no response" {
		return "at once: " + got
	}
	s.must(t, lease("LeaseRevoke", &pb.LeaseRevokeRequest{ID: holder}))
	return "in turn: " + testkit.Receive(t, "the waiter's response", result)
}

// abandonLock requests a lock that another client holds, and cancels the request once it waits.
// The server must have no other watchers.
func (s *served) abandonLock(ctx context.Context, t *testing.T, name string) {
	testkit.Eventually(t, "no watcher", func() bool { return s.watchers(t) == 0 })
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	result := inBackground(func() string { return s.lock(ctx, name, 0) })
	testkit.Eventually(t, "the waiter watches", func() bool { return s.watchers(t) > 0 })
	cancel()
	<-result
}

func (s *served) watchers(t *testing.T) float64 {
	return s.Metric(t, "etcd_debugging_mvcc_watcher_total")
}

// post sends a request to the JSON gateway, and returns the status code and the body.
func (s *served) post(t *testing.T, path string, body io.Reader, change func(*http.Request)) string {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.ClientURL+path, body)
	if err != nil {
		return err.Error()
	}
	if change != nil {
		change(req)
	}
	resp, err := http.DefaultTransport.RoundTrip(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	all, _ := io.ReadAll(resp.Body)
	return fmt.Sprintf("%d %s", resp.StatusCode, all)
}

func TestRequestsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, servedWith(oracle.Options{}), []documented[*served]{
		{"HashKV after a compaction at revision 0", "current: false", "current: true", func(t *testing.T, s *served) string {
			s.must(t, kv("Compact", &pb.CompactionRequest{Physical: true}), put("hashed", "v"))
			hash := func(revision int64) uint32 {
				return s.must(t, maintenance("HashKV", &pb.HashKVRequest{Revision: revision})).(*pb.HashKVResponse).Hash
			}
			return fmt.Sprint("current: ", hash(0) == hash(2))
		}},
		{"a watch that starts far ahead", "waits", "compacted", func(t *testing.T, s *served) string {
			ctx, cancel := context.WithTimeout(t.Context(), responseWait(s.Binary))
			defer cancel()
			if r := <-s.client.Watch(ctx, "ahead", clientv3.WithRev(3_000_000_000_000)); r.CompactRevision != 0 {
				return "compacted"
			}
			return "waits"
		}},
		{"keys_only", "has lease: false", "has lease: true", func(t *testing.T, s *served) string {
			mustPut(t, s.client, "leased", "v", clientv3.WithLease(clientv3.LeaseID(s.grant(t))))
			r := testkit.Value(s.client.Get(t.Context(), "leased", clientv3.WithKeysOnly()))(t)
			return fmt.Sprint("has lease: ", r.Kvs[0].Lease != 0)
		}},
		{"RangeStream with a sort target", "like Range: false", "like Range: true", func(t *testing.T, s *served) string {
			var puts []*pb.RequestOp
			for i := range 30 {
				puts = append(puts, oracle.Op(&pb.PutRequest{Key: []byte{'s', byte(i)}, Value: []byte{byte(100 - i)}}))
			}
			s.must(t, txn(puts, nil))
			r := &pb.RangeRequest{Key: []byte("s"), RangeEnd: []byte("t"), SortTarget: pb.RangeRequest_VALUE}
			return fmt.Sprint("like Range: ", proto.Equal(s.must(t, kv("Range", r)), s.rangeStream(nil, r).msg))
		}},
		{
			"a lock's waiter loses its key", "in turn: Unknown mutex: session is expired", "at once: Unknown mutex: session is expired",
			func(t *testing.T, s *served) string { return s.loseKeyWhileWaiting(t, "lock", s.lock) },
		},
		{
			"a candidate loses its key", "in turn: OK", "at once: Unknown election: not leader",
			func(t *testing.T, s *served) string { return s.loseKeyWhileWaiting(t, "election", s.campaign) },
		},
		{"a waiter without a lease disconnects", "1 new leases", "0 new leases", func(t *testing.T, s *served) string {
			s.lock(t.Context(), "left", s.grant(t))
			return s.newLeases(t, func() {
				s.abandonLock(t.Context(), t, "left")
				s.awaitKeys(t.Context(), t, "left/", 1)
			})
		}},
		{"Resign without a lease", "1 new leases", "0 new leases", func(t *testing.T, s *served) string {
			return s.newLeases(t, func() {
				r := &v3electionpb.ResignRequest{Leader: &v3electionpb.LeaderKey{Name: []byte("e"), Key: []byte("e/1"), Rev: 1}}
				testkit.Value(v3electionpb.NewElectionClient(s.conn).Resign(t.Context(), r))(t)
			})
		}},
		{"Lock is retried", "version 1", "version 2", func(t *testing.T, s *served) string {
			id := s.grant(t)
			s.lock(t.Context(), "retried", id)
			s.lock(t.Context(), "retried", id)
			r := testkit.Value(s.client.Get(t.Context(), "retried/", clientv3.WithPrefix()))(t)
			return fmt.Sprint("version ", r.Kvs[0].Version)
		}},
		{"a Campaign is retried, and its first attempt is canceled", "OK with 0 keys", "OK with 1 keys", func(t *testing.T, s *served) string {
			holder, waiter := s.grant(t), s.grant(t)
			s.campaign(t.Context(), "twice", holder)
			watchersPerWaiter := 2.0
			if isEtcd(s.Binary) {
				watchersPerWaiter = 1
			}
			awaitWaiters := func(n float64) {
				testkit.Eventually(t, fmt.Sprint(n, " waiters"), func() bool { return s.watchers(t) == n*watchersPerWaiter })
			}
			awaitWaiters(0)
			first, cancel := context.WithCancel(t.Context())
			defer cancel()
			go s.campaign(first, "twice", waiter)
			awaitWaiters(1)
			retry := inBackground(func() string { return s.campaign(t.Context(), "twice", waiter) })
			awaitWaiters(2)
			cancel()
			awaitWaiters(1)
			atEtcd(s.Binary, 0, func() bool { return s.count(t.Context(), t, "twice/") == 1 })
			s.must(t, lease("LeaseRevoke", &pb.LeaseRevokeRequest{ID: holder}))
			return fmt.Sprint(testkit.Receive(t, "the response", retry), " with ", s.count(t.Context(), t, "twice/"), " keys")
		}},
		{"a peer that runs etcd 3.4", "400", "412", func(t *testing.T, s *served) string {
			return s.post(t, "/raft", strings.NewReader("no message"), func(r *http.Request) {
				r.URL.Host = strings.TrimPrefix(s.PeerURL, "http://")
				r.Header.Set("X-Etcd-Cluster-ID", fmt.Sprintf("%x", s.self.cluster))
				r.Header.Set("X-Server-Version", "3.4.0")
				r.Header.Set("X-Min-Cluster-Version", "3.0.0")
			})
		}},
		{"2 MiB of metadata", "served: true", "served: false", func(t *testing.T, s *served) string {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "large", strings.Repeat("x", 2<<20))
			_, err := pb.NewKVClient(s.Dial()).Range(ctx, everything())
			return fmt.Sprint("served: ", err == nil)
		}},
		{"a permission on a key of role limits", "OK", "InvalidArgument", func(t *testing.T, s *served) string {
			s.must(t, roleAdd("r"))
			return s.try(grantKeys("r", authpb.READ, "kvd-limit:keys=1:", ""))
		}},
		{"MemberUpdate with an invalid URL", "OK", "InvalidArgument", func(_ *testing.T, s *served) string {
			return s.try(cluster("MemberUpdate", &pb.MemberUpdateRequest{ID: s.self.member, PeerURLs: []string{"nonsense"}}))
		}},
		{
			"an open watch and a read at a corrupt member",
			"no response; OK", "Unavailable " + corruptMember + "; Unavailable " + corruptMember,
			func(t *testing.T, s *served) string {
				watch := testkit.Value(pb.NewWatchClient(s.conn).Watch(t.Context()))(t)
				testkit.Must(t, watch.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte("k")})))
				testkit.Value(watch.Recv())(t)
				s.must(t, setAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT, s.self.member))
				watched := soon(s.Binary, inBackground(func() string { return outcome(watch.Recv()) }))
				return watched + "; " + s.try(kv("Range", everything()))
			},
		},
	})
}

// newLeases describes how many leases remain of those that the function has caused.
func (s *served) newLeases(t *testing.T, do func()) string {
	leases := func() int { return len(testkit.Value(s.client.Leases(t.Context()))(t).Leases) }
	before := leases()
	do()
	return fmt.Sprint(leases()-before, " new leases")
}

func TestHTTPDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	const path, key = "/v3/kv/range", `{"key":"aw=="}`
	flags := []string{"--cors=http://good.example:80", "--host-whitelist=127.0.0.1", "--max-request-bytes=1000", "--log-level=debug"}
	checkDocumented(t, servedWith(oracle.Options{Args: flags}), []documented[*served]{
		{"profiles with debug logs", "200", "404", func(t *testing.T, s *served) string {
			code, _, err := s.Get(t.Context(), "/debug/pprof/")
			return fmt.Sprint(code, err)
		}},
		{"another name of the loopback address", "421", "200", func(t *testing.T, s *served) string {
			return s.post(t, path, strings.NewReader(key), func(r *http.Request) { r.Host = "localhost" })
		}},
		{"an origin that is not listed", "200", "403", func(t *testing.T, s *served) string {
			return s.post(t, path, strings.NewReader(key), func(r *http.Request) { r.Header.Set("Origin", "http://bad.example") })
		}},
		{"a long body", "200", "429", func(t *testing.T, s *served) string {
			// The body is just above kvd's limit of 2 MiB. A longer one could fail before it is sent.
			body := strings.NewReader(strings.Repeat(" ", 2<<20+10_000) + key)
			return s.post(t, path, body, nil)
		}},
		{"the fields of an error", "legacy: false", "legacy: true", func(t *testing.T, s *served) string {
			return fmt.Sprint("legacy: ", strings.Contains(s.post(t, path, strings.NewReader("{}"), nil), `"error"`))
		}},
		{"invalid JSON in a stream", "error: false", "error: true", func(t *testing.T, s *served) string {
			got := s.post(t, "/v3/lease/keepalive", strings.NewReader(`{"ID":1}x`), nil)
			return fmt.Sprint("error: ", strings.Contains(got, `"error"`))
		}},
		{"a stream whose body is open", "no response", "200", func(t *testing.T, s *served) string {
			body, send := io.Pipe()
			defer send.Close()
			stream := io.MultiReader(strings.NewReader(`{"ID":1}`), body)
			req := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, s.ClientURL+"/v3/lease/keepalive", stream))(t)
			return soon(s.Binary, inBackground(func() string {
				resp, err := http.DefaultTransport.RoundTrip(req)
				if err != nil {
					return err.Error()
				}
				resp.Body.Close()
				return resp.Status
			}))
		}},
		{"a unary request over WebSocket", "no response", `{"header"`, func(t *testing.T, s *served) string {
			conn, _, err := websocket.DefaultDialer.Dial("ws://"+s.Address()+path, nil)
			testkit.Must(t, err)
			defer conn.Close()
			testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(key)))
			return soon(s.Binary, inBackground(func() string {
				_, frame, err := conn.ReadMessage()
				return fmt.Sprint(string(frame), err)
			}))
		}},
	})
}

func TestAuthenticationDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	as := func(t *testing.T, s *served, user string, o op) op {
		o.md = s.login(t, user)
		return o
	}
	contextOf := func(t *testing.T, s *served, user string) context.Context {
		return metadata.NewOutgoingContext(t.Context(), as(t, s, user, op{}).md)
	}
	const event, closed = "1 events, error <nil>", "closed without an error"
	checkDocumented(t, servedWith(oracle.Options{Args: []string{"--bcrypt-cost=4"}}), []documented[*served]{
		{"a watcher while authentication is enabled", event, closed, func(t *testing.T, s *served) string {
			defer s.client.Close()
			watch := s.client.Watch(t.Context(), "a")
			s.must(t, userAdd("root", "pw"), grantRole("root", "root"), roleAdd("r"), grantKeys("r", authpb.READWRITE, "a", "b"),
				userAdd("ann", "pw"), grantRole("ann", "r"), authOp("AuthEnable", &pb.AuthEnableRequest{}))
			s.must(t, as(t, s, "root", put("a", "v")))
			return nextWatchResponse(t, watch)
		}},
		{"a token that names a future log index", "DeadlineExceeded", "Unauthenticated", func(t *testing.T, s *served) string {
			ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "token", "unknown.1000000"), responseWait(s.Binary))
			defer cancel()
			got := outcome(pb.NewKVClient(s.conn).Range(ctx, everything()))
			if deadline, _ := ctx.Deadline(); !time.Now().Before(deadline) {
				return "DeadlineExceeded" // The server's own error may arrive first.
			}
			return got
		}},
		{"the password of a passwordless user", "in the WAL: true", "in the WAL: false", func(t *testing.T, s *served) string {
			add := &pb.AuthUserAddRequest{Name: "bob", Password: "an unused password", Options: &authpb.UserAddOptions{NoPassword: true}}
			s.must(t, as(t, s, "root", authOp("UserAdd", add)))
			wal := testkit.Value(os.Open(firstWAL(s.Member)))(t)
			defer wal.Close()
			written := testkit.Value(io.ReadAll(io.LimitReader(wal, 1<<20)))(t)
			return fmt.Sprint("in the WAL: ", strings.Contains(string(written), add.Password))
		}},
		{"a short password", "warns: false", "warns: true", func(_ *testing.T, s *served) string {
			return fmt.Sprint("warns: ", happensSoon(s.Binary, func() bool { return strings.Contains(s.Log(), "short password") }))
		}},
		{"reads of users", "logged: true", "logged: false", func(t *testing.T, s *served) string {
			const reads = 10
			query, list := as(t, s, "root", maintenance("Status", &pb.StatusRequest{})), as(t, s, "root", authOp("UserList", &pb.AuthUserListRequest{}))
			before := s.must(t, query).(*pb.StatusResponse).RaftIndex
			s.must(t, slices.Repeat([]op{list}, 2*reads)...)
			return fmt.Sprint("logged: ", s.must(t, query).(*pb.StatusResponse).RaftIndex-before > reads)
		}},
		{"Observe without permission", "Unknown EOF", "Unknown etcdserver: permission denied", func(t *testing.T, s *served) string {
			r := &v3electionpb.LeaderRequest{Name: []byte("z")}
			return outcome(testkit.Value(v3electionpb.NewElectionClient(s.conn).Observe(contextOf(t, s, "ann"), r))(t).Recv())
		}},
		{"a waiter disconnects", "deleted: false", "deleted: true", func(t *testing.T, s *served) string {
			ann := contextOf(t, s, "ann")
			s.lock(ann, "a", 0)
			s.abandonLock(ann, t, "a")
			return fmt.Sprint("deleted: ", happensSoon(s.Binary, func() bool { return s.count(ann, t, "a/") == 1 }))
		}},
		{"a watcher's role is applied again", event, event, func(t *testing.T, s *served) string {
			ann := oracle.NewClient(t, clientv3.Config{Endpoints: []string{s.ClientURL}, Username: "ann", Password: "pw"})
			defer ann.Close()
			watch := ann.Watch(t.Context(), "a")
			s.must(t, as(t, s, "root", authOp("UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"})))
			<-ann.Watch(t.Context(), "a") // The stream has noticed the change.
			s.must(t, as(t, s, "root", grantRole("ann", "r")))
			s.must(t, as(t, s, "root", put("a", "v")))
			return nextWatchResponse(t, watch)
		}},
		{"a watcher's user loses the permission", event, closed, func(t *testing.T, s *served) string {
			ann := oracle.NewClient(t, clientv3.Config{Endpoints: []string{s.ClientURL}, Username: "ann", Password: "pw"})
			defer ann.Close()
			watch := ann.Watch(t.Context(), "a")
			s.must(t, as(t, s, "root", authOp("UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"})))
			s.must(t, as(t, s, "root", put("a", "v")))
			return nextWatchResponse(t, watch)
		}},
		{"a simple token after a restart", "Unauthenticated", "OK", func(t *testing.T, s *served) string {
			read := as(t, s, "root", kv("Range", everything()))
			s.must(t, as(t, s, "root", put("a", "v"))) // etcd replays the logins that follow its last write.
			s.conn.Close()                             // An open stream would delay etcd's exit.
			s.Stop()
			s.Restart()
			s.conn = s.Dial()
			return s.try(read)
		}},
	})
}

// happensSoon reports whether a condition becomes true within responseWait.
func happensSoon(bin oracle.Binary, holds func() bool) bool {
	return testkit.RetryFor(responseWait(bin), func(context.Context) error {
		if !holds() {
			return io.ErrNoProgress
		}
		return nil
	}) == nil
}

// atEtcd reports whether something happens that only etcd does. For kvd, it checks after the given time.
func atEtcd(bin oracle.Binary, wait time.Duration, holds func() bool) bool {
	if isEtcd(bin) {
		return happensSoon(oracle.Binary{}, holds)
	}
	time.Sleep(wait)
	return holds()
}

func TestLimitsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	// etcd ignores these variables.
	limits := []string{"KVD_RANGE_MEMORY_BYTES=4MiB", "KVD_MAX_TXN_KEYS=1000", "KVD_MAX_WATCHERS=8", "KVD_WATCH_STALL_TIMEOUT=1s"}
	limits = append(limits, "GOMEMLIMIT=200MiB") // Without a memory limit, no revision is too large.
	large := &pb.DeleteRangeRequest{Key: []byte("large/"), RangeEnd: []byte("large0"), PrevKv: true}
	checkDocumented(t, servedWith(oracle.Options{Env: limits}), []documented[*served]{
		{"a costly transaction", "OK", "ResourceExhausted", func(_ *testing.T, s *served) string {
			reads := slices.Repeat([]*pb.RequestOp{rangeOp([]byte("a"), []byte("b"))}, 100)
			return s.try(txn(append(reads, putOf("k")), nil))
		}},
		{"a large range", "OK", "ResourceExhausted", func(t *testing.T, s *served) string {
			for i := range 8 {
				s.must(t, put(fmt.Sprint("large/", i), strings.Repeat("x", 1<<20)))
			}
			return s.try(kv("Range", everything()))
		}},
		{"a watch stream that is not read", "open", "Unavailable", func(t *testing.T, s *served) string {
			conn := s.Dial(grpc.WithStaticStreamWindowSize(64 << 10))
			defer conn.Close()
			stream := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
			testkit.Must(t, stream.Send(oracle.Watch(&pb.WatchCreateRequest{Key: large.Key, RangeEnd: large.RangeEnd, StartRevision: 1})))
			testkit.Value(stream.Recv())(t)
			if !happensSoon(s.Binary, func() bool { return s.watchers(t) == 0 }) {
				return "open"
			}
			for {
				if r, err := stream.Recv(); err != nil {
					return outcome(r, err)
				}
			}
		}},
		{"a JSON watch that is not read", "closed: false", "closed: true", func(t *testing.T, s *served) string {
			testkit.Eventually(t, "no watcher", func() bool { return s.watchers(t) == 0 })
			body := testkit.Value(protojson.Marshal(oracle.Watch(&pb.WatchCreateRequest{Key: large.Key, RangeEnd: large.RangeEnd, StartRevision: 1})))(t)
			conn := testkit.Value(net.Dial("tcp", s.Address()))(t)
			defer conn.Close()
			testkit.Must(t, conn.(*net.TCPConn).SetReadBuffer(64<<10))
			testkit.Value(fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", len(body), body))(t)
			testkit.Value(conn.Read(make([]byte, 1)))(t)
			return fmt.Sprint("closed: ", happensSoon(s.Binary, func() bool { return s.watchers(t) == 0 }))
		}},
		{"large previous values", "0 keys: OK", "8 keys: ResourceExhausted", func(t *testing.T, s *served) string {
			got := s.try(kv("DeleteRange", large))
			return fmt.Sprint(s.count(t.Context(), t, "large/"), " keys: ", got)
		}},
		{
			"a revision with large events", "8 events, error <nil>", "0 events, error etcdserver: mvcc: required revision has been compacted",
			func(t *testing.T, s *served) string {
				for i := range 8 {
					s.must(t, put(fmt.Sprint("revision/", i), strings.Repeat("x", 1<<20)))
				}
				watch := s.client.Watch(t.Context(), "revision/", clientv3.WithPrefix(), clientv3.WithPrevKV())
				testkit.Value(s.client.Delete(t.Context(), "revision/", clientv3.WithPrefix()))(t)
				return nextWatchResponse(t, watch)
			},
		},
		{"many watchers", "1 events, error <nil>", "0 events, error rpc error", func(t *testing.T, s *served) string {
			for {
				watch := s.client.Watch(t.Context(), "k")
				s.must(t, put("k", "v"))
				got := nextWatchResponse(t, watch)
				if !strings.HasPrefix(got, "1 events") || s.watchers(t) > 16 {
					return got
				}
			}
		}},
	})
}

func TestIdlePingsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, servedWith(oracle.Options{Args: []string{"--grpc-keepalive-min-time=1ns"}}), []documented[*served]{
		{"pings without a request", "too_many_pings", "acknowledged", func(t *testing.T, s *served) string {
			framer := http2Conn(t, s.Address())
			testkit.Must(t, framer.WritePing(false, [8]byte{}))
			for acknowledged := 0; acknowledged < 10; {
				switch frame := testkit.Value(framer.ReadFrame())(t).(type) {
				case *http2.GoAwayFrame:
					return string(frame.DebugData())
				case *http2.PingFrame:
					acknowledged++
					framer.WritePing(false, [8]byte{}) // If this fails, a GOAWAY frame follows.
				}
			}
			return "acknowledged"
		}},
	})
}

func TestQuotaDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, servedWith(oracle.Options{Args: []string{"--quota-backend-bytes=4000000"}}), []documented[*served]{
		{"compaction without defragmentation", "writable: false", "writable: true", func(t *testing.T, s *served) string {
			testkit.Value(s.client.Compact(t.Context(), fill(t, s.client), clientv3.WithCompactPhysical()))(t)
			return fmt.Sprint("writable: ", happensSoon(s.Binary, func() bool { return s.try(put("k", "v")) == "OK" }))
		}},
		{"the alarm of a removed member", "disarmed: false, other: true", "disarmed: true, other: true", func(t *testing.T, s *served) string {
			const outsider = 7
			removed := s.addLearner(t)
			s.must(t, cluster("MemberRemove", &pb.MemberRemoveRequest{ID: removed}),
				setAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE, outsider), setAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE, removed))
			raised := func(id uint64) bool {
				alarms := testkit.Value(s.client.AlarmList(t.Context()))(t).Alarms
				return slices.ContainsFunc(alarms, func(a *pb.AlarmMember) bool { return a.MemberID == id })
			}
			return fmt.Sprint("disarmed: ", happensSoon(s.Binary, func() bool { return !raised(removed) }), ", other: ", raised(outsider))
		}},
	})
}
