package compat

import (
	"strings"
	"testing"

	"kvd/test/oracle"
)

// Hosts that have each run a single-member cluster with the defaults have the same IDs. With different peer
// URLs, their IDs differ.
func TestEndpointsOfDifferentClustersAreReported(t *testing.T) {
	t.Parallel()
	kvctl := oracle.Kvctl(t)
	defaults := []string{"--initial-advertise-peer-urls=http://localhost:2380", "--initial-cluster=same=http://localhost:2380"}
	for _, server := range []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t)} {
		t.Run(server.Name, func(t *testing.T) {
			one := oracle.Start(t, server, oracle.Options{Name: "same", Args: defaults})
			twin := oracle.Start(t, server, oracle.Options{Name: "same", Args: defaults})
			other := oracle.Start(t, server, oracle.Options{})
			run := func(command string, endpoints ...string) (string, error) {
				return kvctl.Run(t, append([]string{command, "--endpoints=" + strings.Join(endpoints, ",")}, patient...)...)
			}
			out, err := run("doctor", one.ClientURL, twin.ClientURL, other.ClientURL)
			if err == nil || !strings.Contains(out, "2 problems") ||
				!strings.Contains(out, twin.ClientURL+" is another cluster, or a copy, with the same IDs as "+one.ClientURL) ||
				!strings.Contains(out, other.ClientURL+" belongs to another cluster") {
				t.Errorf("doctor (%v):\n%s", err, out)
			}
			if out, _ := run("status", other.ClientURL, one.ClientURL); !strings.Contains(out, "SEVERAL CLUSTERS: "+one.ClientURL) {
				t.Errorf("status:\n%s", out)
			}
			if out, err := run("doctor", one.ClientURL, one.Address()); err != nil {
				t.Errorf("one member by two names (%v):\n%s", err, out)
			}
		})
	}
}

func TestStatusIdentifiesEtcdAndFindsMembersByAnyName(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t), oracle.UnderTest(t)}, oracle.ClusterOptions{
		Member: func(i int, o *oracle.Options) { o.Name = []string{"a", "b", "db1"}[i] },
	})
	run := func(args ...string) string {
		return oracle.Kvctl(t).MustRun(t, append(args, append(patient, "--endpoints="+c.Members[0].ClientURL)...)...)
	}
	version, _, _ := strings.Cut(strings.TrimPrefix(oracle.UnderTest(t).MustRun(t, "--version"), "kvd Version: "), "\n")
	if out := run("status"); strings.Count(out, " kvd "+version+" ") != 2 || strings.Count(out, " etcd 3.7.") != 1 {
		t.Error(out)
	}
	if out := run("doctor"); !strings.Contains(out, "3 members can reach each other") {
		t.Error(out)
	}
	if out := run("member", "update", "db1", "--peer-urls="+c.Members[2].PeerURL); !strings.Contains(out, "updated in cluster") {
		t.Error(out)
	}
}
