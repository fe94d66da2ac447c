package fakeetcd

import (
	"context"
	"maps"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// ClusterID is the cluster ID that every Member reports.
const ClusterID = 7

// Member is a fake member that reports authentication as enabled and lets every user read. Its
// exported fields must not change while it serves requests.
type Member struct {
	Unimplemented
	Keys         Keys
	Members      []*pb.Member
	Users, Roles []string

	mu      sync.Mutex
	granted []*authpb.Permission // shared by all roles
}

// Keys maps keys to values. They appear to have been created in key order and never modified.
type Keys map[string]string

// Range serves a range request. It honors only the key, range end and limit.
func (k Keys) Range(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	answer := &pb.RangeResponse{Header: k.header()}
	from, end := string(r.Key), string(r.RangeEnd)
	for i, key := range slices.Sorted(maps.Keys(k)) {
		if key != from && (key < from || key >= end && end != "\x00") {
			continue
		}
		answer.Count++
		answer.More = r.Limit > 0 && answer.Count > r.Limit
		if !answer.More {
			created := int64(i + 2)
			answer.Kvs = append(answer.Kvs, &mvccpb.KeyValue{
				Key: []byte(key), Value: []byte(k[key]), CreateRevision: created, ModRevision: created, Version: 1,
			})
		}
	}
	return answer, nil
}

func (k Keys) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: ClusterID, Revision: int64(len(k) + 1)}
}

// Range implements API.
func (m *Member) Range(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	return m.Keys.Range(r)
}

// MemberList implements API.
func (m *Member) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return &pb.MemberListResponse{Header: m.Keys.header(), Members: m.Members}, nil
}

// AuthStatus implements API.
func (*Member) AuthStatus(context.Context, *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	return &pb.AuthStatusResponse{Enabled: true}, nil
}

// UserList implements API.
func (m *Member) UserList(context.Context, *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	return &pb.AuthUserListResponse{Users: m.Users}, nil
}

// RoleList implements API.
func (m *Member) RoleList(context.Context, *pb.AuthRoleListRequest) (*pb.AuthRoleListResponse, error) {
	return &pb.AuthRoleListResponse{Roles: m.Roles}, nil
}

// RoleGet implements API.
func (m *Member) RoleGet(context.Context, *pb.AuthRoleGetRequest) (*pb.AuthRoleGetResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &pb.AuthRoleGetResponse{Perm: slices.Clone(m.granted)}, nil
}

// RoleGrantPermission implements API.
func (m *Member) RoleGrantPermission(
	_ context.Context, r *pb.AuthRoleGrantPermissionRequest,
) (*pb.AuthRoleGrantPermissionResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.granted = append(m.granted, r.Perm)
	return &pb.AuthRoleGrantPermissionResponse{}, nil
}

// RoleRevokePermission implements API.
func (m *Member) RoleRevokePermission(
	_ context.Context, r *pb.AuthRoleRevokePermissionRequest,
) (*pb.AuthRoleRevokePermissionResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.granted = slices.DeleteFunc(m.granted, func(p *authpb.Permission) bool { return string(p.Key) == string(r.Key) })
	return &pb.AuthRoleRevokePermissionResponse{}, nil
}
