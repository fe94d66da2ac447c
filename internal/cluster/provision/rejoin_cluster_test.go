package provision

import (
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

func TestDialClusterAcceptsUnixSocket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	fakeetcd.New(&fakeetcd.Member{Members: []*pb.Member{{ID: 1, Name: "a"}}}).Listen(t, "unix", path)
	c := testkit.Value(dialCluster(t.Context(), apiclient.Credentials{}, []string{"unix://" + path}, &config.Config{}))(t)
	defer c.close()
	if cluster, members, err := c.members(t.Context()); err != nil || cluster != fakeetcd.ClusterID || len(members) != 1 {
		t.Errorf("cluster %v, members %v: %v", cluster, members, err)
	}
}
