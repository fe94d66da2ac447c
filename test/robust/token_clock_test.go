package robust

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestTokenIsValidOnEveryMemberDespiteClockSkew(t *testing.T) {
	t.Parallel()
	g := newAuthCluster(t, "kkk")
	g.enableAuth()
	for _, m := range g.cluster.Members {
		m.WaitLog("ready to serve client requests")
	}
	stepClock(t, g.cluster.Members[0], -time.Hour)
	stepClock(t, g.cluster.Members[2], time.Hour)
	for issuer := range g.conns {
		g.logIn(issuer, "ann")
		for at := range g.conns {
			g.must(at, "ann", "KV/Put", &pb.PutRequest{Key: []byte("a")}, &pb.PutResponse{})
		}
	}
}
