package robust

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	publishedNotice = "address-change: changed this member's peer URLs"
	cloneNotice     = "this host is a copy and takes no part"
	waitingLog      = "waiting for the network"
	blockedMetric   = `kvd_self_healing{mechanism="address-change",state="blocked"}`
)

// memberList returns the membership that member i knows.
func (c *cluster) memberList(ctx context.Context, i int) ([]*pb.Member, error) {
	conn := c.Dial(i)
	defer conn.Close()
	list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	return list.GetMembers(), err
}

// awaitRegistered waits until every member is registered at its configured URL, in its original role.
func (c *cluster) awaitRegistered() {
	c.t.Helper()
	testkit.Retry(c.t, "the members publish their URLs", func(ctx context.Context) error {
		list, err := c.memberList(ctx, 0)
		for _, s := range c.Members {
			if !slices.ContainsFunc(list, func(m *pb.Member) bool {
				return m.Name == s.Name && m.IsLearner == s.Learner && slices.Equal(m.PeerURLs, []string{s.PeerURL})
			}) {
				return fmt.Errorf("%s is not at %s in %v (%w)", s.Name, s.PeerURL, list, err)
			}
		}
		return nil
	})
}

// restartAt stops all members, and starts them with the given peer URLs in their configuration.
func (c *cluster) restartAt(urls ...string) {
	c.t.Helper()
	c.Kill(c.Up()...)
	for i, s := range c.Members {
		s.PeerURL = urls[i]
	}
	for i, s := range c.Members {
		s.Cluster = c.InitialCluster()
		c.Launch(i)
	}
}

// awaitSettled waits until the members have recorded the URLs that they started with.
func awaitSettled(t *testing.T, members ...*oracle.Member) {
	t.Helper()
	for _, s := range members {
		testkit.Retry(t, "the member records its URL", func(context.Context) error {
			text, err := os.ReadFile(filepath.Join(s.DataDir, "member", "kvd", "peer-urls.json"))
			if err == nil && !strings.Contains(string(text), s.PeerURL) {
				err = fmt.Errorf("it has recorded %s", text)
			}
			return err
		})
	}
}

func freeURL(t *testing.T) string { return "http://" + testkit.FreeAddress(t) }

func TestRenumberedHostsServeWithTheirNewConfiguration(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 3)
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Net: n})
	c.Kill(0, 1, 2)
	for i, s := range n.Hosts { // The old addresses stay in the subnet, so connections to them time out.
		s.Address = fmt.Sprintf("10.77.0.%d", 11+i)
		oracle.SetAddress(t, s.Name, "eth0", s.Address)
		s.Place(&c.Members[i].Options)
	}
	began := time.Now()
	c.restartAt(c.Members[0].PeerURL, c.Members[1].PeerURL, c.Members[2].PeerURL)
	for i := range c.Members {
		c.WaitServing(i)
	}
	t.Logf("all members serve after %v", time.Since(began))
	c.awaitRegistered()
	t.Logf("all members have published after %v", time.Since(began))
	c.CheckHashes()
}

func TestAVoterAndALearnerSwapAddresses(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 1})
	learner := c.NewMember(1, c.bin)
	c.Append(learner)
	learner.Existing, learner.Learner, learner.Cluster = true, true, c.InitialCluster()
	testkit.Value(c.Members[0].Client().MemberAddAsLearner(t.Context(), []string{learner.PeerURL}))(t)
	c.Launch(1)
	c.awaitRegistered()
	awaitSettled(t, c.Members...)
	c.restartAt(learner.PeerURL, c.Members[0].PeerURL)
	c.awaitRegistered()
}

func TestASingleMemberPublishesItsNewAddress(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 1})
	awaitSettled(t, c.Members...)
	c.restartAt(freeURL(t))
	c.awaitRegistered()
	c.Members[0].WaitLog(publishedNotice)
}

func TestAMemberThatMovesAmongEtcdMembersAsksForAnUpdate(t *testing.T) {
	t.Parallel()
	c := newClusterOf(t, oracle.Etcd(t), oracle.ClusterOptions{Size: 2})
	c.Kill(1)
	moved := c.Members[1]
	moved.Binary = oracle.Kvd(t)
	c.Launch(1)
	moved.WaitReady()
	awaitSettled(t, moved)
	c.Kill(1)
	moved.PeerURL = freeURL(t)
	moved.Cluster = c.InitialCluster()
	c.Launch(1)
	moved.WaitLog("kvctl member update")
	if log := moved.Log(); strings.Contains(log, publishedNotice) {
		t.Errorf("the member has published a URL at which no other has reached it:\n%s", log)
	}
	testkit.Retry(t, "the update", func(ctx context.Context) error {
		status, err := c.Status(ctx, 1)
		if err == nil {
			_, err = c.Members[0].Client().MemberUpdate(ctx, status.Header.MemberId, []string{moved.PeerURL})
		}
		return err
	})
	c.awaitRegistered()
}

// Member 1 is updated first and restarted with its old configuration. Member 2 really moves, and its
// publication shows that member 1 has had the time to make the same decision.
func TestAMemberDoesNotUndoAnUpdate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3})
	awaitSettled(t, c.Members...)
	planned := []string{freeURL(t)}
	testkit.Retry(t, "the update", func(ctx context.Context) error {
		status, err := c.Status(ctx, 1)
		if err == nil {
			_, err = c.Members[1].Client().MemberUpdate(ctx, status.Header.MemberId, planned)
		}
		return err
	})
	c.restartAt(c.Members[0].PeerURL, c.Members[1].PeerURL, freeURL(t))
	c.Members[2].WaitLog(publishedNotice)
	c.WaitServing(1)
	if log := c.Members[1].Log(); strings.Contains(log, "address-change") {
		t.Errorf("the updated member has acted:\n%s", log)
	}
	c.restartAt(c.Members[0].PeerURL, planned[0], c.Members[2].PeerURL)
	c.awaitRegistered()
}

func TestACloneIsRejectedAndReported(t *testing.T) {
	t.Parallel()
	for name, advertises := range map[string]bool{"with its own address": true, "with the address of the original": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, oracle.ClusterOptions{Size: 2})
			awaitSettled(t, c.Members...)
			original := c.Members[1]
			o := original.Options
			o.DataDir, o.ClientURL, o.PeerURL = filepath.Join(t.TempDir(), "data"), freeURL(t), freeURL(t)
			o.MetricsURL = freeURL(t)
			if !advertises {
				o.Args = append(slices.Clone(o.Args), "--initial-advertise-peer-urls="+original.PeerURL)
			}
			c.Kill(1)
			testkit.Output(t, "cp", "-a", original.DataDir, o.DataDir)
			c.Launch(1)
			c.WaitServing(1)

			clone := oracle.Launch(t, c.bin, o)
			clone.WaitLog(cloneNotice)
			c.Members[0].WaitLog("member m2 runs twice")
			if clone.Metric(t, blockedMetric) != 1 {
				t.Error("the clone does not report that it is blocked")
			}
			c.WaitServing(1)

			// With the clone's vote, the first member would have a quorum.
			c.Kill(1)
			testkit.Retry(t, "the first member has no leader", func(ctx context.Context) error {
				status, err := c.Status(ctx, 0)
				if err == nil && status.Leader != 0 {
					err = fmt.Errorf("its leader is %x", status.Leader)
				}
				return err
			})
			if clone.Ready(3*election) == nil {
				t.Error("the clone has taken the place of its original")
			}

			// After a power failure, the clone and the first member boot before the original.
			clone.Kill()
			c.Kill(0)
			c.Launch(0)
			clone = oracle.Launch(t, c.bin, o)
			clone.WaitLog(cloneNotice)
			if clone.Ready(3*election) == nil {
				t.Error("the clone has taken the place of its original after a restart")
			}
			c.Launch(1)
			c.WaitServing(0)
			c.awaitRegistered()
			if log := original.Log(); strings.Contains(log, cloneNotice) {
				t.Errorf("the original takes itself for the copy:\n%s", log)
			}

			// The original is lost, and the operator overrules the verdict in one of the documented ways.
			c.Kill(0, 1)
			clone.Kill()
			if advertises {
				testkit.Must(t, os.Remove(filepath.Join(o.DataDir, "member", "kvd", "clone.json")))
				c.Launch(0)
			} else {
				o.Args = append(o.Args, "--force-new-cluster")
			}
			clone = oracle.Launch(t, c.bin, o)
			clone.WaitReady()
			if _, err := os.Stat(filepath.Join(o.DataDir, "member", "kvd", "clone.json")); err == nil {
				t.Error("the verdict is still there")
			}
		})
	}
}

// formClusterOn forms a cluster with the built-in CA on the first hosts of a network.
func formClusterOn(t *testing.T, n *oracle.Network, names ...string) (hosts []*managed) {
	t.Helper()
	for i, name := range names {
		h := &managed{Host: oracle.NewHost(t, name), t: t}
		h.Wrapper, h.IP, h.PeerPort = n.Hosts[i].Enter(), n.Hosts[i].Address, "2380"
		hosts = append(hosts, h)
	}
	formCluster(t, hosts...)
	awaitSigners(t, hosts, len(hosts))
	return hosts
}

// launchWithNames starts the members with the given text as their /etc/hosts.
func launchWithNames(t *testing.T, hosts []*managed, names string) {
	t.Helper()
	hostsFile := filepath.Join(t.TempDir(), "hosts")
	testkit.Must(t, os.WriteFile(hostsFile, []byte(names), 0o600))
	for _, h := range hosts {
		h.Wrapper = append(h.Wrapper, "unshare", "--mount", "sh", "-c", `mount --bind "$0" /etc/hosts && exec "$@"`, hostsFile)
		h.Launch()
	}
}

// awaitPublished waits until every member serves, and is registered at its host's IP.
func awaitPublished(t *testing.T, hosts []*managed) {
	t.Helper()
	for _, h := range hosts {
		h.WaitReady()
		testkit.Retry(t, h.Name+" publishes its address", func(context.Context) error {
			list, err := h.Kvctl("member", "list")
			if err == nil && !strings.Contains(list, h.Name+", https://"+h.IP+":2380,") {
				err = fmt.Errorf("the members are\n%s", list)
			}
			return err
		})
	}
}

// awaitFile waits until a file in the data directory contains a text.
func (h *managed) awaitFile(name, want string) {
	h.t.Helper()
	testkit.Eventually(h.t, name+" has "+want, func() bool {
		text, _ := os.ReadFile(h.DataFile(name))
		return strings.Contains(string(text), want)
	})
}

func TestAMemberWaitsForItsLateNetwork(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 1)
	space := n.Hosts[0].Name
	oracle.IP(t, space, "address", "add", "192.168.77.1/24", "dev", "eth0")
	oracle.IP(t, space, "route", "add", "default", "dev", "eth0")
	h := formClusterOn(t, n, "one")[0]
	h.awaitFile("tls/address.json", "192.168.77.1")
	h.Kill()
	oracle.IP(t, space, "address", "del", h.IP+"/24", "dev", "eth0")
	h.Launch()
	h.WaitLog(waitingLog)
	oracle.IP(t, space, "address", "add", h.IP+"/24", "dev", "eth0")
	awaitPublished(t, []*managed{h})
}

func TestRecoverMovesAStaticMemberOnlyToANewAddressOnItsInterface(t *testing.T) {
	t.Parallel()
	host := oracle.NewNetworkOf(t, 1).Hosts[0]
	url := fmt.Sprintf("%q", "http://"+host.Address+":2380")
	h := &managed{Host: oracle.NewHost(t, "one", `name = "one"`, "listen-peer-urls = "+url, "initial-advertise-peer-urls = "+url), t: t}
	h.Wrapper = host.Enter()
	oracle.IP(t, host.Name, "address", "add", "10.78.0.50/24", "dev", "eth0") // a floating IP
	h.Launch()
	h.awaitFile("member/kvd/address.json", "10.78.0.50")
	h.WaitLog("ready to serve client requests") // The address is recorded before the WAL exists.
	h.Stop()                                    // After a kill, the database may list no member yet.
	oracle.IP(t, host.Name, "address", "del", host.Address+"/24", "dev", "eth0")
	oracle.IP(t, host.Name, "link", "add", "lan0", "type", "veth", "peer", "name", "lan1")
	oracle.SetAddress(t, host.Name, "lan0", "192.168.77.1")
	plan := func() string { // The command ends at its prompt, if it gets that far.
		command := append(host.Enter(), oracle.Kvd(t).Path, "cluster", "recover", "--no-start", "--config-file="+h.ConfigFile)
		out, _ := oracle.Binary{Name: "kvd", Path: command[0]}.Run(t, command[1:]...)
		return out
	}
	testkit.Contains(t, plan(), "--address is required", "eth0 has no new one")

	oracle.SetAddress(t, host.Name, "eth0", "10.77.0.11")
	testkit.Contains(t, plan(), "has changed from "+host.Address+" to 10.77.0.11")
}

// A data directory that kvd 1.11 wrote has no record of the host's addresses.
func TestAnUpgradedMemberKeepsTheAddressThatItHasFollowed(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 1)
	hosts := formClusterOn(t, n, "one")
	h := hosts[0]
	h.awaitFile("member/kvd/peer-urls.json", h.IP)
	h.Kill()
	h.IP = "10.77.0.11"
	oracle.SetAddress(t, n.Hosts[0].Name, "eth0", h.IP)
	h.Launch()
	h.awaitFile("member/kvd/peer-urls.json", h.IP)
	h.Kill()
	testkit.Must(t, os.Remove(h.DataFile("tls/address.json")))
	h.Launch()
	awaitPublished(t, hosts)
	h.awaitFile("tls/address.json", h.IP)
}

// The hosts boot with only a new LAN, which looks like a renumbering, and get their network later.
func TestMembersReturnToTheirConfiguredAddresses(t *testing.T) {
	t.Parallel()
	for name, resolve := range map[string]bool{"after they have published the others": true, "with certificates for the others": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := oracle.NewNetworkOf(t, 3)
			hosts := formClusterOn(t, n, "one", "two", "three")
			names := ""
			for i, h := range hosts {
				h.awaitFile("member/kvd/peer-urls.json", hosts[(i+1)%3].IP)
			}
			for i, h := range hosts {
				h.Kill()
				h.IP = fmt.Sprintf("192.168.77.%d", i+1)
				oracle.SetAddress(t, n.Hosts[i].Name, "eth0", h.IP)
				if resolve {
					names += h.IP + " " + h.Name + "\n"
				}
			}
			launchWithNames(t, hosts, names)
			hosts[0].WaitLog("installed reissued certificates")
			if resolve {
				awaitPublished(t, hosts)
			}
			for _, h := range hosts {
				h.Kill()
			}
			for i, h := range hosts {
				h.IP = n.Hosts[i].Address
				oracle.IP(t, n.Hosts[i].Name, "address", "add", h.IP+"/24", "dev", "eth0")
				h.Launch()
			}
			awaitPublished(t, hosts)
		})
	}
}

func TestACloneGetsNoCertificateAfterARestart(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 3)
	hosts := formClusterOn(t, n, "one", "two")
	hosts[0].MustKvctl("cluster", "authority", "--signers=one") // A clone of a signer needs no other member for a certificate.
	awaitSigners(t, hosts, 1)
	original := hosts[1]
	original.awaitFile("member/kvd/peer-urls.json", original.IP)
	original.Kill()
	clone := &managed{Host: oracle.NewHost(t, "two"), t: t}
	clone.Wrapper = n.Hosts[2].Enter()
	testkit.Output(t, "cp", "-aT", original.DataFile(""), clone.DataFile(""))
	text := strings.ReplaceAll(testkit.Read(t, original.ConfigFile)+testkit.Read(t, original.ClusterFile()), filepath.Dir(original.ConfigFile), filepath.Dir(clone.ConfigFile))
	testkit.Must(t, os.WriteFile(clone.ConfigFile, []byte(text), 0o600))
	original.Launch()
	original.WaitReady()
	clone.Launch()
	clone.WaitLog(cloneNotice)

	original.Kill()
	clone.Kill()
	clone.Launch()
	clone.WaitLog(cloneNotice)
	original.Launch()
	awaitPublished(t, hosts)
	if log := clone.Log(); strings.Contains(log, "installed reissued certificates") {
		t.Errorf("the clone has certificates for its address:\n%s", log)
	}
}

// The hosts boot with other addresses, and their configuration files keep the old ones.
func TestHostsWithTheBuiltInCAFollowTheirAddresses(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		last    []int  // the last byte of each host's new address
		resolve bool   // the members' names resolve to the new addresses
		listed  string // the value of initial-cluster, which the notice names as the remedy
	}{
		"one host keeps its address": {last: []int{11, 12, 3}},
		"two swap and names resolve": {last: []int{2, 1, 13}, resolve: true},
		"all move and are listed":    {last: []int{11, 12, 13}, listed: "one=https://10.77.0.11:2380,two=https://10.77.0.12:2380,three=https://10.77.0.13:2380"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := oracle.NewNetworkOf(t, 3)
			hosts := formClusterOn(t, n, "one", "two", "three")
			hosts[0].MustKvctl("put", "greeting", "hello")
			names := ""
			for i, h := range hosts {
				h.Kill()
				h.IP = fmt.Sprintf("10.77.0.%d", c.last[i])
				oracle.SetAddress(t, n.Hosts[i].Name, "eth0", h.IP)
				if c.listed != "" {
					text := fmt.Sprintf("initial-cluster = %q\n%s", c.listed, testkit.Read(t, h.ConfigFile))
					testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(text), 0o600))
				}
				if c.resolve {
					names += h.IP + " " + h.Name + "\n"
				}
			}
			began := time.Now()
			launchWithNames(t, hosts, names)
			awaitPublished(t, hosts)
			t.Logf("all members have published after %v", time.Since(began))
			if said := hosts[2].MustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
				t.Errorf("the data is %q", said)
			}
		})
	}
}
