package robust

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A documented is one difference that docs/reference/compatibility.md or test/compat/DIFFERENCES.md lists.
// The cases that need neither root nor much time are in test/compat.
type documented struct {
	name      string
	etcd, kvd string // the observations
	observe   func(t *testing.T, bin oracle.Binary) string
}

func checkDocumented(t *testing.T, cases []documented) {
	t.Helper()
	for _, c := range cases {
		for bin, want := range map[oracle.Binary]string{oracle.Etcd(t): c.etcd, oracle.Kvd(t): c.kvd} {
			t.Run(c.name+"/"+bin.Name, func(t *testing.T) {
				t.Parallel()
				if got := c.observe(t, bin); got != want {
					t.Errorf("got %q, want %q", got, want)
				}
			})
		}
	}
}

// onlyAt reports whether something happens that only the named server does. It gives that server
// ample time, and the other server the given time.
func onlyAt(name string, bin oracle.Binary, limit time.Duration, holds func(context.Context) bool) bool {
	if bin.Name == name {
		limit = testkit.Timeout
	}
	return testkit.RetryFor(limit, func(ctx context.Context) error {
		if !holds(ctx) {
			return io.ErrNoProgress
		}
		return nil
	}) == nil
}

// startupOutcome describes whether a starting member becomes ready.
func startupOutcome(m *oracle.Member) string {
	if m.Ready(oracle.ReadyTimeout) == nil {
		return "starts"
	}
	return fmt.Sprint("status ", m.WaitExit().ExitCode())
}

// bootstraps reports whether an empty member starts a cluster. It tries again if kvd does, because on a busy
// machine the running members may respond too late.
func bootstraps(t *testing.T, bin oracle.Binary, o oracle.Options) bool {
	return !onlyAt("kvd", bin, time.Second, func(context.Context) bool {
		o.DataDir = t.TempDir()
		m := oracle.Launch(t, bin, o)
		defer m.Kill()
		started := func() bool { return strings.Contains(m.Log(), "starting local member") }
		testkit.Eventually(t, "it starts or exits", func() bool { return !m.Running() || started() })
		return !started()
	})
}

func (c *cluster) memberID(i int) (id uint64) {
	testkit.Retry(c.t, "the member's ID", func(ctx context.Context) error {
		s, err := c.Status(ctx, i)
		id = s.GetHeader().GetMemberId()
		return err
	})
	return id
}

// slowSyncs starts a cluster in which the syncs of the first member can be delayed.
func slowSyncs(t *testing.T, bin oracle.Binary, size int, args ...string) (*cluster, *syncFilter) {
	filter := newSyncFilter(t)
	return newClusterOf(t, bin, oracle.ClusterOptions{Size: size, Args: args, Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.Spawn = filter.spawn
		}
	}}), filter
}

func TestDiskFaultsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	write := &pb.PutRequest{Key: []byte("k")}
	checkDocumented(t, []documented{
		{"health with a hung WAL", "SERVING 200 200", "NOT_SERVING 503 200", func(t *testing.T, bin oracle.Binary) (got string) {
			c, filter := slowSyncs(t, bin, 1)
			conn := c.Dial(0)
			filter.slow(".wal", time.Hour)
			go pb.NewKVClient(conn).Put(t.Context(), write)
			onlyAt("kvd", bin, 4*election, func(context.Context) bool {
				health := testkit.Value(healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{}))(t)
				ready, _, _ := c.Members[0].Get(t.Context(), "/readyz?exclude=linearizable_read")
				healthy, _, _ := c.Members[0].Get(t.Context(), "/health?serializable=true")
				got = fmt.Sprint(health.Status, " ", ready, " ", healthy)
				return health.Status != healthpb.HealthCheckResponse_SERVING && ready != http.StatusOK
			})
			return got
		}},
		{"a write during defragmentation", "completes: false", "completes: true", func(t *testing.T, bin oracle.Binary) string {
			c, filter := slowSyncs(t, bin, 1)
			conn := c.Dial(0)
			filter.slow("db.tmp", time.Hour)
			go pb.NewMaintenanceClient(conn).Defragment(t.Context(), &pb.DefragmentRequest{})
			testkit.Eventually(t, "the copy hangs", func() bool {
				filter.mu.Lock()
				defer filter.mu.Unlock()
				return filter.delayed > 0
			})
			return fmt.Sprint("completes: ", onlyAt("kvd", bin, time.Second, func(ctx context.Context) bool {
				_, err := pb.NewKVClient(conn).Put(ctx, write)
				return err == nil
			}))
		}},
		{"the WAL directory is a mount point", "status 2", "starts", func(t *testing.T, bin oracle.Binary) string {
			disk, _ := smallDisk(t, "200m")
			testkit.Must(t, os.Mkdir(filepath.Join(disk, "lost+found"), 0o700))
			return startupOutcome(oracle.Launch(t, bin, oracle.Options{Args: []string{"--wal-dir=" + disk}}))
		}},
		{"defragmentation without disk space", "fills the disk", "ResourceExhausted", func(t *testing.T, bin oracle.Binary) string {
			disk, _ := smallDisk(t, "48m")
			m := oracle.Start(t, bin, oracle.Options{DataDir: filepath.Join(disk, "data"), Args: []string{"--wal-dir=" + filepath.Join(t.TempDir(), "wal")}})
			conn := m.Dial()
			for i := range 56 {
				testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: fillKey(i), Value: fillValue(i)}))(t)
			}
			_, err := pb.NewMaintenanceClient(conn).Defragment(t.Context(), &pb.DefragmentRequest{})
			if status.Code(err) == codes.Unknown && strings.Contains(err.Error(), "no space left") {
				return "fills the disk"
			}
			return status.Code(err).String()
		}},
	})
}

// corruptValue restarts a member with a value that differs from the other members' value.
func (c *cluster) corruptValue(i int, args ...string) {
	t, m := c.t, c.Members[i]
	c.putKeys(i, "intact", 1)
	c.CheckHashes()
	m.Stop()
	db := testkit.Value(bolt.Open(filepath.Join(m.DataDir, "member/snap/db"), 0o600, nil))(t)
	testkit.Must(t, db.Update(func(tx *bolt.Tx) error {
		keys := tx.Bucket([]byte("key"))
		revision, record := keys.Cursor().Last()
		return keys.Put(bytes.Clone(revision), bytes.Replace(record, []byte("intact"), []byte("broken"), 1))
	}))
	testkit.Must(t, db.Close())
	m.Args = slices.Concat(m.Args, args, []string{"--feature-gates=InitialCorruptCheck=false"})
	c.Launch(i)
	c.WaitServing(i)
}

func TestCorruptionDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, []documented{
		{"a member starts beside a corrupt one", "starts: false", "starts: true", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3})
			c.corruptValue(0)
			c.Members[1].Args = append(c.Members[1].Args, "--feature-gates=InitialCorruptCheck=true")
			// On a busy machine, a member may respond too late to be compared.
			return fmt.Sprint("starts: ", onlyAt("kvd", bin, time.Second, func(context.Context) bool {
				c.Kill(1)
				c.Launch(1)
				return startupOutcome(c.Members[1]) == "starts" && strings.Contains(c.Members[1].Log(), "found different hash values")
			}))
		}},
		{"the leader is corrupt", "names the leader: false", "names the leader: true", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3})
			c.corruptValue(0, "--corrupt-check-time=1s")
			var alarms []*pb.AlarmMember
			conn := c.Dial(1)
			testkit.Eventually(t, "an alarm", func() bool {
				c.lead(0)
				r, _ := pb.NewMaintenanceClient(conn).Alarm(t.Context(), &pb.AlarmRequest{})
				alarms = r.GetAlarms()
				return len(alarms) > 0
			})
			return fmt.Sprint("names the leader: ", alarms[0].MemberID == c.memberID(0))
		}},
		{"a follower has lost acknowledged entries", "status 2", "status 65", func(t *testing.T, bin oracle.Binary) string {
			// An election would make the leader forget the acknowledgments.
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3, Args: electionFlag(longElection)})
			c.lead(0)
			disk := c.saveDisk(2)
			c.putKeys(2, "lost", 10)
			c.Kill(2)
			replaceTree(t, c.Members[2].DataDir, disk)
			c.Launch(2)
			return fmt.Sprint("status ", c.Members[2].WaitExit().ExitCode())
		}},
		{"the other members were rolled back", "explains: false", "explains: true", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3})
			disks := []string{c.saveDisk(0), c.saveDisk(1)}
			c.putKeys(2, "forgotten", 10)
			c.CheckHashes()
			c.Kill(0, 1, 2)
			for i, disk := range disks {
				replaceTree(t, c.Members[i].DataDir, disk)
				c.Launch(i)
			}
			c.putKeys(0, "new", 30)
			c.Launch(2)
			m := c.Members[2] // etcd keeps running or panics, depending on the logs.
			exits := onlyAt("kvd", bin, 3*election, func(context.Context) bool { return !m.Running() })
			return fmt.Sprint("explains: ", exits && m.WaitExit().ExitCode() == 65)
		}},
	})
}

func TestClustersDifferAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, []documented{
		{"a leader's followers are silent", "renews: true", "renews: false", func(t *testing.T, bin oracle.Binary) string {
			// etcd's leader steps down after one to two election timeouts, so it may need several attempts.
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3})
			return fmt.Sprint("renews: ", onlyAt("etcd", bin, 5*election, func(ctx context.Context) bool {
				leader := c.AgreedLeader()
				leases := pb.NewLeaseClient(c.Dial(leader))
				lease, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})
				if err != nil {
					return false
				}
				for _, i := range c.Others(leader) {
					c.Pause(i)
					defer c.Resume(i)
				}
				time.Sleep(election + heartbeat)
				ctx, cancel := context.WithTimeout(ctx, election/2)
				defer cancel()
				stream, err := leases.LeaseKeepAlive(ctx)
				if err != nil || stream.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}) != nil {
					return false
				}
				renewal, _ := stream.Recv()
				return renewal.GetTTL() == lease.TTL
			}))
		}},
		{"a keep-alive is forwarded to a paused leader", "Unavailable", "OK", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3})
			var got codes.Code
			for range 5 { // On a busy machine, the election may come first, or be slow.
				leader := c.AgreedLeader()
				leases := pb.NewLeaseClient(c.Dial(c.Others(leader)[0]))
				stream := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
				c.Pause(leader)
				testkit.Must(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
				_, err := stream.Recv()
				c.Resume(leader)
				got = status.Code(err)
				if (err == nil) == (bin.Name == "kvd") {
					break
				}
			}
			return got.String()
		}},
		{"force-new-cluster while the others have quorum", "starts", "status 78", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3, Args: electionFlag(longElection)})
			c.lead(0)
			c.Kill(2)
			c.Members[2].Args = append(c.Members[2].Args, "--force-new-cluster")
			c.Launch(2)
			return startupOutcome(c.Members[2])
		}},
		{"a removed member starts empty", "bootstraps: true", "bootstraps: false", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 3, Args: []string{"--strict-reconfig-check=false"}})
			id := c.memberID(2)
			c.Kill(2)
			testkit.Retry(t, "the removal", func(ctx context.Context) error {
				_, err := pb.NewClusterClient(c.Dial(0)).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
				if status.Code(err) == codes.NotFound {
					return nil // An earlier attempt succeeded.
				}
				return err
			})
			c.WaitServing(1)
			return fmt.Sprint("bootstraps: ", bootstraps(t, bin, c.Members[2].Options))
		}},
		{"an added member starts as a new cluster", "bootstraps: true", "bootstraps: false", func(t *testing.T, bin oracle.Binary) string {
			first := oracle.Start(t, bin, oracle.Options{})
			o := oracle.Options{Name: "m2", PeerURL: freeURL(t)}
			o.Cluster = first.Cluster + ",m2=" + o.PeerURL
			testkit.Value(first.Client().MemberAddAsLearner(t.Context(), []string{o.PeerURL}))(t)
			return fmt.Sprint("bootstraps: ", bootstraps(t, bin, o))
		}},
		{"a clone starts", "takes part: true", "takes part: false", func(t *testing.T, bin oracle.Binary) string {
			c := newClusterOf(t, bin, oracle.ClusterOptions{Size: 2})
			c.lead(0)
			o := c.Members[1].Options
			c.Kill(1)
			o.DataDir, o.ClientURL, o.PeerURL = filepath.Join(t.TempDir(), "data"), freeURL(t), freeURL(t)
			replaceTree(t, o.DataDir, c.Members[1].DataDir)
			c.Launch(1)
			c.WaitServing(1)
			clone := oracle.Launch(t, bin, o)
			follows := func() bool { // The leader's first heartbeat may make an etcd clone panic.
				return strings.Contains(clone.Log(), "elected leader") || strings.Contains(clone.Log(), "panic: tocommit")
			}
			testkit.Eventually(t, "it follows or is rejected", func() bool { return follows() || strings.Contains(clone.Log(), "and delete its data") })
			return fmt.Sprint("takes part: ", follows())
		}},
		{"authentication with a plaintext port", "OK", "FailedPrecondition", func(t *testing.T, bin oracle.Binary) string {
			socket := filepath.Join(t.TempDir(), "s")
			m := oracle.Start(t, bin, oracle.Options{
				ClientURL: "http://127.0.0.1:2379", PeerURL: "http://127.0.0.1:2380", Wrapper: oracle.NewNetworkOf(t, 1).Hosts[0].Enter(),
				Args: []string{"--listen-client-urls=http://0.0.0.0:2379,unix://" + socket, "--bcrypt-cost=4"},
				Connect: func(ctx context.Context, _ string) (net.Conn, error) {
					return new(net.Dialer).DialContext(ctx, "unix", socket)
				},
			})
			users := pb.NewAuthClient(m.Dial())
			testkit.Value(users.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "x"}))(t)
			testkit.Value(users.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))(t)
			_, err := users.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
			return status.Code(err).String()
		}},
	})
}

// endpointsUsed starts a gateway that finds two endpoints through SRV records with the given
// "priority,weight", and describes how many of them receive connections.
func endpointsUsed(t *testing.T, bin oracle.Binary, first, second string) string {
	testkit.RequireRoot(t)
	records := []string{"--host-record=n.ex.test,127.0.0.1"}
	for i, rank := range []string{first, second} {
		l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
		t.Cleanup(func() { l.Close() })
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				fmt.Fprint(conn, i)
				conn.Close()
			}
		}()
		records = append(records, fmt.Sprintf("--srv-host=_etcd-client._tcp.ex.test,n.ex.test,%d,%s", l.Addr().(*net.TCPAddr).Port, rank))
	}
	address := testkit.FreeAddress(t)
	gateway := oracle.Launch(t, bin, oracle.Options{
		Proxy: oracle.ByFile, Wrapper: oracle.ServeDNS(t, records...),
		Args: []string{"gateway", "start", "--listen-addr=" + address, "--discovery-srv=ex.test", "--insecure-discovery"},
	})
	gateway.WaitLog("ready to proxy client requests")
	if bin.Name == "kvd" { // It checks the endpoints first, and prefers whichever has responded so far.
		testkit.Eventually(t, "both endpoints are active", func() bool { return strings.Count(gateway.Log(), " activated ") == 2 })
	}
	used := map[string]bool{}
	for range 64 {
		conn := testkit.Value(net.Dial("tcp", address))(t)
		used[string(testkit.Value(io.ReadAll(conn))(t))] = true
		conn.Close()
	}
	return fmt.Sprint(len(used), " endpoints")
}

func TestSRVRecordsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, []documented{
		{"a target without an address", "omits it", "waits", func(t *testing.T, bin oracle.Binary) string {
			testkit.RequireRoot(t)
			port := testkit.FreePort(t)
			const service = "--srv-host=_etcd-server._tcp.ex.test,"
			m := oracle.Launch(t, bin, oracle.Options{
				PeerURL: "http://127.0.0.1:" + port, Args: []string{"--initial-cluster=", "--discovery-srv=ex.test", "--initial-advertise-peer-urls=http://n.ex.test:" + port},
				Wrapper: oracle.ServeDNS(t, "--host-record=n.ex.test,127.0.0.1", service+"n.ex.test,"+port, service+"missing.ex.test,"+port),
			})
			if onlyAt("etcd", bin, 3*election, func(context.Context) bool { return m.Ready(election) == nil }) {
				return "omits it"
			}
			m.WaitLog("missing.ex.test")
			return "waits"
		}},
		{"equal weights", "1 endpoints", "2 endpoints", func(t *testing.T, bin oracle.Binary) string { return endpointsUsed(t, bin, "0,1", "0,1") }},
		{"priorities without weights", "2 endpoints", "1 endpoints", func(t *testing.T, bin oracle.Binary) string { return endpointsUsed(t, bin, "0,0", "1,0") }},
	})
}
