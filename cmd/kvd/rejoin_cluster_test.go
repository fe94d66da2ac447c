package main

import (
	"context"
	"net"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

type lister struct{ pb.UnimplementedClusterServer }

func (lister) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{ClusterId: 7}, Members: []*pb.Member{{ID: 1, Name: "a"}}}, nil
}

func TestAClusterIsReachedByTheSocketOfItsMember(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	l := testkit.Value(net.Listen("unix", path))(t)
	server := grpc.NewServer()
	pb.RegisterClusterServer(server, lister{})
	done := make(chan struct{})
	go func() { defer close(done); _ = server.Serve(l) }()
	defer func() { server.Stop(); <-done }()
	c := testkit.Value(dialCluster(t.Context(), rejoinOptions{endpoints: []string{"unix://" + path}}, &config.Config{}))(t)
	defer c.close()
	if cluster, members, err := c.members(t.Context()); err != nil || cluster != 7 || len(members) != 1 {
		t.Errorf("cluster %v, members %v: %v", cluster, members, err)
	}
}
