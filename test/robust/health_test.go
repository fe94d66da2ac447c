package robust

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"kvd/internal/base/clock"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// freezeFileSystem makes every write to a file system hang until thaw is called or the test ends.
func freezeFileSystem(t *testing.T, dir string) (thaw func()) {
	t.Helper()
	testkit.Need(t, "util-linux", "fsfreeze")
	testkit.Output(t, "fsfreeze", "-f", dir)
	thaw = sync.OnceFunc(func() { testkit.Output(t, "fsfreeze", "-u", dir) })
	t.Cleanup(thaw)
	return thaw
}

// awaitPage waits until a member responds to a GET with a status and a body that contains a text.
func awaitPage(t *testing.T, m *oracle.Member, path string, status int, text string) {
	t.Helper()
	testkit.Retry(t, fmt.Sprintf("%s responds %d with %q", path, status, text), func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second) // a read that hangs takes 7 s
		defer cancel()
		got, body, err := m.Get(ctx, path)
		if err == nil && (got != status || !strings.Contains(body, text)) {
			err = fmt.Errorf("%d %s", got, body)
		}
		return err
	})
}

// awaitKvctl runs kvctl on the host of a member until its output contains a text, and returns that output.
func (c *cluster) awaitKvctl(at int, args, text string) (output string) {
	c.t.Helper()
	m := c.Members[at]
	command := append([]string{oracle.Kvctl(c.t).Path, "--endpoints=" + m.ClientURL}, strings.Fields(args)...)
	if c.Net != nil {
		command = append(c.Net.Hosts[at].Enter(), command...)
	}
	testkit.Retry(c.t, fmt.Sprintf("kvctl %s prints %q", args, text), func(context.Context) error {
		ctx, cancel := context.WithTimeout(c.t.Context(), 20*time.Second) // a hash that hangs takes 30 s
		defer cancel()
		cmd := exec.CommandContext(ctx, command[0], command[1:]...)
		cmd.Env = oracle.Environment()
		began := time.Now()
		out, _ := cmd.CombinedOutput() // doctor exits with 1 if there is a problem
		c.t.Logf("kvctl %.20s took %s", args, time.Since(began).Round(time.Millisecond))
		if output = string(out); !strings.Contains(output, text) {
			return fmt.Errorf("it prints\n%s", out)
		}
		return nil
	})
	return output
}

// notifications records what a member sends to systemd.
type notifications struct {
	path   string
	fed    atomic.Int64 // how often the watchdog was fed
	status atomic.Value // the last status line
}

func listenForNotifications(t *testing.T) *notifications {
	t.Helper()
	n := &notifications{path: fmt.Sprintf("@kvd-test-%s-%d", t.Name(), time.Now().UnixNano())}
	n.status.Store("")
	conn := testkit.Value(net.ListenPacket("unixgram", n.path))(t)
	var reader sync.WaitGroup
	t.Cleanup(func() { conn.Close(); reader.Wait() })
	reader.Go(func() {
		for buffer := make([]byte, 4096); ; {
			size, _, err := conn.ReadFrom(buffer)
			if err != nil {
				return
			}
			if _, line, found := strings.Cut(string(buffer[:size]), "STATUS="); found {
				n.status.Store(line)
			} else if string(buffer[:size]) == "WATCHDOG=1" {
				n.fed.Add(1)
			}
		}
	})
	return n
}

func TestASingleMemberWithAHungDiskReportsItAndStaysAlive(t *testing.T) {
	t.Parallel()
	const watchdog = 3 * time.Second
	dir, _ := loopDisk(t)
	systemd := listenForNotifications(t)
	c := newCluster(t, oracle.ClusterOptions{Size: 1, Member: func(_ int, o *oracle.Options) {
		o.DataDir = filepath.Join(dir, "data")
		o.Env = []string{"NOTIFY_SOCKET=" + systemd.path, fmt.Sprint("WATCHDOG_USEC=", watchdog.Microseconds())}
	}})
	m := c.Members[0]

	thaw := freezeFileSystem(t, dir)
	c.awaitKvctl(0, "status", "NO QUORUM: 0 of 1 voter can write") // its request is the write that hangs
	awaitPage(t, m, "/readyz", http.StatusServiceUnavailable, "[-]disk_hung failed: a write to the WAL has been hanging")
	awaitPage(t, m, "/health", http.StatusServiceUnavailable, "wal-hung")
	awaitPage(t, m, "/health?serializable=true", http.StatusOK, `"health":"true"`)
	awaitPage(t, m, "/livez", http.StatusOK, "ok")
	awaitPage(t, m, "/metrics", http.StatusOK, `kvd_symptom{kind="wal-hung"} 1`)
	if out := c.awaitKvctl(0, "doctor", "\n1 problem, "); !strings.HasPrefix(out, "problem  disks        m1: a write to the WAL") {
		t.Errorf("the disk is not the first finding:\n%s", out)
	}
	testkit.Eventually(t, "the status line shows it", func() bool { return strings.HasPrefix(systemd.status.Load().(string), "CANNOT WRITE: ") })
	fed := systemd.fed.Load()
	testkit.Eventually(t, "the watchdog is still fed", func() bool { return systemd.fed.Load() > fed+1 })

	thaw()
	awaitPage(t, m, "/readyz", http.StatusOK, "ok")
}

func TestSlowLeaderStaysUntilTheOperatorFollowsTheDoctor(t *testing.T) {
	t.Parallel()
	c, filter := slowSyncs(t, oracle.Kvd(t), 3, electionFlag(longElection)...)
	c.lead(0)
	filter.slow(".wal", 500*time.Millisecond)
	c.putKeys(0, "k", 20)
	if leader := c.AgreedLeader(); leader != 0 {
		t.Fatalf("leadership has moved to member %d", leader)
	}
	var writer sync.WaitGroup // The symptom needs recent writes.
	t.Cleanup(writer.Wait)
	kv := pb.NewKVClient(c.Dial(0))
	writer.Go(func() {
		for clock.Sleep(t.Context(), 100*time.Millisecond) == nil {
			kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		}
	})
	_, advice, _ := strings.Cut(c.awaitKvctl(0, "doctor -w json", "run kvctl move-leader"), "run kvctl move-leader")
	c.awaitKvctl(0, "status", "DEGRADED")
	if status := testkit.Value(c.Status(t.Context(), 0))(t); len(status.Errors) > 0 {
		t.Errorf("etcd's tools see the errors %q", status.Errors)
	}
	target, _, _ := strings.Cut(advice, " to ")
	c.awaitKvctl(0, "move-leader"+target, "Leadership transferred")
}

// The leader's sync lasts until the test ends, so a renewal that waited for it would succeed only after a failover.
func TestANewLeaseIsRenewedAtEveryMemberWhileTheLeaderSyncs(t *testing.T) {
	t.Parallel()
	c, filter := slowSyncs(t, oracle.Kvd(t), 3, electionFlag(longElection)...)
	c.lead(0)
	c.putKeys(0, "k", 1)
	conns := []*grpc.ClientConn{c.Dial(0), c.Dial(1), c.Dial(2)}
	filter.slow(".wal", time.Hour)
	granted := testkit.Value(pb.NewLeaseClient(conns[1]).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 600}))(t)
	var renewals sync.WaitGroup
	for i, conn := range conns {
		stream := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context()))(t)
		testkit.Must(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: granted.ID}))
		renewals.Go(func() {
			if r, err := stream.Recv(); r.GetTTL() <= 0 || r.GetHeader().GetRaftTerm() != granted.Header.RaftTerm {
				t.Errorf("member %d: %v, %v; want a renewal without an election", i, r, err)
			}
		})
	}
	renewals.Wait()
}

func TestNothingCountsOnAMemberWithAHungDisk(t *testing.T) {
	t.Parallel()
	dir, _ := loopDisk(t)
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.DataDir = filepath.Join(dir, "data")
		}
	}})
	c.lead(1)
	// A restart of the third member leaves the first as the leader's longest connection.
	c.Kill(2)
	c.Launch(2)
	c.WaitServing(2)
	connected := time.Now()

	thaw := freezeFileSystem(t, dir)
	c.awaitKvctl(0, "status", "DEGRADED: 2 of 3 voters can write; one more failure loses quorum; m1: a write to the WAL has been hanging")
	awaitPage(t, c.Members[0], "/readyz", http.StatusServiceUnavailable, "[-]disk_hung failed")
	awaitPage(t, c.Members[1], "/readyz", http.StatusOK, "ok")
	var findings []struct {
		Check    string
		CausedBy string `json:"caused_by"`
	}
	testkit.Must(t, json.Unmarshal([]byte(c.awaitKvctl(0, "doctor -w json", "2 members have identical data")), &findings))
	if findings[0].Check != "disks" || findings[1].CausedBy != "disks" {
		t.Errorf("the disk and its consequences do not come first: %+v", findings)
	}

	// Before that, the removal would be rejected because the third member has only just connected.
	testkit.Eventually(t, "all members have been connected for a while", func() bool { return time.Since(connected) > 6*time.Second })
	ctx, cancel := context.WithTimeout(t.Context(), callTimeout)
	defer cancel()
	third := testkit.Value(c.Status(ctx, 2))(t).Header.MemberId
	_, err := pb.NewClusterClient(c.Dial(1)).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: third})
	if err == nil || err.Error() != rpctypes.ErrGRPCUnhealthy.Error() {
		t.Fatalf("removing one of the two members that can write: %v", err)
	}

	c.lead(1)
	testkit.Must(t, c.Members[1].Signal(syscall.SIGTERM))
	c.Members[1].WaitExit()
	testkit.Contains(t, lineWith(c.Members[1].Log(), "transferred leadership"), fmt.Sprintf("%x", third))
	thaw()
}

func TestAStartingMemberDoesNotWaitForAPeerWhoseDatabaseHangs(t *testing.T) {
	t.Parallel()
	dir, _ := loopDisk(t)
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.DataDir = filepath.Join(dir, "data")
			o.Args = append(slices.Clone(o.Args), "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
		}
	}})
	c.lead(1)
	thaw := freezeFileSystem(t, dir)
	c.putMany(1, 1)
	c.Kill(2)
	c.awaitKvctl(1, "status", "DEGRADED: writes still succeed, but the cluster is about to lose quorum; m1: a write to the database has been hanging")

	c.Launch(2)
	c.WaitServing(2)
	testkit.Contains(t, lineWith(c.Members[2].Log(), "cannot fetch hash"), "the member's disk is not responding")
	thaw()
}

func TestAFollowerThatReceivesOnlySmallPacketsIsReported(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Net: oracle.NewNetworkOf(t, 3), Args: electionFlag(longElection)})
	leader := c.AgreedLeader()
	victim, third := c.Others(leader)[0], c.Others(leader)[1]
	connected := time.Now()
	c.Net.Nft(victim, oracle.InputChain("mtu")+"add rule inet mtu in iifname eth0 meta length > 1400 drop\n")
	c.awaitKvctl(leader, "put large "+strings.Repeat("x", 3000), "OK")
	name := c.Members[victim].Name
	c.awaitKvctl(leader, "status", "2 of 3 voters can write; one more failure loses quorum")
	testkit.Contains(t, c.awaitKvctl(leader, "doctor", "\n1 problem, "), name+": it does not receive log entries", "MTU")

	testkit.Eventually(t, "all members have been connected for a while", func() bool { return time.Since(connected) > 6*time.Second })
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()
	id := testkit.Value(c.Status(ctx, third))(t).Header.MemberId
	_, err := pb.NewClusterClient(c.Dial(leader)).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
	if err == nil || err.Error() != rpctypes.ErrGRPCUnhealthy.Error() {
		t.Fatalf("removing one of the two members that receive entries: %v", err)
	}
}

func TestStatusAndMayStopAgreeAboutAVoterThatIsFarBehind(t *testing.T) {
	t.Parallel()
	socket := oracle.NewHost(t, "first").Socket()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Net: oracle.NewNetworkOf(t, 3), Args: electionFlag(longElection), Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.Args = append(o.Args, "--local-socket="+socket)
		}
	}})
	c.lead(0)
	c.awaitKvctl(0, "status", "healthy")

	c.Net.Qdisc(c.Net.Downlink(2), "replace", "root", "tbf", "rate", "4mbit", "burst", "64k", "limit", "128k")
	putNoise(t, c.Members[0], 400, 100_000)
	c.awaitKvctl(0, "status", "one more failure can stop writes; m3: it is not caught up")
	testkit.Eventually(t, "may-stop denies the stop", func() bool {
		output, err := oracle.Kvctl(t).Run(t, "--endpoints=unix://"+socket, "member", "may-stop")
		return err != nil && strings.Contains(output, "quorum without this member")
	})
}

func TestMemberMayStopToOpenItsNewPeerPort(t *testing.T) {
	t.Parallel()
	socket := oracle.NewHost(t, "first").Socket()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.Args = append(o.Args, "--local-socket="+socket)
		}
	}})
	c.WaitStreams()
	awaitSettled(t, c.Members[0]) // Otherwise it would consider itself moved, and undo the update.
	c.awaitKvctl(1, "member update m1 --peer-urls=http://"+testkit.FreeAddress(t), "updated")
	c.awaitKvctl(1, "status", "new connections to")
	testkit.Eventually(t, "may-stop permits the stop", func() bool {
		_, err := oracle.Kvctl(t).Run(t, "--endpoints=unix://"+socket, "member", "may-stop")
		return err == nil
	})
}
