package image

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// statefulSet runs pods as etcd-operator 0.2.0 does for an EtcdCluster named "db" in the namespace
// "default".
type statefulSet struct {
	t       *testing.T
	image   image
	network *oracle.Network
	hosts   string // the file that stands in for the cluster's DNS
	pods    []pod
}

func newStatefulSet(t *testing.T) *statefulSet {
	s := &statefulSet{t: t, image: kvdImage(t), network: oracle.NewNetwork(t), hosts: filepath.Join(t.TempDir(), "hosts")}
	testkit.Must(t, os.WriteFile(s.hosts, []byte("127.0.0.1 localhost\n"), 0o644))
	return s
}

func podHost(i int) string   { return fmt.Sprintf("db-%d.db.default.svc.cluster.local", i) }
func peerURL(i int) string   { return "http://" + podHost(i) + ":2380" }
func clientURL(i int) string { return "http://" + podHost(i) + ":2379" }

// addPod adds a replica without starting it. Its name resolves from now on.
func (s *statefulSet) addPod() {
	i := len(s.pods)
	name, address := fmt.Sprint("db-", i), fmt.Sprint("10.0.0.", i+1)
	hosts := testkit.Value(os.OpenFile(s.hosts, os.O_APPEND|os.O_WRONLY, 0))(s.t)
	defer hosts.Close()
	testkit.Value(fmt.Fprintln(hosts, address, podHost(i)))(s.t)
	s.pods = append(s.pods, pod{
		image: s.image, network: s.network.Join(name, "eth0", address).Name, user: anyUser,
		command: []string{
			"/usr/local/bin/etcd", "--name=" + name,
			"--listen-peer-urls=http://0.0.0.0:2380", "--listen-client-urls=http://0.0.0.0:2379",
			"--initial-advertise-peer-urls=" + peerURL(i), "--advertise-client-urls=" + clientURL(i),
		},
		env:    []string{"POD_NAME=" + name, "POD_NAMESPACE=default"},
		mounts: []mount{bind(volume(s.t, anyUser, 0o700), dataDir, "rw"), bind(s.hosts, "/etc/hosts", "ro")},
	})
}

// pod returns a replica with the variables of the ConfigMap, which depend on the number of replicas.
func (s *statefulSet) pod(i int) pod {
	var members []string
	for i := range s.pods {
		members = append(members, fmt.Sprintf("db-%d=%s", i, peerURL(i)))
	}
	state := "existing"
	if len(members) == 1 {
		state = "new"
	}
	p := s.pods[i]
	p.env = append(p.env, "ETCD_INITIAL_CLUSTER_STATE="+state, "ETCD_INITIAL_CLUSTER="+strings.Join(members, ","), "ETCD_DATA_DIR="+dataDir)
	return p
}

// start starts a replica, and waits until it passes the operator's health check.
func (s *statefulSet) start(i int) *container {
	c := s.pod(i).start(s.t)
	c.probe("http://127.0.0.1:2379/version")
	c.retry("etcdctl", "get", "health", "--consistency=s")
	c.retry("etcdctl", "endpoint", "status")
	return c
}

// changeMembers runs "etcdctl member" until the member list shows the change, because a request that
// timed out may still have been applied. It returns the member with the peer URL.
func changeMembers(t *testing.T, c *container, url string, wantLearner bool, args ...string) (found *pb.Member) {
	t.Helper()
	testkit.Retry(t, "member "+args[0], func(context.Context) error {
		_, err := c.exec(append([]string{"etcdctl", "member"}, args...)...)
		var list pb.MemberListResponse
		testkit.Must(t, json.Unmarshal([]byte(c.retry("etcdctl", "member", "list", "-w", "json")), &list))
		for _, m := range list.Members {
			if m.PeerURLs[0] == url && m.IsLearner == wantLearner {
				found = m
				return nil
			}
		}
		return fmt.Errorf("the members are %v, after the result %w", list.Members, err)
	})
	return found
}

func TestOperatorGrowsAClusterFromOneMemberToThree(t *testing.T) {
	t.Parallel()
	s := newStatefulSet(t)
	s.addPod()
	running := []*container{s.start(0)}
	running[0].retry("etcdctl", "put", "first", "of one member")
	for i := 1; i < 3; i++ {
		learner := changeMembers(t, running[0], peerURL(i), true, "add", fmt.Sprint("db-", i), "--learner", "--peer-urls="+peerURL(i))
		s.addPod()
		running = append(running, s.start(i))
		changeMembers(t, running[0], peerURL(i), false, "promote", strconv.FormatUint(learner.ID, 16))
	}

	// The other two members form a quorum. The first one returns with the variables of three replicas.
	testkit.Must(t, running[0].stop())
	running[1].retry("etcdctl", "put", "second", "of three members")
	running[0] = s.start(0)
	for i, c := range running {
		testkit.Contains(t, c.retry("etcdctl", "get", "--prefix", ""), "of one member", "of three members")
		testkit.Value(os.Stat(filepath.Join(s.pods[i].mounts[0].Source, "member", "snap", "db")))(t)
	}
	testkit.Contains(t, running[0].retry("etcdctl", "endpoint", "status", "--cluster"), clientURL(0), clientURL(1), clientURL(2))
}

func TestOperatorsVariablesPreventASeparateClusterUnderKvdsName(t *testing.T) {
	t.Parallel()
	s := newStatefulSet(t)
	s.addPod()
	s.addPod()
	second := s.pod(1)
	second.command[0] = "/usr/local/bin/kvd"
	log, err := second.start(t).wait()
	if err == nil {
		t.Error("kvd exited with status 0")
	}
	testkit.Contains(t, log, "ETCD_INITIAL_CLUSTER: initial-cluster: kvd ignores this variable", "ETCD_DATA_DIR: data-dir: kvd ignores this variable")
	if files := testkit.Value(os.ReadDir(second.mounts[0].Source))(t); len(files) > 0 {
		t.Errorf("kvd wrote %v to the volume", files)
	}
}
