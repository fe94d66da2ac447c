package main

import (
	"context"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/base/bounded"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// valueSizes is a member that reports the size of a value as the revision.
type valueSizes struct{ fakeetcd.Unimplemented }

func (valueSizes) Put(_ context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: int64(len(r.Value))}}, nil
}

func TestRaisedRequestLimitRaisesTheInputLimit(t *testing.T) {
	testkit.Slow(t)
	put := "put a -w fields --endpoints=" + fakeetcd.Start(t, valueSizes{}, grpc.MaxRecvMsgSize(1<<30)).Addr
	value := strings.Repeat("v", bounded.FileBytes+1)
	variable := []string{"ETCDCTL_MAX_REQUEST_BYTES=70000000"}
	for command, environ := range map[string][]string{put + " --max-request-bytes=70000000": nil, put: variable, put + " --file=-": variable} {
		if r := runWith(environ, value, strings.Fields(command)); !strings.Contains(r.out, fmt.Sprint(len(value))) {
			t.Errorf("%v %s: %+v", environ, command, r)
		}
	}
}
