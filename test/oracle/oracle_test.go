package oracle

import (
	"context"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

func TestEtcdStartsRespondsAndStops(t *testing.T) {
	m := Start(t, Etcd(t), Options{})
	resp := testkit.Value(pb.NewMaintenanceClient(m.Dial()).Status(context.Background(), &pb.StatusRequest{}))(t)
	if resp.Version != Version {
		t.Errorf("etcd says it is %s, not %s", resp.Version, Version)
	}
	m.Stop()
}

func TestEtcdClusterFailsOverAndGrows(t *testing.T) {
	c := StartCluster(t, []Binary{Etcd(t)}, ClusterOptions{})
	leader := c.Leader()
	leader.Kill()
	if next := c.Leader(); next == leader {
		t.Fatalf("%s leads and is dead", next.Name)
	}
	leader.Restart()
	learner := c.AddMember(Etcd(t), Options{Learner: true})
	testkit.Retry(t, learner.Name+" to be a learner", func(ctx context.Context) error { // a busy one does not answer in time
		s := c.Statuses(ctx)
		if last := s[len(s)-1]; !last.GetIsLearner() {
			return fmt.Errorf("it says %v", last)
		}
		return nil
	})
	c.AddMember(Etcd(t), Options{})
	list := testkit.Value(c.Client(t, 4).MemberList(context.Background()))(t)
	if len(list.Members) != 5 {
		t.Errorf("want 5 members, got %v", list.Members)
	}
	for _, m := range c.Members {
		m.Stop()
	}
}

func TestClientOfAHostUsesItsLocalSocket(t *testing.T) {
	h := NewHost(t, "one")
	h.CreateCluster()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	testkit.Value(h.Client().Put(ctx, "greeting", "hello"))(t)
	testkit.Contains(t, h.MustKvctl("get", "greeting"), "hello")
}

func TestLeaderRequiresAgreementOfAllMembers(t *testing.T) {
	says := func(self, leader uint64) *pb.StatusResponse {
		return &pb.StatusResponse{Header: &pb.ResponseHeader{MemberId: self}, Leader: leader}
	}
	for name, c := range map[string]struct {
		statuses []*pb.StatusResponse
		want     int
	}{
		"agreed":          {[]*pb.StatusResponse{says(1, 2), says(2, 2), says(3, 2)}, 1},
		"one silent":      {[]*pb.StatusResponse{says(1, 2), says(2, 2), nil}, -1},
		"first silent":    {[]*pb.StatusResponse{nil, says(2, 2), says(3, 2)}, -1},
		"one without":     {[]*pb.StatusResponse{says(1, 0), says(2, 2), says(3, 2)}, -1},
		"two opinions":    {[]*pb.StatusResponse{says(1, 2), says(2, 2), says(3, 3)}, -1},
		"two terms":       {[]*pb.StatusResponse{{Leader: 2, RaftTerm: 1}, says(2, 2), says(3, 2)}, -1},
		"leader not here": {[]*pb.StatusResponse{says(1, 9), says(2, 9), says(3, 9)}, -1},
	} {
		if got, err := LeaderOf(c.statuses); got != c.want || (err != nil) != (c.want < 0) {
			t.Errorf("%s: %d (%v), want %d", name, got, err, c.want)
		}
	}
}
