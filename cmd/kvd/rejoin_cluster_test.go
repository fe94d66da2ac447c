package main

import (
	"context"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/config"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

type lister struct{ fakeetcd.Unimplemented }

func (lister) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{ClusterId: 7}, Members: []*pb.Member{{ID: 1, Name: "a"}}}, nil
}

func TestAClusterIsReachedByTheSocketOfItsMember(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	fakeetcd.New(lister{}).Listen(t, "unix", path)
	c := testkit.Value(new(connection).dial(t.Context(), []string{"unix://" + path}, config.Certificates{}))(t)
	defer c.close()
	if cluster, members, err := c.members(t.Context()); err != nil || cluster != 7 || len(members) != 1 {
		t.Errorf("cluster %v, members %v: %v", cluster, members, err)
	}
}
