package ui

import (
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/doctor"
	"kvd/internal/health/notice"
)

func TestAMemberIsDescribedWithItsNotices(t *testing.T) {
	posted := notice.Notice{Mechanism: notice.Autopilot, State: notice.Blocked, Text: "no spare for \x1b[2J"}
	m := &doctor.Member{Member: &pb.Member{ID: 1, Name: "a"}, Status: &pb.StatusResponse{Errors: []string{posted.StatusError()}}}
	got := New(Dependencies{}).describe(&doctor.Cluster{Members: []*doctor.Member{m}}, m)
	posted.Text = `no spare for \x1b[2J`
	if !slices.Equal(got.Notices, []notice.Notice{posted}) || got.Fault != "" {
		t.Errorf("got %+v", got)
	}
}
