package robust

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// newNamedCluster starts three members whose peer URLs have host names and use TLS. The names come from
// a hosts file, and there is no name server. setResolvable adds or removes all names.
func newNamedCluster(t *testing.T) (c *cluster, setResolvable func(bool)) {
	t.Helper()
	c = newCluster(t, oracle.ClusterOptions{Net: oracle.NewNetworkOf(t, 3), Args: []string{"--peer-auto-tls"}})
	hosts, resolver := filepath.Join(t.TempDir(), "hosts"), filepath.Join(t.TempDir(), "resolv.conf")
	testkit.Must(t, os.WriteFile(resolver, []byte("nameserver 127.0.0.1\n"), 0o600))
	const mount = `mount --bind "$0" /etc/hosts && mount --bind "$1" /etc/resolv.conf && shift && exec "$@"`
	names := ""
	for i, s := range c.Net.Hosts {
		m := c.NewMember(i, c.bin)
		names += fmt.Sprintf("%s %s.kv.test\n", s.Address, m.Name)
		m.PeerURL = "https://" + m.Name + ".kv.test:2380"
		m.Args = append(m.Args, "--listen-peer-urls=https://"+s.Address+":2380")
		m.Wrapper = append(m.Wrapper, "unshare", "--mount", "sh", "-c", mount, hosts, resolver)
		c.Append(m)
	}
	setResolvable = func(resolvable bool) {
		text := "127.0.0.1 localhost\n"
		if resolvable {
			text += names
		}
		testkit.Must(t, os.WriteFile(hosts, []byte(text), 0o600))
	}
	setResolvable(true)
	for i, m := range c.Members {
		m.Cluster = c.InitialCluster()
		c.Launch(i)
	}
	for i := range c.Members {
		c.WaitServing(i)
	}
	return c, setResolvable
}

// awaitWritesEverywhere waits until each member has acknowledged a write.
func (c *cluster) awaitWritesEverywhere() {
	c.t.Helper()
	for i := range c.Members {
		keys := pb.NewKVClient(c.Dial(i))
		testkit.Retry(c.t, c.Members[i].Name+" accepts a write", func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
			defer cancel()
			_, err := keys.Put(ctx, &pb.PutRequest{Key: []byte("key")})
			return err
		})
	}
}

func TestQuorumOutlastsInterruptionsWhileDNSIsDown(t *testing.T) {
	t.Parallel() // it waits most of the time
	c, setResolvable := newNamedCluster(t)
	const silent = "no data within the read timeout"
	c.WaitStreams()
	setResolvable(false)
	for _, m := range c.Members {
		awaitPage(t, m, "/metrics", http.StatusOK, `kvd_symptom{kind="peer-unresolved"} 1`)
		awaitPage(t, m, "/readyz", http.StatusOK, "ok")
	}
	c.awaitKvctl(0, "doctor", "warning  dns          m1: DNS lookups fail for m2.kv.test, m3.kv.test")
	c.awaitKvctl(0, "status", "DEGRADED")

	for i := range c.Members {
		c.Pause(i)
	}
	time.Sleep(6 * time.Second) // longer than raft-read-timeout
	for i := range c.Members {
		c.Resume(i)
	}
	c.awaitWritesEverywhere()
	for _, m := range c.Members {
		if strings.Contains(m.Log(), silent) {
			t.Errorf("%s took its own pause for the silence of another member", m.Name)
		}
	}

	activePeer := regexp.MustCompile(`etcd_network_active_peers\{.*\} 1`)
	c.Net.Split([]int{0}, []int{1}, []int{2})
	for _, m := range c.Members {
		testkit.Retry(t, m.Name+" has found its streams silent", func(ctx context.Context) error {
			_, metrics, err := m.Get(ctx, "/metrics")
			if err == nil && activePeer.MatchString(metrics) {
				err = errors.New(activePeer.FindString(metrics))
			}
			return err
		})
	}
	c.Net.Heal()
	c.awaitWritesEverywhere()

	setResolvable(true)
	awaitPage(t, c.Members[0], "/metrics", http.StatusOK, `kvd_symptom{kind="peer-unresolved"} 0`)
}
