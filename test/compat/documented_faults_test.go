package compat

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// requestTimeout is both servers' request timeout with the default election timeout.
const requestTimeout = 7 * time.Second

func TestAMemberWithoutQuorumDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, bin oracle.Binary) *served {
		s := servedWith(oracle.Options{})(t, bin)
		s.must(t, cluster("MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://" + testkit.FreeAddress(t)}}))
		testkit.Eventually(t, "the leader steps down", func() bool { return s.Metric(t, "etcd_server_has_leader") == 0 })
		return s
	}
	const noLeader = "Unavailable etcdserver: no leader"
	checkDocumented(t, start, []documented[*served]{
		{"a membership change", "at the deadline", "earlier: DeadlineExceeded", func(t *testing.T, s *served) string {
			ctx, cancel := context.WithTimeout(t.Context(), requestTimeout+patience(s.Binary))
			defer cancel()
			_, err := pb.NewClusterClient(s.conn).MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: s.self.member, PeerURLs: []string{s.PeerURL}})
			if deadline, _ := ctx.Deadline(); time.Until(deadline) < 100*time.Millisecond {
				return "at the deadline"
			}
			return "earlier: " + outcome(0, err)
		}},
		{"a transaction that only compares", "served: true", "served: false", func(t *testing.T, s *served) string {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if isEtcd(s.Binary) {
				ctx = testContext(t)
			}
			_, err := pb.NewKVClient(s.conn).Txn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("k")}}})
			return fmt.Sprint("served: ", err == nil)
		}},
		// The servers differ only during the first election timeouts without a leader.
		{"a request that requires a leader and has a short deadline", noLeader, noLeader, func(t *testing.T, s *served) (got string) {
			testkit.Eventually(t, "a response before the deadline", func() bool {
				ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(t.Context()), 500*time.Millisecond)
				defer cancel()
				got = outcome(pb.NewKVClient(s.conn).Range(ctx, everything()))
				return !strings.HasPrefix(got, "DeadlineExceeded")
			})
			return got
		}},
	})
}

func TestAClusterWithAFailedMemberDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, bin oracle.Binary) *oracle.Cluster {
		return oracle.StartCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{})
	}
	followerOf := func(c *oracle.Cluster, leader *oracle.Member) *oracle.Member {
		return c.Members[(slices.Index(c.Members, leader)+1)%3]
	}
	checkDocumented(t, start, []documented[*oracle.Cluster]{
		{"a proposal that a leader change loses", "late: Unavailable", "early: Unavailable", func(t *testing.T, c *oracle.Cluster) (got string) {
			// On a busy machine, the follower may elect a leader first, or the election may be slow.
			for range 5 {
				leader := c.Leader()
				keys := pb.NewKVClient(followerOf(c, leader).Dial())
				testkit.Must(t, leader.Pause())
				began := time.Now()
				_, err := keys.Put(testContext(t), &pb.PutRequest{Key: []byte("k")})
				early := time.Since(began) < requestTimeout
				testkit.Must(t, leader.Resume())
				got = map[bool]string{true: "early: ", false: "late: "}[early] + outcome(0, err)
				if err != nil && early != isEtcd(leader.Binary) {
					break
				}
			}
			return got
		}},
		{"the health of a learner", "FailedPrecondition", "OK", func(t *testing.T, c *oracle.Cluster) string {
			learner := c.AddMember(c.Members[0].Binary, oracle.Options{Learner: true})
			s := newSide(t, learner)
			got := outcome(healthpb.NewHealthClient(s.conn).Check(t.Context(), &healthpb.HealthCheckRequest{}))
			testkit.Retry(t, "the learner's removal", func(ctx context.Context) error {
				_, err := pb.NewClusterClient(c.Leader().Dial()).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: s.self.member})
				if strings.HasPrefix(outcome(0, err), "NotFound") {
					return nil // An earlier attempt succeeded.
				}
				return err
			})
			learner.Kill()
			return got
		}},
		{"a member starts without its data", "joins", "status 78", func(t *testing.T, c *oracle.Cluster) string {
			down := followerOf(c, c.Leader())
			down.Kill()
			o := down.Options
			o.DataDir, o.Existing = t.TempDir(), true
			empty := oracle.Launch(t, down.Binary, o)
			defer empty.Kill()
			joins := func() bool { return strings.Contains(empty.Log(), "starting local member") }
			testkit.Eventually(t, "it joins or exits", func() bool { return joins() || !empty.Running() })
			if joins() {
				return "joins"
			}
			return fmt.Sprint("status ", empty.WaitExit().ExitCode())
		}},
		{"adding a learner while that voter is down", "added: false", "added: true", func(t *testing.T, c *oracle.Cluster) string {
			leader := c.Leader()
			down := c.Members[slices.IndexFunc(c.Members, func(m *oracle.Member) bool { return !m.Running() })]
			listed := membersOf(t, leader).Members
			downID := listed[slices.IndexFunc(listed, func(m *pb.Member) bool { return m.Name == down.Name })].ID
			active := fmt.Sprintf(`etcd_network_active_peers{Local="%x",Remote="%x"}`, newSide(t, leader).self.member, downID)
			testkit.Eventually(t, "the voter is disconnected", func() bool { return leader.Metric(t, active) == 0 })
			add := &pb.MemberAddRequest{PeerURLs: []string{"http://" + testkit.FreeAddress(t)}, IsLearner: true}
			members := pb.NewClusterClient(leader.Dial())
			return fmt.Sprint("added: ", happensSoon(leader.Binary, func() bool {
				got := outcome(members.MemberAdd(t.Context(), add))
				return got == "OK" || strings.Contains(got, "already exists")
			}))
		}},
	})
}

// itself lets each case start its own server.
func itself(_ *testing.T, bin oracle.Binary) oracle.Binary { return bin }

// survives sends requests, describes what has become of the server, and kills it.
func (s *served) survives(ops ...op) string {
	defer s.Kill()
	for _, o := range ops {
		s.send(o)
	}
	if s.try(put("alive", "v")) == "OK" {
		return "serves"
	}
	return fmt.Sprint("exits in order: ", s.WaitExit().InOrder())
}

func TestRequestsThatCrashEtcdDoNotCrashKvd(t *testing.T) {
	t.Parallel()
	after := func(ops ...op) func(*testing.T, oracle.Binary) string {
		return func(t *testing.T, bin oracle.Binary) string {
			return servedWith(oracle.Options{})(t, bin).survives(ops...)
		}
	}
	const crashes = "exits in order: false"
	deleteAll, keep := deleteOp([]byte("a"), []byte{0}, false), oracle.Op(&pb.PutRequest{Key: []byte("k"), IgnoreValue: true})
	checkDocumented(t, itself, []documented[oracle.Binary]{
		{"a put keeps a deleted value", crashes, "serves", after(put("k", "v"), txn([]*pb.RequestOp{deleteAll, keep}, nil))},
		{"a compaction at a deletion and put", crashes, "serves", after(
			put("k", "v"), txn([]*pb.RequestOp{deleteAll, putOf("k")}, nil),
			kv("Compact", &pb.CompactionRequest{Revision: 3, Physical: true}), kv("Range", everything()),
		)},
		{"an unknown alarm action", crashes, "serves", after(maintenance("Alarm", &pb.AlarmRequest{Action: 9}))},
		{"a long name", crashes, "serves", after(roleAdd(strings.Repeat("r", 40_000)))},
		{"the last voter is removed", crashes, "serves", func(t *testing.T, bin oracle.Binary) string {
			s := servedWith(oracle.Options{Args: []string{"--strict-reconfig-check=false"}})(t, bin)
			return s.survives(cluster("MemberRemove", &pb.MemberRemoveRequest{ID: s.self.member}))
		}},
	})
}

func TestStartupDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	startWith := func(flags ...string) func(*testing.T, oracle.Binary) string {
		return func(t *testing.T, bin oracle.Binary) string {
			m := oracle.Launch(t, bin, oracle.Options{Args: flags})
			defer m.Kill()
			if m.Ready(oracle.ReadyWithin) == nil {
				return "starts"
			}
			return fmt.Sprint("status ", m.WaitExit().ExitCode())
		}
	}
	checkDocumented(t, itself, []documented[oracle.Binary]{
		{"an unknown flag", "status 2", "status 78", startWith("--no-such-flag")},
		{"an invalid value", "status 1", "status 78", startWith("--election-timeout=1")},
		{"a renamed flag", "status 2", "starts", startWith("--experimental-compaction-batch-limit=100")},
		{"a negative retention", "starts", "status 78", startWith("--auto-compaction-mode=revision", "--auto-compaction-retention=-1s")},
	})
}

func TestTLSDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	type secure struct {
		*oracle.Member
		ca      *testkit.CA
		address string
	}
	start := func(t *testing.T, bin oracle.Binary) secure {
		ca := testkit.NewCA(t)
		ca.Issue("server")
		ca.Revoke("revoked.crl")
		m, address := startSecure(t, bin, "--cert-file="+ca.File("server.crt"), "--key-file="+ca.File("server.key"),
			"--trusted-ca-file="+ca.File("ca.crt"), "--client-cert-auth", "--client-crl-file="+ca.File("revoked.crl"))
		return secure{m, ca, address}
	}
	checkDocumented(t, start, []documented[secure]{
		{"a connection whose certificate is revoked", "closed: false", "closed: true", func(t *testing.T, s secure) string {
			certificate := s.ca.Issue("revoked")
			conn := testkit.Value(grpc.NewClient(s.address, grpc.WithTransportCredentials(credentials.NewTLS(s.ca.ClientConfig(certificate)))))(t)
			defer conn.Close()
			read := func() string { return outcome(pb.NewKVClient(conn).Range(testContext(t), everything())) }
			if got := read(); got != "OK" {
				return got
			}
			s.ca.Revoke("revoked.crl", certificate)
			return fmt.Sprint("closed: ", happensSoon(s.Binary, func() bool { return read() != "OK" }))
		}},
		{"a new connection while the key is invalid", "refused", "200", func(t *testing.T, s secure) string {
			config := s.ca.ClientConfig(s.ca.Issue("visitor"))
			testkit.Must(t, os.WriteFile(s.ca.File("server.key"), []byte("incomplete"), 0o600))
			return getOverTLS(t, "tcp", s.address, config)
		}},
	})
}

func TestProxyDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	type proxied struct {
		*served // the proxy
		direct  *clientv3.Client
	}
	start := func(t *testing.T, bin oracle.Binary) proxied {
		m := oracle.Start(t, bin, oracle.Options{})
		address := testkit.FreeAddress(t)
		o := oracle.Options{Name: "proxy", ClientURL: "http://" + address, Proxy: "on", Args: []string{"--proxy-endpoints=" + m.ClientURL}}
		if isEtcd(bin) {
			o.Proxy = oracle.ByFile
			o.Args = []string{
				"grpc-proxy", "start", "--endpoints=" + m.Address(), "--listen-addr=" + address,
				"--advertise-client-url=" + address, "--data-dir=" + t.TempDir(),
			}
		}
		proxy := oracle.Launch(t, bin, o)
		testkit.Retry(t, "the proxy serves", func(ctx context.Context) error {
			_, err := pb.NewKVClient(proxy.Dial()).Range(ctx, everything())
			return err
		})
		return proxied{&served{proxy, newSide(t, proxy), proxy.Client()}, m.Client()}
	}
	checkDocumented(t, start, []documented[proxied]{
		{"RangeStream", "Unimplemented", "OK", func(_ *testing.T, p proxied) string {
			return p.try(op{method: methodRangeStream, req: everything()})
		}},
		{"MemberList", "lists the proxy: true", "lists the proxy: false", func(t *testing.T, p proxied) string {
			members := testkit.Value(p.client.MemberList(t.Context()))(t).Members
			return fmt.Sprint("lists the proxy: ", strings.Contains(members[0].ClientURLs[0], p.Address()))
		}},
		{"the JSON gateway", fmt.Sprint(http.StatusNotFound), "200", func(t *testing.T, p proxied) string {
			return p.post(t, "/v3/kv/range", strings.NewReader(`{"key":"aw=="}`), nil)
		}},
		{"a serializable read after a direct write", "old", "new", func(t *testing.T, p proxied) (got string) {
			for _, value := range []string{"old", "new"} {
				mustPut(t, p.direct, "k", value)
				got = string(testkit.Value(p.client.Get(t.Context(), "k", clientv3.WithSerializable()))(t).Kvs[0].Value)
			}
			return got
		}},
	})
}

func TestJWTsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	secret := filepath.Join(t.TempDir(), "secret")
	testkit.Must(t, os.WriteFile(secret, []byte("a secret of thirty-two bytes and more\n"), 0o600))
	flags := []string{"--bcrypt-cost=4", "--auth-token=jwt,sign-method=HS256,priv-key=" + secret}
	checkDocumented(t, servedWith(oracle.Options{Args: flags}), []documented[*served]{
		{"another user is added", "InvalidArgument etcdserver: revision of auth store is old", "OK", func(t *testing.T, s *served) string {
			login := s.must(t, userAdd("root", "pw"), grantRole("root", "root"), authOp("AuthEnable", &pb.AuthEnableRequest{}), authenticate("root", "pw"))
			add, write := userAdd("ann", "pw"), put("k", "v")
			add.md = metadata.Pairs("token", login.(*pb.AuthenticateResponse).Token)
			write.md = add.md
			s.must(t, add)
			return s.try(write)
		}},
	})
}
