package robust

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// In the clusters of this file, the first member always runs etcd and the last one runs kvd.
const (
	etcdMember = 0
	kvdMember  = 2
)

const longLeaseID = 41

// A cluster of an older etcd, with mTLS and authentication, is partly migrated to kvd. Each program
// then leads while a member of each program is killed and partitioned, and sends a snapshot to the
// other program.
func TestMixedClusterWithOlderEtcdSurvivesKillsAndPartitions(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	for _, old := range oracle.OlderEtcds() {
		for kvds := 1; kvds <= 2; kvds++ {
			t.Run(fmt.Sprintf("%s/kvd=%d", old.Name, kvds), func(t *testing.T) {
				t.Parallel()
				runMixedFaults(t, old, kvds)
			})
		}
	}
}

func runMixedFaults(t *testing.T, old oracle.OlderEtcd, kvds int) {
	restored := old.Line == "3.5" && kvds == 2
	c := newUsedCluster(t, old, restored)
	l := c.loadOf(6, 60*time.Millisecond)
	for i := len(c.Members) - kvds; i < len(c.Members); i++ {
		c.Kill(i)
		c.Members[i].Binary = oracle.Kvd(t)
		c.Members[i].Args = append(c.Members[i].Args, "--snapshot-catchup-entries=5")
		c.Launch(i)
		l.waitWrites(0, 1, 2)
	}
	var etcdID uint64
	testkit.Retry(t, "the etcd member reports its ID", func(ctx context.Context) error {
		status, err := c.Status(ctx, etcdMember)
		etcdID = status.GetHeader().GetMemberId()
		return err
	})
	for range rounds(t) {
		for _, pair := range [][2]int{{etcdMember, kvdMember}, {kvdMember, etcdMember}} {
			leader, follower := pair[0], pair[1]
			for _, victim := range pair {
				c.MoveLeader(leader)
				c.Kill(victim)
				l.waitWrites(c.Others(victim)...)
				c.Launch(victim)
				l.waitWrites(0, 1, 2)

				c.MoveLeader(leader)
				if victim == etcdMember {
					l.isolatedEtcd.Store(etcdID)
				}
				c.Net.Split([]int{victim}, c.Others(victim))
				l.waitWrites(c.Others(victim)...)
				c.Net.Heal()
				l.waitWrites(0, 1, 2)
				l.isolatedEtcd.Store(0)
			}
			c.catchUpBySnapshot(l, leader, follower)
			c.MoveLeader(leader)
			c.checkPast()
		}
	}
	l.finish()
	for _, m := range c.Members {
		wantClusterVersion(t, m, old.Line)
	}
}

// An idle etcd that is killed loses its last commit index, so its snapshot messages name an earlier
// entry than its database. It cannot commit again until the kvd member accepts such a snapshot.
func TestRestartedOlderEtcdRegainsItsQuorumWithASnapshot(t *testing.T) {
	t.Parallel()
	for _, old := range oracle.OlderEtcds() {
		t.Run(old.Name, func(t *testing.T) {
			testkit.LongIf(t, old.Name == "3.6-latest")
			c := newUsedCluster(t, old, false)
			c.Kill(kvdMember)
			put := func(i int) {
				conn := c.Dial(i)
				defer conn.Close()
				testkit.Retry(t, "a key is put", func(ctx context.Context) error {
					return errOf(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")}))
				})
			}
			sender := c.Members[etcdMember]
			goal := strings.Count(sender.Log(), "saved snapshot") + 3
			testkit.Eventually(t, "etcd saves snapshots", func() bool {
				put(etcdMember)
				return strings.Count(sender.Log(), "saved snapshot") >= goal
			})
			put(etcdMember) // Saving a snapshot has synced the commit index.
			conn := c.Dial(etcdMember)
			defer conn.Close()
			testkit.Retry(t, "etcd commits its database in order to hash it", func(ctx context.Context) error {
				return errOf(pb.NewMaintenanceClient(conn).Hash(ctx, &pb.HashRequest{}))
			})
			c.Kill(c.Others(kvdMember)...)

			c.Members[kvdMember].Binary = oracle.Kvd(t)
			c.Launch(etcdMember)
			c.Launch(kvdMember)
			c.Members[kvdMember].WaitLog("applied snapshot")
			t.Logf("the database was ahead: %t", strings.Contains(c.Members[kvdMember].Log(), "ahead of its snapshot message"))
			put(kvdMember)
			c.Kill(kvdMember)
			c.Launch(kvdMember)
			put(kvdMember)
		})
	}
}

// newUsedCluster starts three members of an older etcd in network namespaces. Two of them were
// learners, one has changed its peer URL, the user app has changed its password, and a key has a
// long lease. A load authenticates as app by certificate. If restored is true, the cluster began
// with a snapshot restore.
func newUsedCluster(t *testing.T, old oracle.OlderEtcd, restored bool) *cluster {
	t.Helper()
	ca, net := testkit.NewCA(t), oracle.NewNetworkOf(t, 3)
	c := newClusterOf(t, old.Binary(t), oracle.ClusterOptions{
		Size: 1, Net: net,
		Args:  []string{"--bcrypt-cost=4", "--snapshot-count=20", "--strict-reconfig-check=false"},
		Admin: []grpc.DialOption{grpc.WithTransportCredentials(credentials.NewTLS(ca.ClientConfig(ca.Issue("root"))))},
		Member: func(i int, o *oracle.Options) {
			cert := ca.Issue(o.Name, testkit.Hosts(net.Hosts[i].Address, "127.0.0.1"))
			for _, port := range []string{"--", "--peer-"} {
				o.Args = append(o.Args, port+"cert-file="+cert.CertFile, port+"key-file="+cert.KeyFile, port+"trusted-ca-file="+ca.CertFile, port+"client-cert-auth")
			}
			o.TLS = ca.ClientConfig(ca.Issue("app"))
			o.ClientURL = strings.Replace(o.ClientURL, "http", "https", 1)
			o.PeerURL = strings.Replace(o.PeerURL, "http", "https", 1)
		},
	})
	wantClusterVersion(t, c.Members[0], old.Line)
	if restored {
		c.restoreSoleMember()
	}
	conn := c.Dial(0)
	members, users := pb.NewClusterClient(conn), pb.NewAuthClient(conn)
	c.grow(members, true)
	id := c.grow(members, true)

	moved := c.Members[kvdMember]
	moved.PeerURL = strings.Replace(moved.PeerURL, ":2380", ":2381", 1)
	testkit.Retry(t, "a peer URL is changed", func(ctx context.Context) error {
		return errOf(members.MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{moved.PeerURL}}))
	})
	c.WaitServing(kvdMember)
	c.Kill(kvdMember)
	c.Launch(kvdMember)

	testkit.Retry(t, "users and a long lease are created", func(ctx context.Context) error {
		var errs []error
		must := func(_ any, err error) {
			for _, exists := range []error{rpctypes.ErrUserAlreadyExist, rpctypes.ErrRoleAlreadyExist, rpctypes.ErrLeaseExist} {
				err = ignoring(exists, err)
			}
			errs = append(errs, err)
		}
		for _, name := range []string{"root", "app"} {
			must(users.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: "first password"}))
			must(users.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))
			must(users.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
		}
		allKeys := &authpb.Permission{PermType: authpb.READWRITE, Key: []byte{0}, RangeEnd: []byte{0}}
		must(users.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "app", Perm: allKeys}))
		must(users.AuthEnable(ctx, &pb.AuthEnableRequest{}))
		must(pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: longLeaseID, TTL: longLeaseTTL}))
		must(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("long"), Lease: longLeaseID}))
		return errors.Join(errs...)
	})
	testkit.Retry(t, "a password is changed", func(ctx context.Context) error {
		return errOf(users.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: "app", Password: "second password"}))
	})
	for i := range c.Members {
		c.WaitServing(i)
	}
	return c
}

// restoreSoleMember replaces a single-member cluster with one that etcdutl restores from its
// database, with new IDs.
func (c *cluster) restoreSoleMember() {
	c.t.Helper()
	m := c.Members[0]
	m.Stop()
	database := filepath.Join(m.DataDir, "member", "snap", "db")
	m.DataDir = filepath.Join(c.t.TempDir(), "restored")
	oracle.Etcdutl(c.t).MustRun(c.t, "snapshot", "restore", database, "--skip-hash-check", "--data-dir="+m.DataDir, "--name="+m.Name,
		"--initial-cluster="+c.InitialCluster(), "--initial-advertise-peer-urls="+m.PeerURL, "--initial-cluster-token=restored")
	c.Launch(0)
	c.WaitServing(0)
}

// checkPast checks that every member reflects the changes of newUsedCluster.
func (c *cluster) checkPast() {
	c.t.Helper()
	var want []string
	for _, m := range c.Members {
		want = append(want, fmt.Sprint(m.Name, []string{m.PeerURL}, []string{m.ClientURL}, false))
	}
	for i, m := range c.Members {
		conn := c.Dial(i)
		testkit.Retry(c.t, m.Name+" lists three voters with their URLs", func(ctx context.Context) error {
			list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			if got := describeMembers(list.GetMembers()); err == nil && !slices.Equal(got, want) {
				return fmt.Errorf("it lists %q", got)
			}
			return err
		})
		testkit.Retry(c.t, m.Name+" accepts only the new password, and enforces permissions", func(ctx context.Context) error {
			users := pb.NewAuthClient(conn)
			_, err := users.Authenticate(ctx, &pb.AuthenticateRequest{Name: "app", Password: "first password"})
			if !errors.Is(rpctypes.Error(err), rpctypes.ErrAuthFailed) {
				return fmt.Errorf("a login with the old password: %w", err)
			}
			login, err := users.Authenticate(ctx, &pb.AuthenticateRequest{Name: "app", Password: "second password"})
			if err != nil {
				return err
			}
			_, err = users.RoleAdd(metadata.AppendToOutgoingContext(ctx, "token", login.Token), &pb.AuthRoleAddRequest{Name: "app"})
			if !errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) {
				return fmt.Errorf("app adds a role: %w", err)
			}
			return nil
		})
		testkit.Retry(c.t, m.Name+" renews the long lease for its full TTL", func(ctx context.Context) error {
			return renewLongLease(ctx, pb.NewLeaseClient(conn))
		})
		conn.Close()
	}
}

// renewLongLease returns an error unless the long lease has its key and, after a renewal, its full TTL.
func renewLongLease(ctx context.Context, leases pb.LeaseClient) error {
	stream, err := leases.LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	if err := errors.Join(stream.Send(&pb.LeaseKeepAliveRequest{ID: longLeaseID}), errOf(stream.Recv())); err != nil {
		return err
	}
	left, err := leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: longLeaseID, Keys: true})
	if err == nil && (left.TTL < longLeaseTTL-10 || len(left.Keys) != 1) {
		return fmt.Errorf("it has %d s left and the keys %q", left.TTL, left.Keys)
	}
	return err
}

// catchUpBySnapshot lets one member fall behind, and makes another one send it a snapshot.
func (c *cluster) catchUpBySnapshot(l *load, sender, receiver int) {
	c.t.Helper()
	c.Kill(receiver)
	c.WaitServing(sender)
	saved := func() int { return strings.Count(c.Members[sender].Log(), "saved snapshot") }
	goal := saved() + 3
	testkit.Eventually(c.t, "the sender saves snapshots", func() bool { return saved() >= goal })
	c.compact(l, sender)

	// etcd 3.5 keeps 5,000 entries from before its last snapshot, but not across a restart. Without
	// the third member, only the sender can become the leader.
	third := c.Others(sender, receiver)[0]
	c.Kill(sender, third)
	c.Launch(sender)
	c.Launch(receiver)
	c.Members[receiver].WaitLog("applied snapshot")
	c.Launch(third)
	l.waitWrites(0, 1, 2)
}
