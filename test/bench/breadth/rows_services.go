package main

import (
	"bytes"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/protobuf/proto"
)

// everywhere is the usual place of a unary RPC.
const everywhere = "grpc json proxy kvctl @ small"

// asks times a request that changes nothing.
func asks[R proto.Message](req proto.Message, isCorrect func(*turn, R) bool) func(*turn) {
	return func(t *turn) {
		t.each(func(t *turn, _ int) { expect(t, req, func(resp R) bool { return isCorrect(t, resp) }) })
	}
}

func leaseRows() []row {
	return []row{
		{
			name: "lease-ttl", covers: "LeaseTimeToLive, kvctl lease timetolive", where: everywhere + "; grpc @ follower", n: 200,
			run: asks(&pb.LeaseTimeToLiveRequest{ID: bigLease}, func(_ *turn, r *pb.LeaseTimeToLiveResponse) bool {
				return r.ID == bigLease && r.TTL > leaseSeconds/2
			}),
		},
		{
			name: "lease-keys", where: "grpc json @ small large; kvctl @ small; grpc @ follower", n: 30, linear: true,
			run: asks(&pb.LeaseTimeToLiveRequest{ID: bigLease, Keys: true}, func(t *turn, r *pb.LeaseTimeToLiveResponse) bool {
				slices.SortFunc(r.Keys, bytes.Compare)
				return slices.EqualFunc(r.Keys, t.store.below(leasedPrefix), func(key []byte, kv *mvccpb.KeyValue) bool {
					return bytes.Equal(key, kv.Key)
				})
			}),
		},
		{
			name: "lease-list", covers: "LeaseLeases, kvctl lease list", where: everywhere, n: 100,
			run: asks(&pb.LeaseLeasesRequest{}, func(_ *turn, r *pb.LeaseLeasesResponse) bool { return len(r.Leases) == leases }),
		},
		// etcd's proxy answers a repeated renewal only after a third of the TTL.
		{
			name: "lease-renew", covers: "LeaseKeepAlive", where: "grpc json websocket @ small; grpc @ three follower", n: 200,
			run: func(t *turn) {
				req := &pb.LeaseKeepAliveRequest{ID: idleLease}
				s := t.open(req)
				receive[*pb.LeaseKeepAliveResponse](t, s)
				t.each(func(t *turn, _ int) {
					s.send(t, req)
					resp := receive[*pb.LeaseKeepAliveResponse](t, s)
					t.want(resp.ID == idleLease && resp.TTL > leaseSeconds/2, "the lease was not renewed: %v", resp)
				})
			},
		},
		{
			name: "lease-renew", covers: "kvctl lease keep-alive", where: "kvctl @ small", n: 2,
			run: prints("lease keep-alive --once 2", "TTL(100000)"),
		},
		{
			name: "lease-grant-revoke", covers: "LeaseGrant, LeaseRevoke, kvctl lease grant, kvctl lease revoke", n: 30,
			where: everywhere + "; grpc @ three",
			run: func(t *turn) {
				t.each(func(t *turn, _ int) { t.send(&pb.LeaseRevokeRequest{ID: t.grant()}) })
				expect(t.direct(), &pb.LeaseLeasesRequest{}, func(r *pb.LeaseLeasesResponse) bool { return len(r.Leases) == leases })
			},
		},
		{name: "lease-revoke-keys", where: "grpc @ small large", linear: true, run: func(t *turn) {
			id := t.grant()
			t.create(t.store.size/10, id)
			t.timed(func() { t.send(&pb.LeaseRevokeRequest{ID: id}) })
			t.wantCount(t.scratch, 0)
		}},
	}
}

func (t *turn) grant() int64 {
	return call[*pb.LeaseGrantResponse](t, &pb.LeaseGrantRequest{TTL: leaseSeconds}).ID
}

func concurrencyRows() []row {
	locks := func(t *turn) {
		t.each(func(t *turn, i int) {
			lease := idleLease + int64(i%max(t.clients, 1)) // Each client has its own.
			key := call[*v3lockpb.LockResponse](t, &v3lockpb.LockRequest{Name: []byte(t.scratch), Lease: lease}).Key
			t.contains(key, t.scratch)
			t.send(&v3lockpb.UnlockRequest{Key: key})
		})
		t.wantCount(t.scratch, 0)
	}
	return []row{
		{name: "lock-unlock", covers: "Lock, Unlock", where: "grpc json proxy @ small; grpc @ three", n: 30, run: locks},
		{name: "lock-8-clients", where: "grpc @ small", n: 40, clients: 8, run: locks},
		{name: "lock-unlock", covers: "kvctl lock", where: "kvctl @ small", n: 2, run: func(t *turn) {
			t.each(func(t *turn, _ int) { t.contains(t.run(t.ctl("lock", t.scratch, "echo", "held")), "held") })
			t.wantCount(t.scratch, 0)
		}},
		{name: "election-campaign-resign", covers: "Campaign, Resign", where: "grpc json proxy @ small", n: 30, run: func(t *turn) {
			t.each(func(t *turn, _ int) { t.send(&v3electionpb.ResignRequest{Leader: t.campaign()}) })
			t.wantCount(t.scratch, 0)
		}},
		{name: "election-leader", covers: "Leader", where: "grpc json proxy @ small", n: 200, run: func(t *turn) {
			key := t.campaign().Key
			asks(&v3electionpb.LeaderRequest{Name: []byte(t.scratch)}, func(_ *turn, r *v3electionpb.LeaderResponse) bool {
				return bytes.Equal(r.Kv.GetKey(), key)
			})(t)
		}},
		{name: "election-proclaim-observe", covers: "Proclaim, Observe", where: "grpc json proxy @ small", n: 40, run: func(t *turn) {
			leader := t.campaign()
			s := t.open(&v3electionpb.LeaderRequest{Name: []byte(t.scratch)})
			receive[*v3electionpb.LeaderResponse](t, s)
			t.each(func(t *turn, _ int) {
				value := t.store.value(t.rand)
				t.send(&v3electionpb.ProclaimRequest{Leader: leader, Value: value})
				for !bytes.Equal(receive[*v3electionpb.LeaderResponse](t, s).Kv.GetValue(), value) {
					continue // etcd repeats the first value.
				}
			})
		}},
		{name: "election-campaign", covers: "kvctl elect", where: "kvctl @ small", run: func(t *turn) {
			c := t.ctl("elect", t.scratch, "candidate")
			c.until = func(lines int) bool { return lines >= 2 }
			t.timed(func() { t.contains(t.run(c), t.scratch, "candidate") })
			// The lease of the killed command would expire during a later row.
			for _, kv := range call[*pb.RangeResponse](t.direct(), prefixRange(t.scratch)).Kvs {
				t.direct().send(&pb.LeaseRevokeRequest{ID: kv.Lease})
			}
		}},
		{name: "locks", covers: "kvctl locks", where: "kvctl @ small large", baseline: plainKeys(), linear: true, run: func(t *turn) {
			t.direct().send(&v3lockpb.LockRequest{Name: []byte(t.scratch + "lock"), Lease: idleLease})
			prints("locks", t.scratch+"lock")(t)
		}},
	}
}

func (t *turn) campaign() *v3electionpb.LeaderKey {
	req := &v3electionpb.CampaignRequest{Name: []byte(t.scratch), Lease: idleLease, Value: []byte("candidate")}
	return call[*v3electionpb.CampaignResponse](t, req).Leader
}

func authRows() []row {
	const where = "grpc json kvctl @ small"
	hasRole := func(_ *turn, r *pb.AuthUserGetResponse) bool { return slices.Equal(r.Roles, []string{role}) }
	hasPermission := func(_ *turn, r *pb.AuthRoleGetResponse) bool { return len(r.Perm) == 1 }
	hasUsers := func(_ *turn, r *pb.AuthUserListResponse) bool { return slices.Equal(r.Users, []string{user, "root"}) }
	hasRoles := func(_ *turn, r *pb.AuthRoleListResponse) bool { return slices.Equal(r.Roles, []string{role, "root"}) }
	// undone is a row that times a change and its reversal. The reversal fails if the change had no effect.
	undone := func(name, covers string, change, reversal proto.Message) row {
		return row{name: "auth-" + name, covers: covers, where: where, n: 20, run: func(t *turn) {
			t.each(func(t *turn, _ int) {
				t.send(change)
				t.send(reversal)
			})
			d := t.direct()
			t.want(hasRole(t, call[*pb.AuthUserGetResponse](d, &pb.AuthUserGetRequest{Name: user})) &&
				hasPermission(t, call[*pb.AuthRoleGetResponse](d, &pb.AuthRoleGetRequest{Role: role})) &&
				hasUsers(t, call[*pb.AuthUserListResponse](d, &pb.AuthUserListRequest{})) &&
				hasRoles(t, call[*pb.AuthRoleListResponse](d, &pb.AuthRoleListRequest{})), "the change was not reversed")
		}}
	}
	return []row{
		{
			name: "auth-user-get", covers: "UserGet, kvctl user get", where: everywhere, n: 60,
			run: asks(&pb.AuthUserGetRequest{Name: user}, hasRole),
		},
		{name: "auth-user-list", covers: "UserList, kvctl user list", where: where, n: 60, run: asks(&pb.AuthUserListRequest{}, hasUsers)},
		{
			name: "auth-role-get", covers: "RoleGet, kvctl role get", where: where, n: 60,
			run: asks(&pb.AuthRoleGetRequest{Role: role}, hasPermission),
		},
		{name: "auth-role-list", covers: "RoleList, kvctl role list", where: where, n: 60, run: asks(&pb.AuthRoleListRequest{}, hasRoles)},
		{
			name: "auth-status", covers: "AuthStatus, kvctl auth status", where: where, n: 60,
			run: asks(&pb.AuthStatusRequest{}, func(_ *turn, r *pb.AuthStatusResponse) bool { return !r.Enabled && r.AuthRevision > 1 }),
		},
		undone("user-add-delete", "UserAdd, UserDelete, kvctl user add, kvctl user delete",
			&pb.AuthUserAddRequest{Name: "bob", Options: &authpb.UserAddOptions{NoPassword: true}}, &pb.AuthUserDeleteRequest{Name: "bob"}),
		undone("user-grant-revoke", "UserGrantRole, UserRevokeRole, kvctl user grant-role, kvctl user revoke-role",
			&pb.AuthUserGrantRoleRequest{User: user, Role: "root"}, &pb.AuthUserRevokeRoleRequest{Name: user, Role: "root"}),
		undone("role-add-delete", "RoleAdd, RoleDelete, kvctl role add, kvctl role delete",
			&pb.AuthRoleAddRequest{Name: "other"}, &pb.AuthRoleDeleteRequest{Role: "other"}),
		undone("role-grant-revoke", "RoleGrantPermission, RoleRevokePermission, kvctl role grant-permission, kvctl role revoke-permission",
			&pb.AuthRoleGrantPermissionRequest{Name: role, Perm: &authpb.Permission{Key: []byte("key")}},
			&pb.AuthRoleRevokePermissionRequest{Role: role, Key: []byte("key")}),
		{name: "auth-password", covers: "UserChangePassword, kvctl user passwd", where: where, run: func(t *turn) {
			before := t.authStatus().AuthRevision
			t.work.passwords = 1
			t.timed(func() { t.send(&pb.AuthUserChangePasswordRequest{Name: user, Password: password}) })
			t.want(t.authStatus().AuthRevision > before, "the password was not changed")
		}},
		{name: "auth-login", covers: "Authenticate", where: "grpc json @ auth", run: func(t *turn) {
			var l login
			t.timed(func() { l = t.as(login{}).logIn(user) })
			t.as(l).wantCount(dataPrefix, t.store.size)
		}},
		{
			name: "auth-enable-disable", covers: "AuthEnable, AuthDisable, kvctl auth enable, kvctl auth disable", where: where,
			run: func(t *turn) {
				t.timed(func() {
					t.send(&pb.AuthEnableRequest{})
					root := login{name: "root"}
					if t.via != viaKvctl { // The command logs in.
						root = t.logIn("root")
					}
					t.as(root).send(&pb.AuthDisableRequest{})
				})
				t.want(!t.authStatus().Enabled, "authentication is still enabled")
			},
		},
		{name: "role-limit", covers: "kvctl role limit", where: "kvctl @ small", baseline: plainGet(), run: func(t *turn) {
			t.timed(func() { t.run(t.ctl("role limit", role, "watches=1000")) })
			t.contains(t.run(t.ctl("role get", role)), "watches")
			t.run(t.ctl("role limit", role, "watches=none"))
		}},
	}
}

func (t *turn) authStatus() *pb.AuthStatusResponse {
	return call[*pb.AuthStatusResponse](t.direct(), &pb.AuthStatusRequest{})
}
