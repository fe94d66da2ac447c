package ui

import (
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/doctor"
	"kvd/internal/health"
)

func TestAMemberIsDescribedWithItsNotices(t *testing.T) {
	posted := health.Notice{Mechanism: health.Autopilot, State: health.Blocked, Text: "no spare for \x1b[2J"}
	m := &doctor.Member{Member: &pb.Member{ID: 1, Name: "a"}, Status: &pb.StatusResponse{Errors: health.Report{Notices: []health.Notice{posted}}.StatusErrors(true, true)}}
	got := New(Dependencies{}).describe(&doctor.Cluster{Members: []*doctor.Member{m}}, m)
	posted.Text = `no spare for \x1b[2J`
	if !slices.Equal(got.Notices, []health.Notice{posted}) || got.Fault != "" {
		t.Errorf("got %+v", got)
	}
}
